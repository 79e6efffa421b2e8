//! The generated messages of `proto/ratoon/branches/v1`.
#![allow(clippy::all)]

include!(concat!(env!("OUT_DIR"), "/ratoon.branches.v1.rs"));
