//! The generated messages of `proto/ratoon/migration/v1`.
#![allow(clippy::all)]

include!(concat!(env!("OUT_DIR"), "/ratoon.migration.v1.rs"));
