//! Compares the replicated state with a model that is too simple to have the same bugs.
//!
//! The model (`reference`) has no layers: a clone is a full copy, and garbage is never deleted.
//! Random commands (`draw`) run against it and against replicas on the in-memory fake of the
//! storage and on RocksDB (`replica`). The replicas crash, lose unflushed writes, and are replaced
//! by snapshots (`play`). Every answer and every read must match the model, and replicas must be
//! equal. A failing sequence is minimized.
//!
//! The simulation also generates its random commands here, and checks the committed log with the
//! model.

mod clients;
mod commands;
pub mod draw;
pub mod fields;
mod figures;
#[cfg(test)]
mod play;
pub mod reads;
mod records;
pub mod reference;
#[cfg(test)]
mod replica;
mod time;

#[cfg(test)]
mod tests;
