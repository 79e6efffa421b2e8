//! Transfers of snapshots and files over network links that fail.

mod corruption;
mod cuts;
mod proxy;
mod ranges;
mod resume;
mod tamperer;
