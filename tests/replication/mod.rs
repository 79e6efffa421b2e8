//! Copies outside the cluster: mirrors and backups.

mod backups;
mod copies;
mod directories;
mod mirrors;
