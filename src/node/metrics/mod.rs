//! The node's metrics in OpenMetrics text format.
//!
//! Pure functions of the node's status. docs/reference/metrics.md is generated from their help
//! texts.

mod labelled;

use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::{Registry, Unit};
use ratoon_core::replica::Collected;
use ratoon_model::proto::v1;
use ratoon_model::proto::v1::peer_channel::State;
use ratoon_model::types::{NodeId, UnixTime};

pub(super) use labelled::Timings;

/// Prefix of every metric.
const PREFIX: &str = "ratoon";

/// Inputs of the metrics.
#[derive(Default)]
pub(super) struct Sources {
    /// Whether the caller may see the names of namespaces, collections and clients.
    pub shows_names: bool,
    pub status: v1::NodeStatus,
    /// Whether the node knows a leader.
    pub leader_known: bool,
    /// Result of `/readyz`.
    pub ready: bool,
    /// Bytes used in the block cache.
    pub block_cache_bytes: u64,
    /// Bytes of memtables.
    pub memtable_bytes: u64,
    /// Fsyncs of the Raft log since the start.
    pub log_syncs: u64,
    /// Rows deleted by garbage collection.
    pub collected: Collected,
    pub replications: Vec<v1::Replication>,
    pub slots: Vec<v1::NamedWatch>,
    pub files: v1::FileStorage,
    pub scrub: v1::ScrubStatus,
    pub repaired_packs: u64,
    pub lost_log_lines: u64,
    pub backups: Vec<v1::Backup>,
    pub now: UnixTime,
    pub timings: Timings,
}

/// A metric: full name, description, value. The suffix determines the type: `_total` is a counter,
/// anything else a gauge.
type Metric = (&'static str, &'static str, u64);

/// A gauge with the labels `peer` and `channel`: full name, description, value.
type ChannelMetric = (&'static str, &'static str, fn(&v1::PeerChannel) -> f64);

const CHANNEL_METRICS: [ChannelMetric; 6] = [
    (
        "ratoon_channel_up",
        "1 while the channel has a connection. All metrics of channels have the labels \
             peer (a node id) and channel (raft or bulk).",
        |channel| f64::from(channel.state() == State::Up),
    ),
    ("ratoon_channel_blocked", "1 while only this channel to the peer fails.", |channel| {
        f64::from(channel.state() == State::Blocked)
    }),
    ("ratoon_channel_round_trip_seconds", "Round trip time.", |channel| {
        channel.round_trip_us as f64 / 1e6
    }),
    ("ratoon_channel_loss_ratio", "Packet loss to the peer, from 0 to 1.", |channel| channel.loss),
    ("ratoon_channel_sent_bytes_per_second", "Recent rate to the peer.", |channel| {
        channel.sent_bytes_per_second as f64
    }),
    ("ratoon_channel_received_bytes_per_second", "Recent rate from the peer.", |channel| {
        channel.received_bytes_per_second as f64
    }),
];

pub(super) fn render(sources: &Sources) -> String {
    let mut registry = Registry::with_prefix(PREFIX);
    let all = [
        consensus(sources),
        sizes(sources),
        collected(&sources.collected),
        replications(sources),
        files(sources),
        integrity(sources),
        pull(&sources.status),
    ];
    for metric in all.into_iter().flatten() {
        register(&mut registry, metric);
    }
    for metric in CHANNEL_METRICS {
        register_for_channels(&mut registry, metric, &sources.status.channels);
    }
    registry.register_collector(Box::new(labelled::Labelled::of(sources)));
    let mut text = String::new();
    encode(&mut text, &registry).expect("writing to a string does not fail");
    text
}

/// Strips the prefix from the name and the full stop from the help, because the library adds both
/// itself.
fn shortened(name: &'static str, help: &'static str) -> (&'static str, &'static str) {
    let name = name.strip_prefix(PREFIX).and_then(|name| name.strip_prefix('_')).unwrap_or(name);
    (name, help.trim_end_matches('.'))
}

fn register_for_channels(
    registry: &mut Registry,
    (name, help, value): ChannelMetric,
    channels: &[v1::PeerChannel],
) {
    let family = Family::<[(&str, String); 2], Gauge<f64, AtomicU64>>::default();
    for channel in channels {
        let labels = [("peer", channel.peer.to_string()), ("channel", channel.kind().name())];
        family.get_or_create(&labels).set(value(channel));
    }
    let (name, help) = shortened(name, help);
    registry.register(name, help, family);
}

/// Registers a metric. The library adds the unit and `_total` to the name itself.
fn register(registry: &mut Registry, (name, help, value): Metric) {
    let (name, help) = shortened(name, help);
    let gauge = || ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
    if let Some(counter) = name.strip_suffix("_total") {
        registry.register(counter, help, ConstCounter::new(value));
    } else if let Some(size) = name.strip_suffix("_bytes") {
        registry.register_with_unit(size, help, Unit::Bytes, gauge());
    } else {
        registry.register(name, help, gauge());
    }
}

fn consensus(sources: &Sources) -> Vec<Metric> {
    let status = &sources.status;
    let leads = status.role() == v1::NodeRole::Leader;

    vec![
        ("ratoon_ready", "1 while /readyz returns 200.", u64::from(sources.ready)),
        (
            "ratoon_raft_leader_known",
            "1 while the node knows a leader.",
            u64::from(sources.leader_known),
        ),
        (
            "ratoon_data_age_seconds",
            "Time since the node was last known to be up to date, usually 0 or 1. Its stale \
             reads may be this old.",
            status.data_age_ms.unwrap_or(status.uptime_ms) / 1000,
        ),
        ("ratoon_raft_is_leader", "1 on the leader.", u64::from(leads)),
        ("ratoon_raft_voters", "Voters of the cluster.", status.voters.len() as u64),
        ("ratoon_raft_term", "Highest Raft term seen.", status.term),
        ("ratoon_raft_first_index", "First index of the log.", status.first_index),
        ("ratoon_raft_last_index", "Last index of the log.", status.last_index),
        ("ratoon_raft_commit_index", "Highest committed index.", status.commit_index),
        ("ratoon_raft_applied_index", "Last applied index.", status.applied_index),
        (
            "ratoon_raft_flushed_index",
            "Last index flushed to the files of the state. A restart replays the Raft log \
             after it.",
            status.flushed_index,
        ),
        (
            "ratoon_raft_log_syncs_total",
            "Fsyncs of the Raft log. One covers all pending writes.",
            sources.log_syncs,
        ),
        ("ratoon_elections_total", "Leader elections observed.", status.elections),
        (
            "ratoon_pins",
            "Receivers of snapshots, in the whole cluster, for which the Raft log is kept.",
            status.pins.len() as u64,
        ),
        (
            "ratoon_clock_difference_seconds",
            "Clock skew between this machine and the cluster, whose clock follows most voters.",
            status.clock_ahead_ms.unsigned_abs() / 1000,
        ),
        (
            "ratoon_clock_unconfirmed_seconds",
            "How far the clock of the cluster jumped ahead without a confirmation. Nothing \
             is deleted because of this time.",
            status.clock_unconfirmed_ms / 1000,
        ),
    ]
}

fn sizes(sources: &Sources) -> Vec<Metric> {
    let status = &sources.status;
    vec![
        ("ratoon_raft_log_bytes", "Size of the Raft log on disk.", status.log_bytes),
        ("ratoon_state_bytes", "Approximate size of the state database.", status.state_bytes),
        ("ratoon_free_bytes", "Free bytes on the data file system.", status.free_bytes),
        (
            "ratoon_spare_disk_bytes",
            "How much the data may grow before the disk reaches its reserve. At 0 on a \
             voter, the cluster refuses writes.",
            status.spare_disk_bytes,
        ),
        ("ratoon_block_cache_bytes", "Bytes used in the block cache.", sources.block_cache_bytes),
        ("ratoon_memtables_bytes", "Bytes of memtables.", sources.memtable_bytes),
        ("ratoon_resident_memory_bytes", "Resident memory.", status.resident_bytes),
        ("ratoon_memory_limit_bytes", "The setting memory.bytes_max.", status.memory_bytes_max),
        (
            "ratoon_log_lines_lost_total",
            "Lines of the server log that were dropped, because stderr failed or was too slow.",
            sources.lost_log_lines,
        ),
    ]
}

fn integrity(Sources { scrub, status, .. }: &Sources) -> Vec<Metric> {
    let own = status.integrity.clone().unwrap_or_default();
    let last = scrub.last_cycle.clone().unwrap_or_default();
    let has_alarm = [&own.alarm, &own.repair_failure, &own.log_corruption, &scrub.alarm]
        .iter()
        .any(|it| !it.is_empty());

    vec![
        (
            "ratoon_state_corrupt",
            "1 while the state is corrupt.",
            (!own.corruption.is_empty()).into(),
        ),
        (
            "ratoon_quarantined",
            "1 while the node refuses clients because its state is corrupt.",
            own.quarantined.into(),
        ),
        (
            "ratoon_integrity_alarm",
            "1 if no majority of the replicas agrees, a repair has failed, or the Raft log \
             is corrupt.",
            has_alarm.into(),
        ),
        (
            "ratoon_repair_rebuilt_bytes",
            "Rows that the running repair has written.",
            own.rebuilt_bytes,
        ),
        (
            "ratoon_repairs_total",
            "Completed repairs of all nodes. If it rises, check their disks.",
            scrub.completed_repairs,
        ),
        ("ratoon_scrubs_running", "Running scrubs.", scrub.running.len() as u64),
        (
            "ratoon_scrub_read_bytes",
            "What the running scrubs have read on each node.",
            scrub.running.iter().map(|it| it.bytes).sum(),
        ),
        (
            "ratoon_scrub_end_time_seconds",
            "End of the last full scrub, as a Unix time; 0: none yet.",
            last.finished_unix_ms / 1000,
        ),
        (
            "ratoon_scrub_missed_nodes",
            "Nodes that the last full scrub could not fully compare.",
            last.missed_nodes.len() as u64,
        ),
    ]
}

fn collected(figures: &Collected) -> Vec<Metric> {
    vec![
        ("ratoon_collected_rows_total", "Rows deleted by garbage collection.", figures.rows),
        (
            "ratoon_collected_bytes_total",
            "Key and value bytes of the rows deleted by garbage collection.",
            figures.bytes,
        ),
        (
            "ratoon_collection_passes_total",
            "Garbage collection passes completed while leading.",
            figures.passes,
        ),
        (
            "ratoon_superseded_versions",
            "On the leader, the estimated number of replaced versions that await garbage \
             collection.",
            figures.superseded,
        ),
    ]
}

/// Sums and maxima, because the metrics need no authentication and must not name collections.
fn files(sources: &Sources) -> Vec<Metric> {
    let Sources { files, backups, status, now, .. } = sources;
    let scheduled = || backups.iter().filter(|it| it.every_ms > 0);
    let oldest =
        scheduled().map(|it| it.progress.as_ref().map_or(0, |it| it.current_unix_ms)).min();
    let warnings = backups.iter().filter(|it| !it.warning.is_empty()).count() as u64;
    let missing = files.lacking(NodeId(status.id));

    vec![
        ("ratoon_packs_bytes", "Content of files on each node.", files.bytes),
        ("ratoon_packs_in_stores_bytes", "Content of files in object stores.", files.store_bytes),
        ("ratoon_packs_missing", "Packs that this node lacks.", missing),
        (
            "ratoon_packs_corrupt",
            "Packs without an intact copy. Alert above 0.",
            files.corrupt_packs,
        ),
        (
            "ratoon_packs_repaired_total",
            "Corrupt or missing packs that this node has replaced. If it rises, check the disk.",
            sources.repaired_packs,
        ),
        (
            "ratoon_backups_scheduled",
            "Backup destinations with a schedule. Alert at 0.",
            scheduled().count() as u64,
        ),
        (
            "ratoon_backups_with_warning",
            "Backup destinations that fail, are late, or are unverified. Alert above 0.",
            warnings,
        ),
        (
            "ratoon_backup_age_seconds",
            "Time since the most outdated scheduled backup was up to date; up to 30 in an \
             idle cluster.",
            oldest.map_or(0, |it| now.since(UnixTime::from_millis(it)).as_secs()),
        ),
    ]
}

fn replications(Sources { replications, slots, .. }: &Sources) -> Vec<Metric> {
    use v1::ReplicationState::{
        Degraded, Disconnected, Diverged, Failed, Fenced, Following, Promoted,
    };

    let count = |is: fn(&v1::Replication) -> bool| {
        replications.iter().filter(|replication| is(replication)).count() as u64
    };
    // Other clusters report these numbers, so their sums may overflow.
    let received = || replications.iter().flat_map(|replication| replication.received);
    let failing = count(|replication| {
        matches!(replication.state(), Degraded | Disconnected | Diverged | Failed)
    });
    let unfenced = count(|it| it.state() == Promoted && it.fencing);

    vec![
        (
            "ratoon_mirrors",
            "Mirrors that this cluster has or pushes.",
            count(|replication| replication.is_mirror),
        ),
        (
            "ratoon_mirrors_following",
            "Mirrors that are up to date.",
            count(|it| it.state() == Following),
        ),
        (
            "ratoon_replications_failing",
            "Mirrors, fetches and pushes that are disconnected, degraded, diverged or failed.",
            failing,
        ),
        (
            "ratoon_replications_fenced",
            "Sources of mirrors that refuse writes, and wait for a failback.",
            count(|it| it.state() == Fenced),
        ),
        (
            "ratoon_replications_unfenced",
            "Promoted mirrors whose former source may still accept writes. Alert above 0.",
            unfenced,
        ),
        (
            "ratoon_replication_wire_bytes",
            "Compressed bytes that mirrors and copies have received since each was last started.",
            received().map(|totals| totals.wire_bytes).fold(0, u64::saturating_add),
        ),
        (
            "ratoon_replication_repaired_ranges",
            "Key ranges of mirrors that differed from their source. Alert above 0, and run \
             ratoon cluster digest in both clusters.",
            received().map(|totals| totals.repaired_ranges).fold(0, u64::saturating_add),
        ),
        (
            "ratoon_named_watches",
            "Named watches, including those of other clusters.",
            slots.len() as u64,
        ),
        (
            "ratoon_named_watches_lost",
            "Named watches whose changes were deleted, because their reader was too far behind.",
            slots.iter().filter(|it| it.lost).count() as u64,
        ),
    ]
}

/// Metrics of the pull in progress; all 0 when there is none.
fn pull(status: &v1::NodeStatus) -> Vec<Metric> {
    let in_progress = status.transfers.iter().find(|transfer| transfer.finished_unix_ms == 0);
    let is_pulling = in_progress.is_some();
    let pull = in_progress.cloned().unwrap_or_default();
    let stalled = !pull.stall_reason.is_empty();

    vec![
        ("ratoon_pulling", "1 while the node pulls a snapshot.", u64::from(is_pulling)),
        (
            "ratoon_pull_stalled",
            "1 while the pull makes no progress; ratoon cluster transfer list shows why.",
            u64::from(stalled),
        ),
        (
            "ratoon_pull_resumes",
            "How often the pull was resumed after a disconnect or a restart.",
            pull.resumes,
        ),
        ("ratoon_pull_total_bytes", "Bytes of the snapshot and its packs.", pull.total_bytes),
        ("ratoon_pull_done_bytes", "Bytes of the pull that the node has.", pull.done_bytes),
        (
            "ratoon_pull_resumed_from_bytes",
            "Bytes already staged when the pull was last resumed.",
            pull.resumed_from_bytes,
        ),
        ("ratoon_pull_resent_bytes", "Bytes received more than once.", pull.resent_bytes),
        (
            "ratoon_pull_discarded_bytes",
            "Staged bytes discarded for another snapshot.",
            pull.discarded_bytes,
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_numbers_of_other_clusters_cannot_overflow_a_metric() {
        let received =
            v1::Received { wire_bytes: u64::MAX, repaired_ranges: u64::MAX, ..Default::default() };
        let replication = v1::Replication { received: Some(received), ..Default::default() };
        let text = render(&Sources { replications: vec![replication; 2], ..Default::default() });
        assert!(text.contains("\nratoon_replication_wire_bytes "), "{text}");
    }

    #[test]
    fn every_metric_has_its_full_name() {
        let transfer = v1::Transfer {
            resumes: 2,
            resumed_from_bytes: 77,
            stall_reason: "the source is silent".into(),
            ..Default::default()
        };
        let status = v1::NodeStatus {
            transfers: vec![transfer],
            pins: vec![v1::Pin::default()],
            channels: vec![v1::PeerChannel {
                peer: 2,
                kind: v1::peer_channel::Kind::Bulk.into(),
                loss: 0.25,
                ..Default::default()
            }],
            log_bytes: 5,
            elections: 3,
            free_bytes: 9,
            ..Default::default()
        };
        let sources = Sources {
            status,
            leader_known: true,
            ready: false,
            block_cache_bytes: 0,
            memtable_bytes: 0,
            log_syncs: 4,
            replications: Vec::new(),
            slots: Vec::new(),
            collected: Collected { rows: 6, bytes: 7, passes: 8, superseded: 9 },
            ..Default::default()
        };
        let text = render(&sources);
        let all = [
            consensus(&sources),
            sizes(&sources),
            collected(&sources.collected),
            replications(&sources),
            pull(&sources.status),
        ];
        for (name, _, value) in all.into_iter().flatten() {
            assert!(text.contains(&format!("\n{name} {value}\n")), "{name} is not in\n{text}");
        }
        let loss = r#"ratoon_channel_loss_ratio{peer="2",channel="bulk"} 0.25"#;
        for line in [loss, "ratoon_pull_stalled 1", "ratoon_pins 1", "ratoon_elections_total 3"] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }
}
