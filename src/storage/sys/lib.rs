//! The C API of RocksDB, generated from its header.
#![allow(clippy::all, non_camel_case_types, non_snake_case, non_upper_case_globals)]

// RocksDB calls these libraries, so they must be linked.
use {lz4_sys as _, zstd_sys as _};

include!(concat!(env!("OUT_DIR"), "/bindings.rs"));
