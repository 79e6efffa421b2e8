//! The global flags.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args};

use super::parse;

/// Flags that every verb accepts.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalFlags {
    /// The cluster's profile, by name or absolute path; `init` writes the first one.
    #[arg(long, global = true, value_name = "NAME", default_value = "default")]
    #[arg(env = "RATOON_PROFILE", hide_env_values = true, value_parser = parse::profile)]
    pub profile: String,
    /// API address to use instead of the profile's; may be repeated.
    #[arg(long = "endpoint", global = true, value_name = "HOST:PORT", value_parser = listed_endpoint)]
    #[arg(env = "RATOON_ENDPOINT", hide_env_values = true, value_delimiter = ',')]
    pub endpoints: Vec<String>,
    /// Print JSON: one document, or one per line for streamed results.
    #[arg(long, global = true, env = "RATOON_JSON", hide_env_values = true)]
    #[arg(value_parser = FalseyValueParser::new())]
    pub json: bool,
    /// Timeout including retries [default: 30s; 5m for import and export; 1h for operations that
    /// read the whole state].
    #[arg(long, global = true, value_name = "DURATION")]
    #[arg(env = "RATOON_TIMEOUT", hide_env_values = true, value_parser = parse::duration)]
    pub timeout: Option<Duration>,
    /// Stale read: use one node's own state, without a quorum; the result may be out of date.
    #[arg(long, global = true)]
    pub stale: bool,
    /// Print what a merge, restore, revert or import would change, or what a command would delete for
    /// good, and change nothing.
    #[arg(long, global = true)]
    pub dry_run: bool,
    /// Do not ask before a change that cannot be undone.
    #[arg(long, short, global = true, env = "RATOON_YES", hide_env_values = true)]
    #[arg(value_parser = FalseyValueParser::new())]
    pub yes: bool,
    /// Directory that contains profiles/NAME.toml [default: ~/.config/ratoon].
    #[arg(long, global = true, value_name = "DIR", env = "RATOON_CONFIG_DIR")]
    #[arg(hide_env_values = true)]
    pub config_dir: Option<PathBuf>,
}

impl GlobalFlags {
    /// Removes empty endpoints, which scripts leave when they concatenate a list, as in `a:7402,`.
    /// An environment variable with no endpoint counts as unset; a flag with none is an error.
    pub fn drop_empty_endpoints(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.endpoints.retain(|endpoint| !endpoint.is_empty());
        let is_flag = matches.value_source("endpoints") == Some(ValueSource::CommandLine);
        if is_flag && self.endpoints.is_empty() {
            let message = "--endpoint is empty; write host:port\n";
            return Err(clap::Error::raw(ErrorKind::InvalidValue, message));
        }
        Ok(())
    }
}

fn listed_endpoint(text: &str) -> Result<String, String> {
    match text.trim() {
        "" => Ok(String::new()),
        text => parse::endpoint(text),
    }
}
