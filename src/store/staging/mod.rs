//! Writes that take many entries, and become visible at once. `visibility/` explains both kinds, and
//! tells readers what they see.
pub mod frozen;
pub mod window;
