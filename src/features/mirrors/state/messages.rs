//! The generated messages of `proto/ratoon/mirrors/v1`.
#![allow(clippy::all)]

include!(concat!(env!("OUT_DIR"), "/ratoon.mirrors.v1.rs"));
