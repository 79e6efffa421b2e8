//! The flags of `init`, `start` and `node replace`. Each flag sets one setting of the node's
//! configuration; `--set` can set all of them.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use clap::Args;

use crate::parse;

const FIRST_PORT_MAX: u16 = u16::MAX - 3;

/// Data directory, addresses and settings of a node.
#[derive(Debug, Args)]
#[command(next_help_heading = "Node options")]
pub struct NodeFlags {
    /// Data directory of the node; its ratoon.toml contains the settings.
    #[arg(long, value_name = "DIR", env = "RATOON_DATA", hide_env_values = true)]
    pub data: PathBuf,
    /// Listen on this port and the next three, for Raft, bulk data, gRPC and HTTP. HTTP stays on
    /// loopback [default: 0.0.0.0:7400].
    #[arg(long, value_name = "IP:PORT", value_parser = first_address)]
    listen: Option<SocketAddr>,
    /// Address at which others reach --listen and the next two ports [default: detected].
    #[arg(long, value_name = "HOST:PORT", value_parser = first_endpoint)]
    advertise: Option<(String, u16)>,
    /// Raft between nodes, UDP [default: 0.0.0.0:7400].
    #[arg(long, value_name = "IP:PORT", hide_short_help = true)]
    listen_raft: Option<String>,
    /// Bulk data between nodes, UDP [default: 0.0.0.0:7401].
    #[arg(long, value_name = "IP:PORT", hide_short_help = true)]
    listen_bulk: Option<String>,
    /// gRPC for clients, TCP [default: 0.0.0.0:7402].
    #[arg(long, value_name = "IP:PORT", hide_short_help = true)]
    listen_api: Option<String>,
    /// The HTTP API, metrics and health, TCP [default: 127.0.0.1:7403].
    #[arg(long, value_name = "IP:PORT", hide_short_help = true)]
    listen_http: Option<String>,
    /// Address at which other nodes reach --listen-raft [default: detected].
    #[arg(long, value_name = "HOST:PORT", hide_short_help = true)]
    advertise_raft: Option<String>,
    /// Address at which other nodes reach --listen-bulk [default: detected].
    #[arg(long, value_name = "HOST:PORT", hide_short_help = true)]
    advertise_bulk: Option<String>,
    /// Address at which clients reach --listen-api [default: detected].
    #[arg(long, value_name = "HOST:PORT", hide_short_help = true)]
    advertise_api: Option<String>,
    /// critical, error, warning, info, debug or trace [default: info].
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// text or json [default: text].
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<String>,
    /// Rate limit on the node's bulk data, in bytes per second, for example 20MiB [default: none].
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

fn first_port(port: u16) -> Result<u16, String> {
    match port {
        1..=FIRST_PORT_MAX => Ok(port),
        _ => Err(format!(
            "a node uses four ports in a row, so the first must be 1 to {FIRST_PORT_MAX}"
        )),
    }
}

fn first_address(text: &str) -> Result<SocketAddr, String> {
    let address: SocketAddr = text
        .parse()
        .map_err(|_| format!("{text:?} is no address; write for example 127.0.0.1:7410"))?;
    first_port(address.port()).map(|_| address)
}

fn first_endpoint(text: &str) -> Result<(String, u16), String> {
    let endpoint = parse::endpoint(text)?;
    let wrong = || format!("{text:?} has no port");
    let (host, port) = endpoint.rsplit_once(':').ok_or_else(wrong)?;
    Ok((host.to_owned(), first_port(port.parse().map_err(|_| wrong())?)?))
}

impl NodeFlags {
    /// The settings of `--listen` and `--advertise`.
    fn addresses(&self) -> Vec<(String, String)> {
        let mut settings = Vec::new();
        for (offset, name) in (0..).zip(["raft", "bulk", "api"]) {
            if let Some(first) = self.listen {
                let address = SocketAddr::new(first.ip(), first.port() + offset);
                settings.push((format!("listen.{name}"), address.to_string()));
            }
            if let Some((host, port)) = &self.advertise {
                settings.push((format!("advertise.{name}"), format!("{host}:{}", port + offset)));
            }
        }
        if let Some(first) = self.listen {
            let ip = if first.ip().is_loopback() { first.ip() } else { Ipv4Addr::LOCALHOST.into() };
            settings.push((
                "listen.http".to_owned(),
                SocketAddr::new(ip, first.port() + 3).to_string(),
            ));
        }
        settings
    }

    /// Converts the flags to settings, in increasing priority: `--listen` and `--advertise`, then
    /// the flags of single ports, then `--set`.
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
        self.addresses().into_iter().chain(given).chain(self.settings.iter().cloned()).collect()
    }
}
