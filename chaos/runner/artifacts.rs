//! Writes the history of all clients to a JSON file, for manual inspection.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use anyhow::{Context, Result};
use ratoon_history::{Effect, History, Operation};
use ratoon_model::types::Action;
use serde_json::{Value, json};

/// Writes `history.json` into a directory: one operation per line, in the order of their calls.
/// Times are in microseconds since the start of the run.
pub fn write_history(history: &History, directory: &Path) -> Result<()> {
    let path = directory.join("history.json");
    let write = || -> std::io::Result<()> {
        let mut file = BufWriter::new(File::create(&path)?);
        for operation in &history.operations {
            writeln!(file, "{}", to_json(operation))?;
        }
        file.flush()
    };
    write().with_context(|| format!("write {}", path.display()))
}

fn to_json(operation: &Operation) -> Value {
    let (ended_us, outcome) = match &operation.ended {
        Some((at, outcome)) => (Some(*at), format!("{outcome:?}")),
        None => (None, "no answer".to_owned()),
    };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let effect = match &operation.effect {
        Effect::Get(key) => json!({ "get": text(key) }),
        Effect::Write(batch) => {
            let writes = batch.writes.iter().map(|write| {
                let value = match &write.action {
                    Action::Put { value, .. } => Some(text(value)),
                    _ => None,
                };
                let condition = format!("{:?}", write.condition);
                json!({ "key": text(&write.key), "value": value, "if": condition })
            });
            json!({ "write": writes.collect::<Vec<Value>>() })
        }
    };
    json!({
        "called_us": operation.called_us,
        "ended_us": ended_us,
        "effect": effect,
        "outcome": outcome,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use ratoon_history::Outcome;

    #[test]
    fn every_operation_of_a_history_has_a_line() {
        let mut history = History::default();
        let id = history.begin(7, Effect::Get(b"k".to_vec()));
        history.end(id, 9, Outcome::Read(3, None));
        history.begin(8, Effect::Get(b"l".to_vec()));
        let directory = tempfile::tempdir().unwrap();
        write_history(&history, directory.path()).unwrap();
        let text = std::fs::read_to_string(directory.path().join("history.json")).unwrap();
        let lines: Vec<Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!((&lines[0]["effect"]["get"], &lines[0]["ended_us"]), (&json!("k"), &json!(9)));
        assert_eq!((&lines[1]["outcome"], lines.len()), (&json!("no answer"), 2));
    }
}
