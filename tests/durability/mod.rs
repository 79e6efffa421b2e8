//! Disks that are full, slow or return corrupt data.

mod failpoints;
pub mod full_disk;
mod scrub;
mod slow_disk;
