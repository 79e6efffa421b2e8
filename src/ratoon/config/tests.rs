//! Precedence, validation, and the round trip through the file.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;

use super::*;

fn load(
    file: &str,
    environment: &[(&str, &str)],
    flags: &[(&str, &str)],
) -> Result<Config, ConfigError> {
    let directory = tempfile::tempdir().unwrap();
    if !file.is_empty() {
        fs::write(directory.path().join(FILE_NAME), file).unwrap();
    }
    load_in(directory.path(), environment, flags)
}

fn load_in(
    data: &Path,
    environment: &[(&str, &str)],
    flags: &[(&str, &str)],
) -> Result<Config, ConfigError> {
    let owned = |pairs: &[(&str, &str)]| -> Vec<(String, String)> {
        pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
    };
    Config::load(data, owned(environment), &owned(flags))
}

#[test]
fn a_flag_wins_over_the_environment_over_the_file_over_the_default() {
    let file = "[raft]\ntick_ms = 60\n";
    let environment = [("RATOON_RAFT_TICK_MS", "70")];
    let flags = [("raft.tick_ms", "80")];
    assert_eq!(load("", &[], &[]).unwrap().raft.tick_ms, 50);
    assert_eq!(load(file, &[], &[]).unwrap().raft.tick_ms, 60);
    assert_eq!(load(file, &environment, &[]).unwrap().raft.tick_ms, 70);
    assert_eq!(load(file, &environment, &flags).unwrap().raft.tick_ms, 80);
}

#[test]
fn every_setting_can_be_set_by_environment_and_flag() {
    let directory = tempfile::tempdir().unwrap();
    let load = |environment: &[(&str, &str)], flags: &[(&str, &str)]| {
        load_in(directory.path(), environment, flags)
    };
    let defaults = load(&[], &[]).unwrap();
    for setting in SETTINGS {
        let value = setting.text(&defaults);
        let name = setting.environment_name();
        assert_eq!(load(&[(&name, &value)], &[]).unwrap(), defaults, "{name}");
        assert_eq!(load(&[], &[(setting.key, &value)]).unwrap(), defaults, "{name}");
        // An invalid value is rejected, which proves that the setting was read.
        if !setting.key.starts_with("advertise") && setting.key != "bootstrap.secret_file" {
            assert!(load(&[(&name, "bad value")], &[]).is_err(), "{name}");
        }
    }
}

#[test]
fn no_setting_takes_a_url_for_a_file() {
    for setting in SETTINGS.iter().filter(|setting| setting.key.ends_with("_file")) {
        let error = load("", &[], &[(setting.key, "s3://bucket/key")]).unwrap_err();
        assert!(error.to_string().contains("not a URL"), "{error}");
    }
}

#[test]
fn every_size_and_duration_can_be_written_with_its_unit_in_every_source() {
    let defaults = load("", &[], &[]).unwrap();
    for setting in SETTINGS {
        let unit = match setting.key {
            key if key.contains("bytes") => "B",
            key if key.contains("_ms") => "ms",
            _ => continue,
        };
        let text = format!("{}{unit}", setting.text(&defaults));
        for config in [
            load(&format!("{} = {text:?}\n", setting.key), &[], &[]),
            load("", &[(&setting.environment_name(), &text)], &[]),
            load("", &[], &[(setting.key, &text)]),
        ] {
            assert_eq!(setting.text(&config.unwrap()), setting.text(&defaults), "{}", setting.key);
        }
    }
    let environment = [("RATOON_STORAGE_MEMTABLE_BYTES", "16MiB"), ("RATOON_FILES_GRACE_MS", "2m")];
    let config = load("", &environment, &[]).unwrap();
    assert_eq!((config.storage.memtable_bytes, config.files.grace_ms), (16 << 20, 120_000));
    assert!(load("", &[], &[("snapshot.chunk_bytes", "1GiB")]).is_err(), "ranges still apply");
}

#[test]
fn unknown_keys_are_refused_with_a_suggestion() {
    let cases = [
        ("[raft]\ntick_msec = 1\n", "raft.tick_msec", Some("raft.tick_ms")),
        ("[rafts]\ntick_ms = 1\n", "rafts.tick_ms", Some("raft.tick_ms")),
        (
            "[snapshot]\nmemtable_bytes = 1\n",
            "snapshot.memtable_bytes",
            Some("storage.memtable_bytes"),
        ),
        ("[raft]\nqqqqqqqqqqqq = 1\n", "raft.qqqqqqqqqqqq", None),
        ("tick_ms = 1\n", "tick_ms", Some("raft.tick_ms")),
    ];
    for (file, key, meant) in cases {
        match load(file, &[], &[]).unwrap_err() {
            ConfigError::UnknownKey { key: found, suggestion, origin } => {
                assert_eq!((found.as_str(), suggestion.as_deref()), (key, meant));
                assert!(origin.ends_with(FILE_NAME));
            }
            other => panic!("{other}"),
        }
    }
    let error = load("", &[("RATOON_RAFT_TICKMS", "1")], &[]).unwrap_err();
    assert!(error.to_string().contains("did you mean RATOON_RAFT_TICK_MS?"), "{error}");
}

#[test]
fn variables_injected_by_a_platform_are_ignored_and_reported() {
    let names = ["RATOON_PORT_7402_TCP", "RATOON_SERVICE_HOST", "RATOON_PROFILE", "HOME"];
    let environment: Vec<_> = names.iter().map(|name| (*name, "x")).collect();
    assert!(load("", &environment, &[]).is_ok());
    assert_eq!(unknown_environment(names), ["RATOON_PORT_7402_TCP", "RATOON_SERVICE_HOST"]);
}

#[test]
fn malformed_and_out_of_range_values_are_refused_with_their_origin() {
    let cases = [
        "[raft]\ntick_ms = \"50\"\n",
        "[raft]\ntick_ms = 0\n",
        "[raft]\ntick_ms = -1\n",
        "[raft]\ntick_ms = 1.5\n",
        "[listen]\napi = 7402\n",
        "[listen]\napi = \"7402\"\n",
        "[advertise]\nraft = \"nohost\"\n",
        "[advertise]\nname = \"two words\"\n",
        "[log]\nlevel = \"loud\"\n",
        "[snapshot]\nchunk_bytes = 5000000\n",
        "[snapshot]\nchunk_bytes = 99999999999\n",
        "[snapshot]\nstreams = 1000\n",
        "[membership]\npromote = 1\n",
        "[raft.tick_ms]\nx = 1\n",
    ];
    for file in cases {
        let error = load(file, &[], &[]).unwrap_err();
        assert!(matches!(error, ConfigError::BadValue { .. }), "{file}: {error}");
    }
    let error = load("[raft\n", &[], &[]).unwrap_err();
    assert!(matches!(error, ConfigError::Malformed { .. }), "{error}");
}

#[test]
fn contradictory_settings_are_refused() {
    let cases: [&[(&str, &str)]; 5] = [
        &[("raft.election_ticks", "6")],
        &[("listen.raft", "0.0.0.0:1"), ("listen.bulk", "0.0.0.0:1")],
        &[("listen.api", "0.0.0.0:1"), ("listen.http", "0.0.0.0:1")],
        &[("advertise.api", "0.0.0.0:7402")],
        &[("bulk.bytes_per_second_max", "1000")],
    ];
    for flags in cases {
        let error = load("", &[], flags).unwrap_err();
        assert!(matches!(error, ConfigError::Conflict(_)), "{error}");
    }
}

#[test]
fn the_rendered_file_contains_the_whole_configuration() {
    let directory = tempfile::tempdir().unwrap();
    let flags = [
        ("listen.api", "[::1]:9000"),
        ("advertise.raft", "node-1.example.com:7400"),
        ("log.format", "json"),
        ("log.level", "debug"),
        ("snapshot.mode", "embedded"),
        ("snapshot.method", "ranges"),
        ("membership.promote", "false"),
        ("bulk.bytes_per_second_max", "1000000"),
    ];
    let config = load_in(directory.path(), &[], &flags).unwrap();
    fs::write(directory.path().join(FILE_NAME), config.render_toml()).unwrap();
    assert_eq!(load_in(directory.path(), &[], &[]).unwrap(), config);
    assert_eq!(config.addresses().api, "[::1]:9000");
}

#[test]
fn an_address_that_nobody_chose_follows_the_listen_address_and_is_not_written_to_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let flags = [("advertise.bulk", "node-1:7401"), ("listen.raft", "[::1]:9000")];
    let config = load_in(directory.path(), &[], &flags).unwrap();
    let addresses = config.addresses();
    assert_eq!((addresses.raft.as_str(), addresses.bulk.as_str()), ("[::1]:9000", "node-1:7401"));
    fs::write(directory.path().join(FILE_NAME), config.render_toml()).unwrap();
    let again = load_in(directory.path(), &[], &[("listen.raft", "127.0.0.1:9")]).unwrap();
    let addresses = again.addresses();
    assert_eq!((addresses.raft.as_str(), addresses.bulk.as_str()), ("127.0.0.1:9", "node-1:7401"));
}

#[test]
fn variables_of_a_container_platform_do_not_prevent_the_start() {
    let injected = [
        "RATOON_RAFT_SERVICE_HOST",
        "RATOON_RAFT_SERVICE_PORT",
        "RATOON_RAFT_SERVICE_PORT_BULK",
        "RATOON_RAFT_PORT",
        "RATOON_RAFT_PORT_7400_UDP",
        "RATOON_LISTEN_PORT_7402_TCP_ADDR",
        "RATOON_SERVICE_HOST",
        "RATOON_PORT_7402_TCP",
    ];
    for name in injected {
        load("", &[(name, "tcp://10.0.0.1:7400")], &[]).unwrap();
        assert_eq!(unknown_environment([name]), [name]);
    }
    assert!(SETTINGS.iter().all(|setting| {
        let name = setting.environment_name();
        !name.contains("_PORT") && !name.contains("_SERVICE")
    }));
    assert!(load("", &[("RATOON_RAFT_SERVICE", "x")], &[]).is_err());
}

#[test]
fn every_setting_has_one_name_and_a_meaning() {
    let mut names: Vec<String> = SETTINGS.iter().map(Setting::environment_name).collect();
    names.sort();
    names.dedup();
    assert_eq!(names.len(), SETTINGS.len());
    assert!(SETTINGS.iter().all(|setting| setting.meaning.ends_with('.')));
}
