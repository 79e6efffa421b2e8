//! Nodes, their addresses and connections, and changes of membership.

mod addresses;
pub mod bootstrap;
mod channels;
mod membership;
mod multiplexing;
mod replacement;
mod rollbacks;
mod slow_quorum;
