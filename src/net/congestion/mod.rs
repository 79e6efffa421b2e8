//! Tests the congestion controller of `ratoon_snapshot` with the settings of our channels, in virtual time.

mod simulation;
mod tests;
