//! Loads the configuration of a node for a command.

use std::path::Path;

use ratoon_cli::failure::CliError;
use ratoon_cli::node_commands::NodeFlags;

use crate::config::{Config, ConfigError, FILE_NAME};

/// The whole configuration: flags, environment, DATA/ratoon.toml, defaults.
pub fn of(flags: &NodeFlags) -> Result<Config, CliError> {
    load(&flags.data, &flags.settings())
}

/// Loads the configuration of the node in `data`, with the environment and these flags.
pub fn load(data: &Path, flags: &[(String, String)]) -> Result<Config, CliError> {
    crate::service::require_supported(data)?;
    // No setting has a name or value that is not UTF-8.
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    Config::load(data, environment, flags).map_err(config_error)
}

/// Fails if the directory contains a node with other settings than the flags. A repeated `init`
/// changes nothing, so it must not seem to have saved them.
pub fn refuse_changes(flags: &NodeFlags) -> Result<(), CliError> {
    if !flags.data.join("identity").exists() {
        return Ok(());
    }
    let changed = of(flags)?.differences(&load(&flags.data, &[])?);
    if changed.is_empty() {
        return Ok(());
    }

    let data = flags.data.display();
    Err(CliError::refused(
        "already_exists",
        format!("{data} contains a node with other settings: {}", changed.join(", ")),
        format!(
            "edit {data}/{FILE_NAME} and restart the node, or pass the flag only to `ratoon start`"
        ),
    ))
}

pub fn config_error(error: ConfigError) -> CliError {
    let hint = match &error {
        ConfigError::Unreadable { .. } => "check the file's owner and permissions".to_owned(),
        ConfigError::Malformed { .. } => "correct this line".to_owned(),
        _ => format!("correct the flag, the RATOON_ variable or the line of {FILE_NAME}"),
    };
    CliError::usage(error.to_string(), hint)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::config::LogLevel;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: NodeFlags,
    }

    fn flags(arguments: &[&str]) -> NodeFlags {
        Line::try_parse_from([&["x"], arguments].concat()).unwrap().flags
    }

    #[test]
    fn every_flag_sets_an_existing_setting() {
        let arguments = [
            "--data=d",
            "--listen-raft=127.0.0.1:1",
            "--listen-bulk=127.0.0.1:2",
            "--listen-api=127.0.0.1:3",
            "--listen-http=127.0.0.1:4",
            "--advertise-raft=h:1",
            "--advertise-bulk=h:2",
            "--advertise-api=h:3",
            "--log-level=debug",
            "--log-format=json",
            "--bulk-rate=20MiB",
        ];
        let flags = flags(&arguments);
        assert_eq!(flags.settings().len(), arguments.len() - 1);
        let config = Config::load(&flags.data, [], &flags.settings()).unwrap();
        assert_eq!(config.advertise.bulk, "h:2");
        assert_eq!(config.bulk.bytes_per_second_max, 20 << 20);
        assert_eq!(config.log.level, LogLevel::Debug);
    }

    #[test]
    fn one_address_sets_all_ports_and_keeps_http_on_loopback() {
        let line = ["--data=d", "--listen=[::]:7410", "--advertise=h:80", "--listen-api=[::]:9"];
        let config = Config::load("d".as_ref(), [], &flags(&line).settings()).unwrap();
        let listen = &config.listen;
        let addresses =
            [listen.raft, listen.bulk, listen.api, listen.http].map(|at| at.to_string());
        assert_eq!(addresses, ["[::]:7410", "[::]:7411", "[::]:9", "127.0.0.1:7413"]);
        assert_eq!(config.advertise.api, "h:82");
        for wrong in ["--listen=0.0.0.0:0", "--listen=0.0.0.0:65533", "--advertise=h:65535"] {
            assert!(Line::try_parse_from(["x", "--data=d", wrong]).is_err());
        }
    }

    #[test]
    fn the_set_flag_accepts_every_setting_and_takes_precedence() {
        let flags = flags(&["--data=d", "--set=log.level=trace", "--log-level=error"]);
        let config = Config::load(&flags.data, [], &flags.settings()).unwrap();
        assert_eq!(config.log.level, LogLevel::Trace);
        for malformed in ["--set==1", "--set=raft.tick_ms"] {
            assert!(Line::try_parse_from(["x", "--data=d", malformed]).is_err());
        }
    }

    #[test]
    fn a_mistyped_setting_is_a_usage_error() {
        let flags = flags(&["--data=d", "--set=raft.tik_ms=3"]);
        let error = Config::load(&flags.data, [], &flags.settings()).map_err(config_error);
        assert_eq!(error.unwrap_err().exit, 2);
    }
}
