//! Runs every command of two guides on a real node and compares its output with the page.
//!
//! The `console` blocks of a page are one shell session. A line that begins with `$ ` is a command, which a
//! `\` at its end continues on the next line. The lines after it are its output. `normalize` replaces
//! log indexes, times and speeds, which differ in every run. With `make reference`, the test writes
//! the current output to the page instead.

use std::path::Path;

use super::WRITE_VARIABLE;
use crate::support::Cluster;

/// Printed after each command to separate the outputs.
const END: &str = "=== end of the command ===";

/// A part of the page.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Part {
    /// Lines outside a shell session.
    Text(String),
    /// A command without `$ `, and its expected output.
    Command { command: String, output: String },
}

fn parts(page: &str) -> Vec<Part> {
    let mut parts = Vec::new();
    let mut in_session = false;
    let mut is_continued = false;
    for line in page.lines() {
        let line = format!("{line}\n");
        let opens = line == "```console\n";
        let closes = in_session && line == "```\n";
        match (in_session && !closes, parts.last_mut()) {
            (true, Some(Part::Command { command, .. })) if is_continued => {
                command.push_str(&line);
                is_continued = line.ends_with("\\\n");
            }
            (true, last) => match (line.strip_prefix("$ "), last) {
                (Some(command), _) => {
                    is_continued = command.ends_with("\\\n");
                    let command = command.to_owned();
                    parts.push(Part::Command { command, output: String::new() });
                }
                (None, Some(Part::Command { output, .. })) => output.push_str(&line),
                (None, _) => panic!("a session begins with output: {line}"),
            },
            (false, Some(Part::Text(text))) => text.push_str(&line),
            (false, _) => parts.push(Part::Text(line)),
        }
        in_session = (in_session || opens) && !closes;
    }
    parts
}

fn joined(parts: &[Part]) -> String {
    let text = |part: &Part| match part {
        Part::Text(text) => text.clone(),
        Part::Command { command, output } => format!("$ {command}{output}"),
    };
    parts.iter().map(text).collect()
}

/// Replaces everything in an output that differs between runs: whole numbers of at least two digits, which are
/// indexes or ids; times such as `2026-01-31T12:00:00Z`; the duration of an import or export; and the width of
/// columns.
fn normalize(text: &str) -> String {
    let lines = text.lines().map(|line| {
        let timed = line.starts_with("imported ") || line.starts_with("exported ");
        let line = match line.split_once(" in ") {
            Some((line, _)) if timed => line,
            _ => line,
        };
        line.split_whitespace().map(normalize_word).collect::<Vec<_>>().join(" ")
    });
    lines.collect::<Vec<_>>().join("\n")
}

fn normalize_word(word: &str) -> String {
    let bare = word.trim_matches(|c: char| ",;:()".contains(c));
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let time = (20..=24).contains(&bare.len())
        && bare.ends_with('Z')
        && bare.as_bytes()[10] == b'T'
        && digits(&bare[..4]);
    if digits(bare) && bare.len() >= 2 {
        word.replace(bare, "NUMBER")
    } else if let Some((name, _)) = bare.split_once('@').filter(|(_, index)| digits(index)) {
        word.replace(bare, &format!("{name}@NUMBER"))
    } else if time {
        word.replace(bare, "TIME")
    } else {
        word.to_owned()
    }
}

/// Runs all commands in one shell. Returns the output of each.
fn run(cluster: &Cluster, commands: &[&String]) -> Vec<String> {
    let mut script =
        "cp profiles/profiles/test.toml profiles/profiles/default.toml; unset RATOON_PROFILE\n"
            .to_owned();
    for command in commands {
        script.push_str(&format!("{command}printf '\\n{END}\\n'\n"));
    }
    let outcome = cluster.script(&script);
    let mut outputs: Vec<String> =
        outcome.stdout.split(&format!("\n{END}\n")).map(str::to_owned).collect();
    assert_eq!(outputs.pop().as_deref(), Some(""), "the shell exited early: {outcome:?}");
    assert_eq!(outputs.len(), commands.len(), "{outcome:?}");
    outputs
}

#[test]
fn every_command_of_the_guide_prints_the_documented_output() {
    check_page("docs/tutorials/command_line.md");
}

#[test]
fn every_command_of_the_guide_to_undoing_prints_the_documented_output() {
    check_page("docs/guides/undo.md");
}

fn check_page(path: &str) {
    let path = Path::new("../..").join(path);
    let page = std::fs::read_to_string(&path).expect("the guide exists");
    let mut parts = parts(&page);
    assert_eq!(joined(&parts), page, "the page was not parsed correctly");
    let commands: Vec<&String> = parts
        .iter()
        .filter_map(|part| match part {
            Part::Command { command, .. } => Some(command),
            Part::Text(_) => None,
        })
        .collect();
    assert!(commands.len() > 5, "only {} commands were found", commands.len());
    let cluster = Cluster::of_one(&[]);
    let mut outputs = run(&cluster, &commands).into_iter();
    if std::env::var_os(WRITE_VARIABLE).is_some() {
        for part in &mut parts {
            if let Part::Command { output, .. } = part {
                let actual = outputs.next().expect("each command has an output");
                *output = actual.lines().map(|line| format!("{line}\n")).collect();
            }
        }
        std::fs::write(&path, joined(&parts)).expect("the guide is written");
        return;
    }
    for part in &parts {
        if let Part::Command { command, output } = part {
            let actual = outputs.next().expect("each command has an output");
            let found = normalize(actual.trim_end());
            let expected = normalize(output.trim_end());
            assert_eq!(found, expected, "`{}` printed:\n{actual}", command.trim_end());
        }
    }
}

#[test]
fn a_page_is_parsed_into_parts_and_joined_again() {
    let page = "text\n```console\n$ a \\\n  b\nout\n$ c\n```\nmore\n```\n$ no session\n```\n";
    let parts = parts(page);
    assert_eq!(joined(&parts), page);
    let command = |command: &str, output: &str| Part::Command {
        command: command.to_owned(),
        output: output.to_owned(),
    };
    assert_eq!(parts[1..3], [command("a \\\n  b\n", "out\n"), command("c\n", "")]);
    assert_eq!(parts.len(), 4, "{parts:?}");
}

#[test]
fn normalization_removes_only_differences_between_runs() {
    assert_eq!(normalize("a  b"), normalize("a b"));
    assert_eq!(normalize("version 17"), normalize("version 123"));
    assert_eq!(normalize("at 2026-01-31T12:00:00Z"), normalize("at 2027-02-01T00:00:01.25Z"));
    let imported = |time: &str| normalize(&format!("imported into a/b: 3 records, 7 B in {time}"));
    assert_eq!(imported("0.1 s (3.00 KiB/s)"), imported("2.5 s (900 B/s)"));
    for (one, other) in [
        ("3 records", "4 records"),
        ("dropped a", "dropped b"),
        ("one\ntwo", "one two"),
        ("{\"age\":33}", "{\"age\":34}"),
        ("17", "none"),
    ] {
        assert_ne!(normalize(one), normalize(other));
    }
}
