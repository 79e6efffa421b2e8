//! Attackers, hostile tenants, invalid input, and stolen keys.

mod attacks;
pub mod bad_input;
pub mod keys;
mod leaks;
mod stolen_disk;
mod tenants;
