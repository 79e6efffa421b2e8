//! Merges the sources of the configuration, validates the result, and writes it back.

use std::fmt::Write as _;
use std::io;
use std::net::SocketAddr;
use std::path::Path;

use ratoon_api::parse;
use ratoon_model::limits;
use ratoon_model::proto::{check_address, check_node_name};
use toml::{Table, Value};

use super::settings::{SETTINGS, Setting};
use super::{Config, ConfigError};

/// The configuration file in the data directory.
pub const FILE_NAME: &str = "ratoon.toml";

const FILE_BYTES_MAX: u64 = 1 << 20;

/// Environment variables of the command line and the client, not of a node.
const OTHER_VARIABLES: [&str; 9] = [
    "RATOON_DATA",
    "RATOON_CONFIG_DIR",
    "RATOON_PROFILE",
    "RATOON_YES",
    "RATOON_FENCE",
    "RATOON_ENDPOINT",
    "RATOON_TIMEOUT",
    "RATOON_JSON",
    "RATOON_JOIN",
];

impl Config {
    /// Loads the configuration of the node in `data`. Sources in increasing priority: defaults,
    /// `DATA/ratoon.toml` if it exists, `environment` (names and values; only `RATOON_*` counts),
    /// `flags` (`section.name` and value).
    pub fn load(
        data: &Path,
        environment: impl IntoIterator<Item = (String, String)>,
        flags: &[(String, String)],
    ) -> Result<Config, ConfigError> {
        let mut config = Config::defaults(data.to_owned());
        config.read_file(&data.join(FILE_NAME))?;
        // A variable without a value counts as not set.
        for (name, value) in environment.into_iter().filter(|(_, value)| !value.is_empty()) {
            match classify(&name) {
                Variable::Setting(setting) => {
                    config.set_text("the environment", &name, setting, &value)?;
                }
                Variable::Misspelt => {
                    let names = SETTINGS.iter().map(Setting::environment_name);
                    return Err(unknown("the environment", &name, names));
                }
                Variable::Foreign | Variable::Unknown => {}
            }
        }
        for (key, value) in flags {
            config.set_text("a flag", key, find("a flag", key)?, value)?;
        }
        config.validate()?;
        Ok(config)
    }

    fn read_file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let unreadable = |cause: String| ConfigError::Unreadable { path: path.to_owned(), cause };
        let bytes = match std::fs::metadata(path) {
            Ok(metadata) => metadata.len(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(unreadable(error.to_string())),
        };
        if bytes > FILE_BYTES_MAX {
            return Err(unreadable(format!("it has {bytes} bytes, the limit is {FILE_BYTES_MAX}")));
        }
        let text = std::fs::read_to_string(path).map_err(|error| unreadable(error.to_string()))?;
        ratoon_api::parse::require_shallow_toml(&text).map_err(unreadable)?;
        let table: Table = toml::from_str(&text).map_err(|error| ConfigError::Malformed {
            path: path.to_owned(),
            cause: error.to_string(),
        })?;
        let origin = path.display().to_string();
        for (section, value) in table {
            let Value::Table(entries) = value else {
                return Err(unknown(&origin, &section, keys()));
            };
            for (name, value) in entries {
                let key = format!("{section}.{name}");
                self.set(&origin, &key, find(&origin, &key)?, value)?;
            }
        }
        Ok(())
    }

    /// Sets `setting` to a value from the environment or a flag, where strings have no quotes.
    fn set_text(
        &mut self,
        origin: &str,
        key: &str,
        setting: &Setting,
        text: &str,
    ) -> Result<(), ConfigError> {
        let value = match setting.value(&self.table()) {
            Value::Integer(_) => text.trim().parse().map(Value::Integer).ok(),
            Value::Boolean(_) => text.trim().parse().map(Value::Boolean).ok(),
            _ => None,
        };
        self.set(origin, key, setting, value.unwrap_or_else(|| text.into()))
    }

    /// Sets `setting`; errors name the `origin` and the `key` used there.
    fn set(
        &mut self,
        origin: &str,
        key: &str,
        setting: &Setting,
        value: Value,
    ) -> Result<(), ConfigError> {
        let shown = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let bad = |problem: String| ConfigError::BadValue {
            origin: origin.to_owned(),
            key: key.to_owned(),
            value: shown.chars().take(200).collect(),
            problem: format!("{problem}. {key}: {}", setting.meaning.trim()),
        };

        let value = match value.as_str().and_then(|text| setting.number_with_unit(text)) {
            Some(number) => {
                let number = i64::try_from(number.map_err(bad)?);
                Value::Integer(number.map_err(|_| bad("it is too large".to_owned()))?)
            }
            None => value,
        };

        if let (Some(range), Some(number)) = (&setting.range, value.as_integer())
            && !u64::try_from(number).is_ok_and(|number| range.contains(&number))
        {
            return Err(bad(format!("expected {} to {}", range.start(), range.end())));
        }
        if setting.key.starts_with("advertise.")
            && let Some(text) = value.as_str()
            && !text.is_empty()
        {
            let check =
                if setting.key == "advertise.name" { check_node_name } else { check_address };
            check(text).map_err(bad)?;
        }

        let mut table = self.table();
        *setting.value_mut(&mut table) = value;
        let changed: Config = table.try_into().map_err(|error: toml::de::Error| {
            bad(error.message().lines().next().unwrap_or_default().to_owned())
        })?;
        *self = Config { data: std::mem::take(&mut self.data), ..changed };
        Ok(())
    }

    fn table(&self) -> Table {
        Table::try_from(self).expect("every setting has a form in TOML")
    }

    /// The keys of the settings whose values differ in `other`.
    pub fn differences(&self, other: &Config) -> Vec<&'static str> {
        let own = self.table();
        let other = other.table();
        let changed = SETTINGS.iter().filter(|it| it.value(&own) != it.value(&other));
        changed.map(|setting| setting.key).collect()
    }

    /// The text of `DATA/ratoon.toml` for this configuration, with a comment for each setting.
    pub fn render_toml(&self) -> String {
        let mut text = String::from(
            "# Configuration of a ratoon node. Flags take precedence over RATOON_SECTION_NAME in the\n\
             # environment, which takes precedence over this file. Unknown keys are rejected.\n",
        );
        let table = self.table();
        let defaults = Config::defaults(self.data.clone()).table();
        let mut present = "";
        for setting in SETTINGS {
            let (section, name) = setting.path();
            if section != present {
                present = section;
                write!(text, "\n[{section}]\n").expect("writing to a string never fails");
            }
            // An older release must still be able to read the file, and a newer one may have other defaults.
            let value = setting.value(&table);
            let comment = if value == setting.value(&defaults) { "# " } else { "" };
            write!(text, "#{}\n{comment}{name} = {value}\n", setting.meaning)
                .expect("writing to a string never fails");
        }
        text
    }
}

impl Setting {
    /// The value in `config`, in the syntax of the environment and flags.
    pub fn text(&self, config: &Config) -> String {
        let value = self.value(&config.table()).clone();
        value.as_str().map_or_else(|| value.to_string(), str::to_owned)
    }

    /// Parses `16MiB` or `5s` as flags do. Returns `None` if the name of the setting has no unit.
    fn number_with_unit(&self, text: &str) -> Option<Result<u64, String>> {
        self.key.split(['.', '_']).find_map(|word| match word {
            "bytes" => Some(parse::byte_count(text)),
            "ms" => Some(parse::duration_or_none(text).map(parse::milliseconds)),
            _ => None,
        })
    }

    fn path(&self) -> (&'static str, &'static str) {
        self.key.split_once('.').expect("every key has a section")
    }

    fn value<'a>(&self, table: &'a Table) -> &'a Value {
        let (section, name) = self.path();
        &table[section][name]
    }

    fn value_mut<'a>(&self, table: &'a mut Table) -> &'a mut Value {
        let (section, name) = self.path();
        &mut table[section][name]
    }
}

enum Variable {
    Setting(&'static Setting),
    /// Starts with a section's name, but is not a setting.
    Misspelt,
    /// Starts with `RATOON_`, but has no meaning for ratoon.
    Unknown,
    Foreign,
}

fn classify(name: &str) -> Variable {
    let Some(rest) = name.strip_prefix("RATOON_") else { return Variable::Foreign };
    if OTHER_VARIABLES.contains(&name) {
        return Variable::Foreign;
    }
    if let Some(setting) = SETTINGS.iter().find(|setting| setting.environment_name() == name) {
        return Variable::Setting(setting);
    }
    if is_injected(rest) {
        return Variable::Unknown;
    }
    let section = rest.split('_').next().unwrap_or_default().to_lowercase();
    if SETTINGS.iter().any(|setting| setting.path().0 == section) {
        Variable::Misspelt
    } else {
        Variable::Unknown
    }
}

/// Whether a variable (without its prefix) looks like one that Kubernetes or Docker's `--link` set
/// for a service: `RATOON_RAFT_SERVICE_HOST`, `RATOON_PORT_7402_TCP_ADDR`, `RATOON_API_PORT`. A
/// service named ratoon-raft must not prevent a node from starting, and no setting has such a name.
fn is_injected(rest: &str) -> bool {
    let name = format!("_{rest}");
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.contains("_PORT_")
        || name.ends_with("_PORT")
}

/// Variables in `environment` that start with `RATOON_` but have no effect, for a warning.
pub fn unknown_environment<'a>(environment: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
    environment.into_iter().filter(|name| matches!(classify(name), Variable::Unknown)).collect()
}

fn keys() -> impl Iterator<Item = String> {
    SETTINGS.iter().map(|setting| setting.key.to_owned())
}

fn find(origin: &str, key: &str) -> Result<&'static Setting, ConfigError> {
    SETTINGS.iter().find(|setting| setting.key == key).ok_or_else(|| unknown(origin, key, keys()))
}

fn unknown(origin: &str, key: &str, names: impl Iterator<Item = String>) -> ConfigError {
    let origin = origin.to_owned();
    let suggestion = nearest(key, names);
    ConfigError::UnknownKey { origin, key: key.to_owned(), suggestion }
}

/// Suggests a setting for the unknown `key`: one with the same last part, or a similar name.
fn nearest(key: &str, names: impl Iterator<Item = String>) -> Option<String> {
    // Longer names are not typing errors, and this bounds the work.
    if key.len() > 64 {
        return None;
    }
    let last = |name: &str| name.rsplit('.').next().map(str::to_owned);
    let distance =
        |name: &str| if last(name) == last(key) { 1 } else { strsim::levenshtein(name, key) };
    let (distance, name) = names.map(|name| (distance(&name), name)).min()?;
    (distance <= key.len().min(30) / 3 + 1).then_some(name)
}

impl Config {
    fn validate_web(&self) -> Result<(), ConfigError> {
        let s3 = &self.s3;
        let http = &self.http;
        for (section, certificate, key) in [
            ("s3", &s3.certificate_file, &s3.key_file),
            ("http", &http.certificate_file, &http.key_file),
        ] {
            if certificate.is_empty() != key.is_empty() {
                let text = format!(
                    "set both {section}.certificate_file and {section}.key_file, or neither"
                );
                return Err(ConfigError::Conflict(text));
            }
        }
        // A browser sends an origin in exactly this form, so any other would never match.
        let is_origin = |text: &&str| {
            url::Url::parse(text).is_ok_and(|url| url.origin().ascii_serialization() == *text)
        };
        match http.origins().find(|text| !is_origin(text)) {
            Some(text) => Err(ConfigError::Conflict(format!(
                "http.cors_origins has {text:?}; write each origin like https://shop.example:8443, without a path"
            ))),
            None => Ok(()),
        }
    }

    fn validate_paths(&self) -> Result<(), ConfigError> {
        for setting in SETTINGS.iter().filter(|setting| setting.key.ends_with("_file")) {
            parse::require_local(Path::new(&setting.text(self)))
                .map_err(|problem| ConfigError::Conflict(format!("{}: {problem}", setting.key)))?;
        }
        Ok(())
    }

    fn validate_bootstrap(&self) -> Result<(), ConfigError> {
        for peer in self.bootstrap.peers() {
            check_address(peer).map_err(|problem| {
                ConfigError::Conflict(format!("bootstrap.peers has {peer:?}: {problem}"))
            })?;
            if self.bootstrap.secret_file.is_empty() || self.advertise.api.is_empty() {
                let text = "bootstrap.peers also needs bootstrap.secret_file and advertise.api";
                return Err(ConfigError::Conflict(text.to_owned()));
            }
        }
        Ok(())
    }

    /// Rejects settings that contradict each other, and values that cannot work.
    fn validate(&self) -> Result<(), ConfigError> {
        let conflict = |text: String| Err(ConfigError::Conflict(text));
        let raft = &self.raft;
        let listen = &self.listen;

        if raft.heartbeat_ticks * 2 >= raft.election_ticks {
            return conflict(format!(
                "raft.election_ticks ({}) must be more than twice raft.heartbeat_ticks ({}), or \
                 one lost heartbeat causes an election",
                raft.election_ticks, raft.heartbeat_ticks
            ));
        }

        if listen.raft == listen.bulk && listen.raft.port() != 0 {
            let address = listen.raft;
            return conflict(format!(
                "listen.raft and listen.bulk are both {address}: each needs its own UDP port"
            ));
        }
        if listen.api == listen.http && listen.api.port() != 0 {
            let address = listen.api;
            return conflict(format!(
                "listen.api and listen.http are both {address}: each needs its own TCP port"
            ));
        }
        if !self.s3.listen.is_empty() && self.s3.listen.parse::<SocketAddr>().is_err() {
            return conflict(format!(
                "s3.listen is {}; write an address like 0.0.0.0:7404",
                self.s3.listen
            ));
        }

        self.validate_paths()?;
        self.validate_web()?;
        self.validate_bootstrap()?;

        let rate = self.bulk.bytes_per_second_max;
        let least = limits::BULK_RATE_MIN;
        if (1..least).contains(&rate) {
            return conflict(format!(
                "bulk.bytes_per_second_max is {rate}; the lowest limit is {least}, and 0 means no \
                 limit"
            ));
        }

        let advertise = &self.advertise;
        let addresses = self.addresses();
        for (name, chosen, address) in [
            ("raft", &advertise.raft, addresses.raft),
            ("bulk", &advertise.bulk, addresses.bulk),
            ("api", &advertise.api, addresses.api),
        ] {
            let unspecified =
                chosen.parse::<SocketAddr>().is_ok_and(|chosen| chosen.ip().is_unspecified());
            if unspecified || address.ends_with(":0") {
                return conflict(format!(
                    "advertise.{name} is {address}, which other machines cannot reach; set it to \
                     the host:port at which others reach this node"
                ));
            }
        }
        Ok(())
    }
}
