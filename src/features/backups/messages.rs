//! The generated messages of `proto/ratoon/backups/v1`.
#![allow(clippy::all)]

include!(concat!(env!("OUT_DIR"), "/ratoon.backups.v1.rs"));
