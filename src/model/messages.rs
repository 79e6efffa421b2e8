//! The generated protobuf messages. Other crates find them in `proto`.

pub use ratoon_api::v1;

/// Messages between nodes, and entries of the log.
pub mod internal {
    #[allow(missing_docs, clippy::all)]
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/ratoon.internal.v1.rs"));
    }
}
