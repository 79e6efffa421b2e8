//! The flags of `init`, `start`, `join` and `node replace`. Each flag sets one setting of the node's
//! configuration; `--set` can set all of them.

use std::path::PathBuf;

use clap::Args;

use crate::parse;

/// Data directory, addresses and settings of a node.
#[derive(Debug, Args)]
#[command(next_help_heading = "Node options")]
pub struct NodeFlags {
    /// Data directory of the node; its ratoon.toml contains the settings.
    #[arg(long, value_name = "DIR", env = "RATOON_DATA", hide_env_values = true)]
    pub data: PathBuf,
    /// Raft between nodes, UDP [default: 0.0.0.0:7400].
    #[arg(long, value_name = "IP:PORT")]
    listen_raft: Option<String>,
    /// Bulk data between nodes, UDP [default: 0.0.0.0:7401].
    #[arg(long, value_name = "IP:PORT")]
    listen_bulk: Option<String>,
    /// gRPC for clients, TCP [default: 0.0.0.0:7402].
    #[arg(long, value_name = "IP:PORT")]
    listen_api: Option<String>,
    /// The HTTP API, metrics and health, TCP [default: 127.0.0.1:7403].
    #[arg(long, value_name = "IP:PORT")]
    listen_http: Option<String>,
    /// Address at which other nodes reach --listen-raft [default: found at each start].
    #[arg(long, value_name = "HOST:PORT")]
    advertise_raft: Option<String>,
    /// Address at which other nodes reach --listen-bulk [default: found at each start].
    #[arg(long, value_name = "HOST:PORT")]
    advertise_bulk: Option<String>,
    /// Address at which clients reach --listen-api [default: found at each start].
    #[arg(long, value_name = "HOST:PORT")]
    advertise_api: Option<String>,
    /// critical, error, warning, info, debug or trace [default: info].
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// text or json [default: text].
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<String>,
    /// Limit on the node's bulk data, bytes per second, for example 20MiB [default: none].
    #[arg(long, value_name = "RATE", value_parser = parse::byte_rate)]
    bulk_rate: Option<u64>,
    /// Any setting of ratoon.toml, for example raft.tick_ms=100; may be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = setting)]
    settings: Vec<(String, String)>,
}

pub(super) fn setting(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("{text:?} is not a setting; write KEY=VALUE")),
    }
}

impl NodeFlags {
    /// Converts the flags to settings; `--set` comes last and takes precedence.
    pub fn settings(&self) -> Vec<(String, String)> {
        let bulk_rate = self.bulk_rate.map(|rate| rate.to_string());
        let named = [
            ("listen.raft", &self.listen_raft),
            ("listen.bulk", &self.listen_bulk),
            ("listen.api", &self.listen_api),
            ("listen.http", &self.listen_http),
            ("advertise.raft", &self.advertise_raft),
            ("advertise.bulk", &self.advertise_bulk),
            ("advertise.api", &self.advertise_api),
            ("log.level", &self.log_level),
            ("log.format", &self.log_format),
            ("bulk.bytes_per_second_max", &bulk_rate),
        ];
        let given = named
            .into_iter()
            .filter_map(|(key, value)| value.as_ref().map(|value| (key.to_owned(), value.clone())));
        given.chain(self.settings.iter().cloned()).collect()
    }
}
