//! The generated messages of `proto/ratoon/files/v1`.
#![allow(clippy::all)]

include!(concat!(env!("OUT_DIR"), "/ratoon.files.v1.rs"));
