//! The cluster itself: its nodes, their keys and pins, join tokens, and its feature level.
pub mod feature_level;
pub mod genesis;
pub mod incarnations;
pub mod keyring;
pub mod membership;
pub mod pins;
pub mod rivals;
pub mod tokens;
