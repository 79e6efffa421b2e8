//! Compares the answers of this release with those that an earlier one gave.

use std::path::Path;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::support::Outcome;

/// Fields that change by themselves: with time, with heartbeats, or with the id of a restored cluster.
const MOMENTARY: &[&str] = &[
    "age_ms",
    "failure",
    "gc_horizon_index",
    "gc_horizon_unix_ms",
    "lag_entries",
    "lag_ms",
    "now_unix_ms",
    "progress",
    "progress_age_ms",
    "report_age_ms",
    "silence_ms",
    "source_index",
    "source_unix_ms",
    "state",
    "watch",
];
/// The same at the top of a document, and the wording of an error.
const MOMENTARY_AT_THE_TOP: &[&str] = &["cursor", "detail", "hint", "index", "message"];
/// Expiries are stored by the clock of the cluster, whose offset from the time of day varies a little.
const TIME_TOLERANCE_MS: u64 = 1_000;

#[derive(Deserialize)]
pub struct Recording {
    pub unix_seconds: i64,
    /// The shell functions that the questions use.
    pub prelude: String,
    /// The audit log after this index is not compared, because the test adds to it.
    last_index: u64,
    answers: Vec<Answer>,
}

#[derive(Deserialize)]
struct Answer {
    /// A line of shell.
    question: String,
    code: i32,
    output: String,
}

impl Recording {
    pub fn read(path: &Path) -> Recording {
        let recording: Recording = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        assert!(recording.answers.len() > 100);
        recording
    }

    /// Asks all questions again, and describes each difference.
    pub fn differences(&self, ask: impl Fn(&str) -> Outcome) -> Vec<String> {
        let mut differences = Vec::new();
        for Answer { question, code, output } in &self.answers {
            let outcome = ask(question);
            let recorded = json!({"code": code, "lines": self.lines(output)});
            let actual = json!({"code": outcome.code, "lines": self.lines(&outcome.stdout)});
            compare(&format!("`{question}`: "), &recorded, &actual, &mut differences);
        }
        differences
    }

    /// Each line as a document, or else as text.
    fn lines(&self, output: &str) -> Vec<Value> {
        let parse = |line: &str| {
            let Ok(Value::Object(mut fields)) = serde_json::from_str(line) else {
                return json!(line);
            };
            fields.retain(|name, _| !MOMENTARY_AT_THE_TOP.contains(&name.as_str()));
            if let Some(Value::Array(entries)) = fields.get_mut("entries") {
                entries.retain(|entry| entry["index"].as_u64() <= Some(self.last_index));
            }
            // They are listed by their lag.
            if let Some(Value::Array(mirrors)) = fields.get_mut("remote_mirrors") {
                mirrors.sort_by_key(|mirror| mirror["name"].to_string());
            }
            Value::Object(fields)
        };
        output.lines().map(parse).collect()
    }
}

/// A later release may add fields, but must keep all others, and the length of every list.
fn compare(path: &str, recorded: &Value, actual: &Value, differences: &mut Vec<String>) {
    match (recorded, actual) {
        (Value::Object(fields), Value::Object(_)) => {
            for (name, field) in fields {
                if !MOMENTARY.contains(&name.as_str()) {
                    compare(&format!("{path}.{name}"), field, &actual[name], differences);
                }
            }
        }
        (Value::Array(items), Value::Array(others)) if items.len() == others.len() => {
            for (at, (item, other)) in items.iter().zip(others).enumerate() {
                compare(&format!("{path}[{at}]"), item, other, differences);
            }
        }
        _ if recorded == actual => {}
        _ if path.ends_with("_unix_ms") && is_about_equal(recorded, actual) => {}
        _ => differences.push(format!("{path} was {recorded}, and is {actual}")),
    }
}

fn is_about_equal(recorded: &Value, actual: &Value) -> bool {
    let both = recorded.as_u64().zip(actual.as_u64());
    both.is_some_and(|(recorded, actual)| recorded.abs_diff(actual) <= TIME_TOLERANCE_MS)
}

#[test]
fn only_an_added_or_momentary_field_is_no_difference() {
    let recorded = json!({"records": [{"value": "a", "age_ms": 1}]});
    let count = |records: Value| {
        let mut differences = Vec::new();
        compare("", &recorded, &json!({"records": records}), &mut differences);
        differences.len()
    };
    assert_eq!(count(json!([{"value": "a", "age_ms": 2, "new": true}])), 0);
    let wrong = [json!([{"value": "b"}]), json!([{}]), json!([]), json!([{"value": "a"}, {}])];
    assert_eq!(wrong.map(count), [1; 4]);
}
