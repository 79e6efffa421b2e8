//! The ratoon server and its command line: the program `ratoon`.
//!
//! Decisions are made in `ratoon-core`; this crate executes them on real disks and networks.

pub mod api;
pub mod bulk;
pub mod commands;
pub mod config;
pub mod meters;
pub mod net;
pub mod node;
pub mod objects;
pub mod s3;
pub mod service;
pub mod snapshot_store;
pub mod storage;
