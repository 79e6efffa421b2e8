//! Records, files, collections, and what clients do with them.

mod accidents;
mod cancellation;
mod collections;
pub mod files;
mod files_as_records;
mod imports;
mod locks;
pub mod merges;
mod watches;
