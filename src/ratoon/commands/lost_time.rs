//! Reports the risks of a takeover. It undoes the *lost time*: everything that the old cluster did
//! after the surviving state. That may revive a revoked credential, or destroy a clone whose TTL
//! was extended.

use ratoon_model::types::{LostTime, printable};
use serde_json::{Value, json};

/// Objects of each kind that are listed in the text output. JSON lists everything.
const LISTED_MAX: usize = 20;

pub fn lost_time_json(lost_time: &LostTime) -> Value {
    let mut document = json!({});
    for (risk, objects) in &lost_time.0 {
        let (name, effect) = risk.name_and_effect();
        document[name] = json!({"effect": effect, "objects": objects});
    }
    document
}

/// A paragraph to append to a report; empty if there is nothing to show.
pub fn lost_time_text(lost_time: &LostTime) -> String {
    if lost_time.0.is_empty() {
        return String::new();
    }
    let mut text = "\n\na takeover undoes the lost time, also its deletions. Check these before the first start:".to_owned();
    for (risk, objects) in &lost_time.0 {
        let (name, effect) = risk.name_and_effect();
        text += &format!("\n  {} {effect}", name.replace('_', " "));
        for object in objects.iter().take(LISTED_MAX) {
            text += &format!("\n    {}", printable(object.as_bytes()));
        }
        if objects.len() > LISTED_MAX {
            let more = objects.len() - LISTED_MAX;
            text += &format!(
                "\n    and {more} more: `ratoon cluster recover --dry-run --json` lists all"
            );
        }
    }
    text
}
