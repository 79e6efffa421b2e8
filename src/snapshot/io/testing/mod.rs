//! Network fault injection without root: proxies on local ports that emulate bad links.
//!
//! [`tcp::TcpProxy`] delays, limits and cuts. [`udp::Proxy`] also loses, reorders and duplicates.
#![allow(missing_docs, reason = "the names of counters and variants say it all")]

pub mod tcp;
pub mod udp;
