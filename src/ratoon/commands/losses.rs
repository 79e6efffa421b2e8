//! Reports what a restore or a recovery could not recover.

use bytes::Bytes;
use ratoon_cli::describe;
use ratoon_model::types::{CollectionName, escape};
use serde_json::{Value, json};

use crate::service::Losses;

/// Items listed in the text output. JSON lists everything.
const LISTED_MAX: usize = 100;

pub fn files_json(files: &[(CollectionName, Bytes)]) -> Value {
    let file = |(collection, key): &(CollectionName, Bytes)| json!({"collection": collection.to_string(), "key": escape(key).to_string()});
    files.iter().map(file).collect()
}

pub fn files_text(files: &[(CollectionName, Bytes)]) -> String {
    let mut text = format!("{} lack content:", files.len());
    for (collection, key) in files.iter().take(LISTED_MAX) {
        text += &format!("\n    {collection} {}", escape(key));
    }
    if files.len() > LISTED_MAX {
        text += "\n    ... --json lists all";
    }
    text
}

pub fn losses_json(losses: &Losses) -> Value {
    json!({
        "objects": losses.objects,
        "unreached_index": losses.unreached.as_ref().map(|point| point.index),
        "incomplete_files": files_json(&losses.files),
    })
}

/// Formats the losses as lines that each begin with a line break; empty if nothing is missing.
pub fn losses_text(losses: &Losses) -> String {
    let mut text = String::new();
    if !losses.objects.is_empty() {
        text += &format!("\n  lost     {}", losses.objects.join(", "));
    }
    if let Some(point) = &losses.unreached {
        let revision = describe::revision(point.index, point.unix_ms);
        text += &format!("\n  missing  the later writes, up to {revision}");
    }
    if !losses.files.is_empty() {
        text += &format!("\n  files    {}", files_text(&losses.files));
    }
    text
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_is_cut_only_for_people() {
        let files = vec![("a/b".parse().unwrap(), Bytes::from("k\n")); LISTED_MAX + 1];
        assert_eq!(files_text(&files).lines().count(), LISTED_MAX + 2);
        assert_eq!(files_json(&files).as_array().unwrap().len(), LISTED_MAX + 1);
        assert_eq!(losses_text(&Losses::default()), "");
    }
}
