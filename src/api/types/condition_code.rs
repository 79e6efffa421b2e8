//! The table of all health conditions. The status, its check, the metrics, the server log and the
//! console show conditions only through this table, so a new row appears in all of them once a rule
//! reports it.

use std::time::Duration;

pub use crate::v1::health_condition::Severity;

macro_rules! conditions {
    ($(#[doc = $meaning:literal] $variant:ident = $name:literal, $severity:ident, after $seconds:literal s, $advice:literal;)*) => {
        /// The kind of a health condition. The names are stable.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum ConditionCode {
            $(#[doc = $meaning] $variant,)*
        }

        impl ConditionCode {
            /// All codes, in the order in which causes come before their effects.
            pub const ALL: &[ConditionCode] = &[$(ConditionCode::$variant),*];

            /// The name, like `node_unreachable`.
            pub fn as_str(self) -> &'static str {
                match self { $(ConditionCode::$variant => $name,)* }
            }

            /// How urgent it is.
            pub fn severity(self) -> Severity {
                match self { $(ConditionCode::$variant => Severity::$severity,)* }
            }

            /// How long the condition must hold before it is reported,.
            pub fn grace(self) -> Duration {
                match self { $(ConditionCode::$variant => Duration::from_secs($seconds),)* }
            }

            /// One sentence that says when it is true.
            pub fn meaning(self) -> &'static str {
                match self { $(ConditionCode::$variant => $meaning.trim_ascii(),)* }
            }

            /// What an operator should do, unless a rule knows more about the cause.
            pub fn advice(self) -> &'static str {
                match self { $(ConditionCode::$variant => $advice,)* }
            }
        }
    };
}

conditions! {
    /// A node is unreachable.
    NodeUnreachable = "node_unreachable", Warning, after 5 s,
        "start it, or repair its network; if it is lost: `ratoon node replace`";
    /// A node knows no leader, so it refuses writes and linearizable reads.
    NoLeader = "no_leader", Critical, after 5 s,
        "start the other voters, or repair the network to them; only if a quorum is lost for good, not just cut off: `ratoon cluster recover`";
    /// The loss of one more voter would cause quorum loss.
    QuorumAtRisk = "quorum_at_risk", Warning, after 5 s,
        "bring back or replace the missing voters, and stop no other one until then";
    /// The cluster has fewer than three voters, so it would not survive the loss of one.
    TooFewVoters = "too_few_voters", Notice, after 0 s,
        "add nodes with `ratoon node add`, unless a backup or another cluster can replace this one";
    /// Only one of the two channels to a node works.
    ChannelBlocked = "channel_blocked", Warning, after 0 s,
        "the node runs; check that UDP datagrams of 1,200 bytes pass in both directions";
    /// The Raft channel to a node loses 3% of its packets or more.
    ChannelLossy = "channel_lossy", Notice, after 20 s,
        "the cluster works, but writes take longer; check the network between these nodes";
    /// The disk of a node has only its reserve left.
    DiskFull = "disk_full", Critical, after 0 s,
        "delete data, or enlarge the disk; `ratoon du` shows what uses it";
    /// A node has room for less than a fifth more data, or for less than four times its reserve.
    DiskFilling = "disk_filling", Warning, after 0 s,
        "enlarge the disk before it is full; `ratoon du` shows what uses it";
    /// Writes to the Raft log of a node usually take 100 ms or more.
    DiskSlow = "disk_slow", Warning, after 10 s,
        "check the disk, and what else uses it; a leader hands over to a faster voter by itself";
    /// A request has caused a panic in a node since its start. Only that request failed.
    RequestPanicked = "request_panicked", Warning, after 0 s,
        "this is a bug: report it with the lines of the log that say `panic`, then restart the node";
    /// A node uses more memory than its setting permits.
    MemoryHigh = "memory_high", Warning, after 30 s,
        "raise memory.bytes_max, or lower the caches in the section [storage]";
    /// The leader has entries that no quorum acknowledges.
    CommitsStalled = "commits_stalled", Critical, after 10 s,
        "check the disks of the followers, and the network to them";
    /// Writes usually wait 250 ms or more for a quorum.
    CommitsSlow = "commits_slow", Notice, after 15 s,
        "look for slow disks and long round trips in `ratoon status`; the log has the slow requests";
    /// A node has refused requests of a client, because too many were in flight.
    ClientOverloading = "client_overloading", Warning, after 0 s,
        "let the client send less at once, or disable it: `ratoon client set NAME --disabled true`";
    /// A node was last up to date more than 10 s ago.
    DataOld = "data_old", Warning, after 0 s,
        "it is cut off, or its network or disk is too slow for the load; its stale reads are this old";
    /// A node needs a snapshot, but is not receiving one.
    TransferStalled = "transfer_stalled", Warning, after 30 s,
        "`ratoon cluster transfer list` shows more; the transfer continues by itself once the cause is gone";
    /// The clock of a machine differs from that of the cluster by more than 10 s.
    ClockWrong = "clock_wrong", Warning, after 10 s,
        "repair the time synchronisation of that machine";
    /// The clock jumped forward by up to a week, usually because all nodes were off.
    ClockUnconfirmed = "clock_unconfirmed", Notice, after 0 s,
        "if the clock is right: `ratoon cluster clock confirm`, or wait a day; if not: correct it";
    /// The clock jumped forward by more than a week.
    ClockJumped = "clock_jumped", Warning, after 0 s,
        "if the clock is right: `ratoon cluster clock confirm`; if not: correct it, and the records that have expired early return";
    /// A certificate for HTTP or S3 is in the last fifth of its lifetime, and expires within 14 days.
    CertificateExpiring = "certificate_expiring", Warning, after 0 s,
        "renew it; the node loads the new files without a restart";
    /// A certificate for HTTP or S3 has expired.
    CertificateExpired = "certificate_expired", Critical, after 0 s,
        "renew it; the node loads the new files without a restart";
    /// Nodes have different data, and no majority agrees.
    ReplicasDisputed = "replicas_disputed", Critical, after 0 s,
        "decide which node is right: see docs/operating/corruption.md";
    /// Two takeovers have replaced the same cluster, so this one refuses writes.
    RivalTakeOver = "rival_take_over", Critical, after 0 s,
        "choose one side: stop the nodes of both, and run `ratoon cluster recover --take-over` on the one to keep; see docs/operating/disaster_recovery.md";
    /// An object store has writes that this cluster lacks: it runs from a copy or an old state of its disks, and refuses writes.
    ClusterIsCopy = "cluster_is_copy", Critical, after 0 s,
        "if it is a copy, stop it; if it is the original or your only node, follow docs/operating/disaster_recovery.md";
    /// A copy of this cluster has come to one of its object stores, so nothing is deleted there.
    CopyDetected = "copy_detected", Warning, after 0 s,
        "the copy refuses writes; if this cluster is the one to keep: `ratoon cluster dismiss-copies`";
    /// The Raft log of a node is unreadable, or may be incomplete.
    LogCorrupt = "log_corrupt", Critical, after 0 s,
        "start all other nodes, then restart this one if that lasts; if they are lost: ratoon cluster recover";
    /// A node has dropped an unreadable write from the end of its Raft log, which it may have acknowledged.
    LogTailDropped = "log_tail_dropped", Warning, after 0 s,
        "a power loss can cause this without harm; check the last writes before it, then delete raft/TORN in the data directory";
    /// A node that started within the last hour had an old or corrupt Raft log, which the others have refilled.
    LogRefilled = "log_refilled", Notice, after 0 s,
        "the node votes again; check its disk, unless you have restored it from a copy";
    /// A copy of a node's data directory was started beside that node in the last 10 minutes.
    NodeCopied = "node_copied", Warning, after 0 s,
        "the copy was refused; delete it, and add nodes with `ratoon node add`";
    /// A node has found corruption in its data, and is repairing it.
    StateCorrupt = "state_corrupt", Warning, after 0 s,
        "it repairs itself from the other nodes; check its disk";
    /// A node with corrupt data cannot repair itself.
    RepairFailing = "repair_failing", Critical, after 0 s,
        "it tries again by itself; see docs/operating/corruption.md";
    /// A node cannot use an object store that has content of files.
    StoreUnreachable = "store_unreachable", Critical, after 10 s,
        "check the store, its credentials or its mount; nothing is deleted meanwhile";
    /// Content of files has no intact copy.
    PacksCorrupt = "packs_corrupt", Critical, after 0 s,
        "`ratoon cluster corrupt` lists the files; run `ratoon backup repair`, or upload them again";
    /// A node lacks content of files, and is not receiving any.
    PacksMissing = "packs_missing", Warning, after 30 s,
        "check its disk space and its bulk channels; `ratoon status --jobs` shows the last failure";
    /// No full scrub has completed for twice its interval, plus a day.
    ScrubOverdue = "scrub_overdue", Warning, after 30 s,
        "raise scrub.bytes_per_second_max, or run `ratoon cluster scrub`";
    /// The last backup has failed, its store has lost an object, or a follower cannot use that store.
    BackupFailing = "backup_failing", Warning, after 0 s,
        "check the store and its credentials; `ratoon backup list` shows more";
    /// The store of a backup has lost objects, so earlier restore points are gone or lack files.
    RestorePointsLost = "restore_points_lost", Warning, after 0 s,
        "find out what corrupts the store; this ends when those points expire, or with a `ratoon backup prune` that would delete them";
    /// A destination has no backup yet, its last backup is too old, or its completeness check is overdue.
    BackupLate = "backup_late", Warning, after 0 s,
        "`ratoon backup list` shows the progress; check the rate limit and the store";
    /// The two ends of a mirror or a fetch cannot reach each other, or a push or a restore has stopped.
    MirrorDisconnected = "mirror_disconnected", Warning, after 30 s,
        "check the network and `ratoon remote list`; a mirror or a fetch continues by itself, but run a push or a restore again";
    /// One of the two clusters refuses the work of a mirror or a fetch.
    MirrorFailing = "mirror_failing", Warning, after 0 s,
        "`ratoon mirror list` shows what to do; it continues by itself once the cause is gone";
    /// The history of a mirror's source has diverged from what the mirror received.
    MirrorDiverged = "mirror_diverged", Critical, after 0 s,
        "decide which side is right: see docs/guides/mirrors.md";
    /// A mirror has no content of its source yet.
    MirrorEmpty = "mirror_empty", Warning, after 0 s,
        "wait for the first copy; `ratoon mirror list` shows its progress";
    /// A mirror is more than a minute behind its source.
    MirrorLagging = "mirror_lagging", Warning, after 0 s,
        "the link is too slow for the changes, or a large file is in transit; `ratoon mirror list` shows which";
    /// A fetch or a push has failed, and was not retried.
    CopyFailed = "copy_failed", Warning, after 0 s,
        "`ratoon mirror list` shows what to do; run it again, or dismiss it with `ratoon mirror drop`";
    /// A mirror was promoted by force, and its former source may still accept writes.
    SourceUnfenced = "source_unfenced", Critical, after 0 s,
        "stop the writers of the former source, or run `ratoon mirror fence` there";
    /// A collection or namespace refuses writes, because its mirror was promoted.
    SourceFenced = "source_fenced", Notice, after 0 s,
        "`ratoon mirror create` makes it follow the new source";
    /// A mirror in another cluster is more than a minute behind this one, or beyond its maximum lag.
    MirrorBehind = "mirror_behind", Warning, after 0 s,
        "run `ratoon status` in that cluster; if it is permanently gone: `ratoon watch --drop`";
    /// A named watch no longer has the changes that its reader needs.
    WatchLost = "watch_lost", Warning, after 0 s,
        "its reader must read everything again; if it is gone: `ratoon watch --drop`";
    /// A namespace uses 95% of its quota or more.
    QuotaReached = "quota_reached", Warning, after 0 s,
        "`ratoon du` shows what it stores; delete data, or raise the quota with `ratoon namespace set --quota`";
    /// A node supports a higher feature level than the cluster has.
    UpgradeUnfinalized = "upgrade_unfinalized", Notice, after 0 s,
        "a release that supports this level can still return, and new formats are not used; `ratoon cluster upgrade` shows the next step";
    /// A background job keeps failing, or one of its steps has missed its deadline.
    JobFailing = "job_failing", Warning, after 30 s,
        "a failed step is repeated by itself; if one hangs, restart the node; `ratoon status --jobs` shows all jobs";
}

impl ConditionCode {
    /// Finds a code by its name.
    pub fn parse(name: &str) -> Option<ConditionCode> {
        ConditionCode::ALL.iter().copied().find(|code| code.as_str() == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique() {
        assert!(
            ConditionCode::ALL
                .iter()
                .all(|code| ConditionCode::parse(code.as_str()) == Some(*code))
        );
    }
}
