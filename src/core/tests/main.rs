//! Tests on a state or a cluster in memory.
#![allow(clippy::unwrap_used)]

mod admin;
mod bounds;
mod changes;
mod commands;
mod entries;
mod floods;
mod fuzz;
mod health;
mod keys;
mod log;
mod namesakes;
mod numbers;
mod protection;
mod rows;
mod sources;
mod staging;
mod structure;
mod upgrade;
mod validation;
mod visibility;
