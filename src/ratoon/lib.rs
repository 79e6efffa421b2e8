//! The `ratoon` binary: reads the configuration, assembles a node from the other crates, and adds the
//! commands that need one to those of `ratoon-cli`.

pub mod commands;
pub mod config;
pub mod service;
