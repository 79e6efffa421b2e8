//! What keeps earlier revisions readable: tags, commit histories, and the retention references below
//! both.
pub mod log;
pub mod retention;
pub mod temporary_tags;
