//! The configuration of a node, merged from defaults, file, environment and flags (in increasing
//! priority).

mod load;
mod settings;

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::path::PathBuf;

use ratoon_model::proto::check_node_name;
use ratoon_model::types::Addresses;
use ratoon_node::MemoryPlan;
use thiserror::Error;

pub use load::{FILE_NAME, unknown_environment};
pub use settings::{
    Advertise, Bulk, Config, Files, Http, Listen, Log, LogFormat, LogLevel, Membership, Raft, S3,
    SETTINGS, Setting, Snapshot, SnapshotMethod, SnapshotMode, Storage,
};

/// Why a configuration is rejected. The operator must correct it.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
pub enum ConfigError {
    #[error("the configuration file {path} cannot be read: {cause}")]
    Unreadable { path: PathBuf, cause: String },
    #[error("the configuration file {path} is malformed: {cause}")]
    Malformed {
        path: PathBuf,
        /// The parser's error, with the line.
        cause: String,
    },
    #[error("{origin} sets {key}, which does not exist{}", suggested(.suggestion))]
    UnknownKey {
        /// The file, the environment or a flag.
        origin: String,
        key: String,
        suggestion: Option<String>,
    },
    #[error("{origin} sets {key} to {value:?}: {problem}")]
    BadValue {
        /// The file, the environment or a flag.
        origin: String,
        key: String,
        value: String,
        problem: String,
    },
    /// Two settings contradict each other, or a setting has a value that cannot work.
    #[error("{0}")]
    Conflict(String),
}

fn suggested(suggestion: &Option<String>) -> String {
    suggestion.as_ref().map(|name| format!("; did you mean {name}?")).unwrap_or_default()
}

impl Config {
    /// The defaults for a node with its data in `data`.
    pub fn defaults(data: PathBuf) -> Config {
        Config { data, ..Config::default() }
    }

    pub fn memory_plan(&self) -> MemoryPlan {
        MemoryPlan::new(self.memory.bytes_max)
            .with_memtable(self.storage.memtable_bytes)
            .with_block_cache(self.storage.block_cache_bytes)
    }

    /// The advertised addresses that the operator has set, and the listen addresses for the others.
    /// Their hosts may be `0.0.0.0` or `[::]`: `net::advertised` finds the machine's address.
    pub fn addresses(&self) -> Addresses {
        let advertise = &self.advertise;
        let listen = &self.listen;
        let or_listen = |chosen: &String, listen: SocketAddr| {
            if chosen.is_empty() { listen.to_string() } else { chosen.clone() }
        };
        Addresses {
            raft: or_listen(&advertise.raft, listen.raft),
            bulk: or_listen(&advertise.bulk, listen.bulk),
            api: or_listen(&advertise.api, listen.api),
            name: if advertise.name.is_empty() { host_name() } else { advertise.name.clone() },
            version: 0,
        }
    }
}

/// Empty if the machine has no valid name. A node needs none.
fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = name.trim();
    check_node_name(name).map(|()| name.to_owned()).unwrap_or_default()
}
