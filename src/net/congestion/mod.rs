//! Tests the congestion controller of `ratoon_snapshot_io` with the settings of our channels, in virtual time.

mod simulation;
mod tests;
