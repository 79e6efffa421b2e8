//! `du`: disk usage.

use clap::Args;
use ratoon_api::types::Name;
use ratoon_api::v1::{self, UsedBytes};

use super::context::Context;
use super::describe::{charged, full_name};
use super::failure::CliError;
use super::namespace::quota_text;
use super::output::document;
use super::{parse, text};

const EXAMPLES: &str = "\
Sizes are measured on the disk of one node, after compression, and each byte counts once.

Columns:
  OWN      the sum of RECORDS, FILES and HISTORY
  SHARED   an upper bound on the data that a collection reads from another
           collection, as a clone reads from its source
  CHARGED  what quotas count: all versions and uploads, before compression and
           deduplication

Examples:
  ratoon du
  ratoon du prod --top 100";

const SIZES: [&str; 6] = ["OWN", "RECORDS", "FILES", "HISTORY", "SHARED", "CHARGED"];
const RIGHT_ALIGNED: [usize; 6] = [1, 2, 3, 4, 5, 6];

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Only this namespace.
    #[arg(value_parser = parse::namespace)]
    namespace: Option<Name>,
    /// Show this many of the largest collections. --json lists up to 2,000.
    #[arg(long, default_value_t = 20, value_name = "COUNT")]
    top: usize,
}

pub async fn run(context: &Context, arguments: Arguments) -> Result<(), CliError> {
    let namespace = arguments.namespace.map(|name| name.to_string()).unwrap_or_default();
    let request = v1::MeasureUsageRequest { namespace, consistency: None };
    let usage = context.default_client()?.call(request).await?;
    context
        .list_result(
            usage.namespaces.is_empty(),
            document(&usage),
            &usage_text(&usage, arguments.top),
        )
        .await
}

fn usage_text(usage: &v1::Usage, top: usize) -> String {
    let namespaces = usage
        .namespaces
        .iter()
        .map(|found| row(found.namespace.clone(), found.used, quota_text(found.quota.as_ref())));
    let mut parts = vec![table("NAMESPACE", "QUOTA", namespaces.collect())];
    if !usage.collections.is_empty() {
        let mut collections = table(
            "COLLECTION",
            "HISTORY KEPT FOR",
            usage.collections.iter().take(top).map(collection_row).collect(),
        );
        if let more @ 1.. = usage
            .omitted_collections
            .saturating_add(usage.collections.len().saturating_sub(top) as u64)
        {
            collections += &format!("\nand {}", text::counted(more, "smaller collection"));
        }
        parts.push(collections);
    }
    parts.extend(usage.node.map(|node| node_text(&node, &usage.namespaces)));
    parts.join("\n\n")
}

fn table(first: &str, last: &str, rows: Vec<Vec<String>>) -> String {
    text::table(&[&[first][..], &SIZES, &[last]].concat(), &RIGHT_ALIGNED, rows)
}

fn row(name: String, used: Option<UsedBytes>, last: String) -> Vec<String> {
    let used = used.unwrap_or_default();
    let sizes =
        [used.own_bytes, used.record_bytes, used.file_bytes, used.history_bytes, used.shared_bytes];
    let mut cells = vec![name];
    cells.extend(sizes.map(text::size));
    cells.extend([charged(used.charged_bytes), last]);
    cells
}

fn collection_row(found: &v1::CollectionUsage) -> Vec<String> {
    let notes = [
        (found.is_dropped, " (dropped)"),
        (found.is_incoming, " (incoming)"),
        (found.is_estimate, " (files estimated)"),
    ];
    let notes: String =
        notes.into_iter().filter_map(|(applies, note)| applies.then_some(note)).collect();
    row(full_name(found.collection.as_ref()) + &notes, found.used, found.held_by.join(", "))
}

fn node_text(node: &v1::NodeUsage, namespaces: &[v1::NamespaceUsage]) -> String {
    let sum = |of: fn(UsedBytes) -> u64| {
        namespaces.iter().flat_map(|found| found.used).map(of).fold(0, u64::saturating_add)
    };
    let sizes = [
        ("collections", sum(|used| used.own_bytes)),
        ("metadata", node.metadata_bytes),
        ("deleted or unfinished files", node.unused_file_bytes),
        ("Raft log", node.log_bytes),
        ("snapshots", node.snapshot_bytes),
        ("cache of object stores", node.cache_bytes),
        ("reserve for a full disk", node.reserve_bytes),
        ("other", node.other_bytes),
        ("total", node.total_bytes),
        ("may still grow by", node.spare_disk_bytes),
        ("files in object stores", sum(|used| used.store_bytes)),
    ];
    let rows = sizes
        .into_iter()
        .filter(|(_, bytes)| *bytes > 0)
        .map(|(what, bytes)| vec![what.to_owned(), text::size(bytes)]);
    text::table(&[&format!("DISK OF NODE {}", node.node), "SIZE"], &[1], rows.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_collections_are_shown_with_what_keeps_their_history() {
        let junk = v1::CollectionUsage {
            collection: Some(v1::CollectionName { namespace: "lab".into(), name: "junk".into() }),
            is_dropped: true,
            used: Some(UsedBytes {
                own_bytes: 2048,
                history_bytes: 2048,
                charged_bytes: Some(3072),
                ..Default::default()
            }),
            held_by: vec!["clone lab/try".into(), "tag v1".into()],
            ..Default::default()
        };
        let usage = v1::Usage {
            collections: vec![junk, Default::default()],
            omitted_collections: 2,
            ..Default::default()
        };
        let shown = usage_text(&usage, 1).split_whitespace().collect::<Vec<_>>().join(" ");
        let expected = "lab/junk (dropped) 2.00 KiB 0 B 0 B 2.00 KiB 0 B 3.00 KiB clone lab/try, tag v1 and 3 smaller collections";
        assert!(shown.ends_with(expected), "{shown}");
    }
}
