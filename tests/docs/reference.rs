//! Generates the reference pages from the code. Each has a handwritten introduction, which ends with `MARKER`.
//!
//! The tests fail if a page is out of date. `make reference` sets `WRITE_VARIABLE`, so that they write it instead.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use prost_reflect::{DescriptorPool, FieldDescriptor, FileDescriptor, Kind, MethodDescriptor};
use ratoon::config::{Config, SETTINGS, Setting};
use ratoon_api::rpc;
use ratoon_api::types::ConditionCode;
use ratoon_cli::{help, text};
use ratoon_client::Code;
use ratoon_client::status::{grpc_code, http_status};
use ratoon_harness::Launcher;

use super::WRITE_VARIABLE;
use crate::support::{Cluster, link_program};

const MARKER: &str = "<!-- `make reference` generates the rest of this page from the code. -->\n";

fn check_page(name: &str, generated: &str) {
    let path = Path::new("../../docs/reference").join(name);
    let page = std::fs::read_to_string(&path).unwrap();
    let (introduction, _) = page.split_once(MARKER).expect("the page has the marker");
    let expected = format!("{introduction}{MARKER}{generated}");
    if std::env::var_os(WRITE_VARIABLE).is_some() {
        std::fs::write(path, expected).unwrap();
        return;
    }
    let difference = page.lines().zip(expected.lines()).find(|(found, wanted)| found != wanted);
    assert!(page == expected, "{name} is out of date; run `make reference`: {difference:#?}");
}

fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows: String = rows.map(|cells| format!("| {} |\n", cells.join(" | "))).collect();
    format!("\n| {} |\n{}|\n{rows}", header.join(" | "), "|---".repeat(N))
}

/// The comment of an item of a `.proto` file, with one line for each paragraph.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let locations =
        file.file_descriptor_proto().source_code_info.iter().flat_map(|it| &it.location);
    let text: String =
        locations.filter(|it| it.path == path).map(|it| it.leading_comments()).collect();
    let paragraphs = text.split("\n\n").map(|it| Vec::from_iter(it.split_whitespace()).join(" "));
    // Markdown would read `<` as a tag, and `|` as the end of a cell.
    Vec::from_iter(paragraphs).join("\n\n").replace('<', "&lt;").replace('|', "\\|")
}

fn link(full_name: &str) -> String {
    let name = full_name.trim_start_matches("ratoon.v1.");
    format!("[{name}](#{})", name.replace('.', "").to_lowercase())
}

fn type_of(field: &FieldDescriptor) -> String {
    let single = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let [key, value] = [entry.map_entry_key_field(), entry.map_entry_value_field()];
            return format!("map from {} to {}", type_of(&key), type_of(&value));
        }
        Kind::Message(message) => link(message.full_name()),
        Kind::Enum(values) => link(values.full_name()),
        scalar => format!("{scalar:?}"),
    };
    match field.containing_oneof() {
        Some(oneof) if oneof.is_synthetic() => format!("optional {single}"),
        Some(oneof) => format!("{single}; one of `{}`", oneof.name()),
        None if field.is_list() => format!("list of {single}"),
        None => single,
    }
}

fn describe_method(method: &rpc::Method, descriptor: &MethodDescriptor) -> String {
    let stream = |is_stream| if is_stream { "a stream of " } else { "" };
    let access = method.access.as_str_name().to_lowercase().replace('_', " ");
    let retry = match (method.effect, method.session_field) {
        (rpc::Effect::Read, _) => "It changes nothing",
        (_, Some(_)) => "In a session, it is executed once",
        _ if method.idempotent => "It may be repeated",
        _ => "Do not repeat it after an unknown outcome",
    };
    format!(
        "\n### {}/{}\n\n{}\n\nTakes {}{}, and returns {}{}. Access: {access}. {retry}.\n",
        descriptor.parent_service().name(),
        method.name,
        comment(&descriptor.parent_file(), descriptor.path()),
        stream(method.streams_requests),
        link(descriptor.input().full_name()),
        stream(method.streams_responses),
        link(descriptor.output().full_name()),
    )
}

#[test]
fn the_page_of_the_api_is_current() {
    let pool = DescriptorPool::decode(rpc::FILE_DESCRIPTOR_SET).unwrap();
    let mut page = String::new();
    for service in pool.services() {
        page += &format!("\n## The service {}\n", service.name());
        for descriptor in service.methods() {
            let method = rpc::METHODS.iter().find(|it| it.name == descriptor.name()).unwrap();
            page += &describe_method(method, &descriptor);
        }
    }

    let mut types = BTreeMap::new();
    let cell = |file: &FileDescriptor, path: &[i32]| comment(file, path).replace("\n\n", " ");
    for message in pool.all_messages().filter(|message| !message.is_map_entry()) {
        let file = message.parent_file();
        let rows = message
            .fields()
            .map(|it| [format!("`{}`", it.name()), type_of(&it), cell(&file, it.path())]);
        let fields = if rows.len() == 0 {
            "\nIt has no fields.\n".to_owned()
        } else {
            table(["Field", "Type", "Meaning"], rows)
        };
        types.insert(message.full_name().to_owned(), (comment(&file, message.path()), fields));
    }
    for values in pool.all_enums() {
        let file = values.parent_file();
        let rows = values.values().map(|it| [format!("`{}`", it.name()), cell(&file, it.path())]);
        types.insert(
            values.full_name().to_owned(),
            (comment(&file, values.path()), table(["Value", "Meaning"], rows)),
        );
    }

    page += "\n## Messages and enums\n";
    for (name, (comment, content)) in &types {
        let Some(name) = name.strip_prefix("ratoon.v1.") else { continue };
        let comment = if comment.is_empty() { String::new() } else { format!("\n{comment}\n") };
        page += &format!("\n### {name}\n{comment}{content}");
    }
    check_page("api.md", &page);
}

#[test]
fn the_page_of_errors_is_current() {
    let rows = Code::ALL.iter().map(|&code| {
        [
            format!("`{}`", code.as_str()),
            format!("{:?}", grpc_code(code)),
            http_status(code).to_string(),
            format!("{:?}", code.retry()).to_lowercase(),
            code.meaning().to_owned(),
            code.usual_hint().to_owned(),
        ]
    });
    let header = ["Code", "gRPC", "HTTP", "Retry", "Meaning", "What to do"];
    check_page("errors.md", &table(header, rows));
}

#[test]
fn the_page_of_conditions_is_current() {
    let rows = ConditionCode::ALL.iter().map(|code| {
        [
            format!("`{}`", code.as_str()),
            code.severity().name().to_owned(),
            format!("{} s", code.grace().as_secs()),
            code.meaning().to_owned(),
            code.advice().to_owned(),
        ]
    });
    let header = ["Code", "Severity", "After", "Meaning", "What to do"];
    check_page("conditions.md", &table(header, rows));
}

#[test]
fn the_page_of_settings_is_current() {
    let defaults = toml::Table::try_from(Config::default()).unwrap();
    let mut generated = String::new();
    for settings in SETTINGS.chunk_by(|one, next| section_of(one) == section_of(next)) {
        let rows = settings.iter().map(|setting| {
            let (section, name) = setting.key.split_once('.').unwrap();
            let default = match &defaults[section][name] {
                toml::Value::Integer(number) => with_unit(name, number.unsigned_abs()),
                toml::Value::String(text) if text.is_empty() => "empty".to_owned(),
                toml::Value::String(text) => format!("`{text}`"),
                other => format!("`{other}`"),
            };
            [format!("`{}`", setting.key), default, setting.meaning.trim().to_owned()]
        });
        generated += &format!("\n## {}\n", section_of(&settings[0]));
        generated += &table(["Setting", "Default", "Meaning"], rows);
    }
    check_page("settings.md", &generated);
}

fn section_of(setting: &Setting) -> &'static str {
    setting.key.split_once('.').unwrap().0
}

/// The name of a setting has its unit.
fn with_unit(name: &str, number: u64) -> String {
    match number {
        0 => number.to_string(),
        _ if name.contains("bytes_per_second") => text::rate(number).replace(".00", ""),
        _ if name.contains("bytes") => text::size(number).replace(".00", ""),
        _ if name.contains("_ms") => text::duration(number),
        _ => number.to_string(),
    }
}

#[test]
fn the_page_of_metrics_is_current() {
    // A single node has no channels, and so none of their metrics.
    let mut cluster = Cluster::of_one(&[]);
    cluster.join(&[]);
    let exported = cluster.wait_for("the metrics of a channel", |cluster| {
        let mut stream = TcpStream::connect(cluster.node(1).addresses.http).unwrap();
        stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response.contains("\nratoon_channel_up{").then_some(response)
    });
    let by_name = |prefix| -> BTreeMap<&str, &str> {
        exported.lines().filter_map(|line| line.strip_prefix(prefix)?.split_once(' ')).collect()
    };
    let types = by_name("# TYPE ");
    let rows = by_name("# HELP ").into_iter().map(|(name, help)| {
        let suffix = if types[name] == "counter" { "_total" } else { "" };
        let meaning = format!("{}.", help.trim_end_matches('.'));
        [format!("`{name}{suffix}`"), types[name].to_owned(), meaning]
    });
    check_page("metrics.md", &table(["Metric", "Type", "Meaning"], rows));
}

#[test]
fn the_page_of_commands_is_current() {
    let directory = tempfile::tempdir().unwrap();
    let launcher = Launcher::new(link_program(directory.path()), directory.path());
    let grammar = ratoon_cli::grammar();
    let mut generated = format!("\n```text\n{}```\n", help_of(&launcher, &[]));
    for (title, names) in help::GROUPS {
        generated += &format!("\n## {title}\n");
        for name in names {
            describe(&launcher, grammar.find_subcommand(name).unwrap(), &[], &mut generated);
        }
    }
    check_page("commands.md", &generated);
}

/// Appends the help of a command and of its subcommands, without the global options.
fn describe(launcher: &Launcher, command: &clap::Command, parents: &[&str], page: &mut String) {
    let path = [parents, &[command.get_name()]].concat();
    let help = help_of(launcher, &path);
    let is_own = |paragraph: &&str| !paragraph.starts_with("Global options:");
    let own: Vec<&str> = help.trim_end().split("\n\n").filter(is_own).collect();
    *page += &format!("\n### ratoon {}\n\n```text\n{}\n```\n", path.join(" "), own.join("\n\n"));
    for subcommand in command.get_subcommands() {
        describe(launcher, subcommand, &path, page);
    }
}

fn help_of(launcher: &Launcher, path: &[&str]) -> String {
    let outcome = launcher.run(&[path, &["-h"]].concat(), &[("COLUMNS", "100")]).unwrap();
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    outcome.stdout
}
