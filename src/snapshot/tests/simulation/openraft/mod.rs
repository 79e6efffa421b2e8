//! A node with openraft.
//!
//! The two versions have the same ideas, but different traits. So each has a module that implements
//! its traits, and compiles `shared.rs` with its own types for everything else.

#![allow(clippy::duplicate_mod)]

pub mod v0_10;
pub mod v0_9;
