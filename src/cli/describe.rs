//! Text output for collections: settings, lineage, tags and watches.

use super::text;
use ratoon_api::v1;

/// `NS/NAME`.
pub fn full_name(name: Option<&v1::CollectionName>) -> String {
    name.map(ToString::to_string).unwrap_or_default()
}

/// The source of a clone, as it is called now.
fn source_name(origin: &v1::Origin) -> String {
    match &origin.name {
        Some(name) => name.to_string(),
        None => format!("dropped or hidden (id {})", origin.collection_id),
    }
}

fn cell(inexact: bool, figure: String) -> String {
    if inexact { format!("~{figure}") } else { figure }
}

/// The bytes charged against quotas.
pub fn charged(bytes: Option<u64>) -> String {
    bytes.map(text::size).unwrap_or_default()
}

pub fn table(collections: &[v1::Collection]) -> String {
    let rows = collections.iter().map(|collection| {
        vec![
            full_name(collection.name.as_ref()),
            cell(collection.inexact, collection.records.to_string()),
            charged(collection.charged_bytes),
            text::time(collection.created_unix_ms),
            collection.origin.as_ref().map(source_name).unwrap_or_default(),
        ]
    });
    let header = ["COLLECTION", "RECORDS", "CHARGED", "CREATED", "CLONE OF"];
    let mut table = text::table(&header, &[1, 2], rows.collect());
    if collections.iter().any(|collection| collection.inexact) {
        table += "\n~ may include expired records and deleted ranges; `ratoon scan NAME --count` counts them";
    }
    table
}

/// Like `prod/users with 7 records`.
pub fn with_records(collection: &v1::Collection) -> String {
    let about = if collection.inexact { "about " } else { "" };
    let records = text::counted(collection.records, "record");
    format!("{} with {about}{records}", full_name(collection.name.as_ref()))
}

fn watch_text(watch: &v1::NamedWatch) -> String {
    let v1::NamedWatch { name, scope, index, client, .. } = watch;
    let mut line = format!("{name} of {scope}: index {index}, set {}", text::time(watch.unix_ms));
    if !client.is_empty() {
        line += &format!(" by {client}");
    }
    if watch.lag_ms_max > 0 {
        line += &format!(", max lag {}", text::duration(watch.lag_ms_max));
    }
    if watch.lost {
        line += ", lost";
    }
    line
}

/// One collection as lines of name and value.
pub fn details_text(found: &v1::DescribeCollectionResponse) -> String {
    let collection = found.collection.clone().unwrap_or_default();
    let settings = collection.settings.clone().unwrap_or_default();
    let name = full_name(collection.name.as_ref());
    let holds = if collection.inexact {
        format!("not counted: run `ratoon scan {name} --count`")
    } else {
        let records = text::counted(collection.records, "record");
        match collection.content_bytes {
            Some(bytes) if bytes != collection.bytes => {
                format!("{records} with {} of keys, values and files", text::size(bytes))
            }
            _ => format!("{records} with {} of keys and values", text::size(collection.bytes)),
        }
    };

    let mut lines = vec![
        ("collection", name),
        ("id", collection.collection_id.to_string()),
        ("created", revision(collection.created_index, collection.created_unix_ms)),
        ("expires", collection.expires_unix_ms.map(text::time).unwrap_or_default()),
        ("contains", holds),
        ("charged", charged(collection.charged_bytes)),
        ("history", text::duration(settings.history_ms.unwrap_or_default())),
        ("undo", text::duration(settings.undo_ms.unwrap_or_default())),
        ("values up to", text::size(settings.value_bytes_max.unwrap_or_default())),
        ("schema label", settings.schema_label.unwrap_or_default()),
        ("content type", settings.content_type.unwrap_or_default()),
        ("readable from", revision(collection.gc_horizon_index, collection.gc_horizon_unix_ms)),
        ("tags", found.tags.to_string()),
    ];

    lines.extend(found.watches.iter().map(|watch| ("watch", watch_text(watch))));
    lines.extend(found.lineage.iter().map(|from| {
        let revision = revision(from.index, from.unix_ms);
        ("cloned from", format!("{} as of {revision}", source_name(from)))
    }));
    if collection.origin.is_some() {
        lines.push(("depth", collection.depth.to_string()));
    }
    if let (Some(records), Some(bytes)) = (collection.copied_records, collection.copied_bytes) {
        let records = text::counted(records, "record");
        lines.push(("materializing", format!("{records} copied, {}", text::size(bytes))));
    }
    lines.extend(found.clones.iter().map(|clone| ("cloned by", full_name(Some(clone)))));

    // A label or type that is not set.
    lines.retain(|(_, text)| !text.is_empty());
    // Escape line breaks, so that a label cannot forge another field.
    let line =
        |(name, value): (&str, String)| format!("{name:<14} {}", text::printable(value.as_bytes()));
    lines.into_iter().map(line).collect::<Vec<_>>().join("\n")
}

pub fn revision(index: u64, unix_ms: u64) -> String {
    format!("index {index}, {}", text::time(unix_ms))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn name(name: &str) -> Option<v1::CollectionName> {
        Some(v1::CollectionName { namespace: "lab".into(), name: name.into() })
    }

    #[test]
    fn a_clone_is_described_with_its_source_and_settings() {
        let from = v1::Origin { name: name("c"), collection_id: 5, index: 8, unix_ms: 1_000 };
        let settings = v1::CollectionSettings {
            history_ms: Some(3_600_000),
            value_bytes_max: Some(1 << 20),
            ..Default::default()
        };
        let collection = v1::Collection {
            name: name("d"),
            records: 1,
            inexact: true,
            depth: 1,
            settings: Some(settings),
            origin: Some(from.clone()),
            ..Default::default()
        };
        let found = v1::DescribeCollectionResponse {
            collection: Some(collection.clone()),
            lineage: vec![from],
            clones: name("e").into_iter().collect(),
            ..Default::default()
        };
        let shown = details_text(&found);
        for line in [
            "contains       not counted: run `ratoon scan lab/d --count`",
            "history        1h",
            "cloned from    lab/c as of index 8, 1970-01-01T00:00:01Z",
            "cloned by      lab/e",
        ] {
            assert!(shown.lines().any(|shown| shown == line), "no {line:?} in\n{shown}");
        }
        let listed = table(&[collection]);
        assert!(
            listed.contains("  ~1  ") && listed.contains("lab/c\n~ may include expired"),
            "{listed}"
        );
        let gone = v1::Origin { collection_id: 5, ..Default::default() };
        assert_eq!(source_name(&gone), "dropped or hidden (id 5)");
    }
}
