//! Event counts of a run: a run without events proves nothing.
//!
//! Rare events are listed separately. A test checks that the seeds reach every one of them.

/// Declares the counts together with their displayed names.
macro_rules! figures {
    ($($(#[doc = $doc:literal])* $kind:ident $field:ident $name:literal,)*) => {
        /// Counts of one run, or the totals of several.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct Figures {
            $($(#[doc = $doc])* pub $field: u64,)*
        }

        impl Figures {
            /// Adds the counts of another run.
            pub fn add(&mut self, other: &Figures) {
                $(self.$field += other.$field;)*
            }

            fn all(&self) -> Vec<(Kind, &'static str, u64)> {
                vec![$((Kind::$kind, $name, self.$field),)*]
            }
        }
    };
}

/// How a count is interpreted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    /// A total.
    Usual,
    /// The count of an event that most runs do not have.
    Rare,
}

figures! {
    Usual seeds "seeds",
    Usual steps "steps",
    Usual simulated_ms "simulated ms",
    Usual messages "messages",
    Usual elections "elections won",
    Usual entries "entries committed",
    Usual crashes "crashes",
    /// Crashes that also lost the page cache.
    Usual power_losses "with loss of power",
    /// Network links cut, each direction counted separately.
    Usual cuts "links cut",
    Usual pauses "pauses",
    /// Restarts at a new address.
    Usual moves "moves",
    /// Operations of clients with an outcome.
    Usual operations "operations",
    Usual unknown "unknown outcomes",
    /// Executed random commands of all kinds, such as clones, patches and drops.
    Usual experiments "experiments",
    /// The next counters are counted only for files and backups.
    Usual files "files",
    Usual repacks "repacks",
    /// Checks of the state that found a compressed pack.
    Usual compressed_packs "with compressed packs",
    /// Packs that have passed a whole pipeline, and packs that stopped on the way.
    Usual pipelines "pipelines",
    Usual broken_pipelines "broken pipelines",
    Usual repaired_packs "repaired packs",
    Usual lost_packs "packs lost by stores",
    Usual packs_refused "packs refused by full disks",
    Usual restores "restores",
    Usual old_copies "old copies run",
    Usual present_copies "copies of a running cluster stopped",
    Usual take_overs "take-overs",
    Usual rivalries "rival takeovers that have met",
    Usual nodes_replaced "old nodes stopped",
    Usual clients_moved "clients in a new epoch",
    Usual lost_clones "clones of lost writes",
    Usual unmounts "volumes unmounted",
    Usual wrong_answers "wrong answers",
    /// The next counters apply only to runs with bit rot.
    Usual rows_corrupt "rows corrupt",
    Usual all_corrupt "with all nodes corrupt",
    Usual wrong_entries "entries applied wrongly",
    Usual freezes "states frozen",
    Usual repairs "states repaired",
    Usual rebuilds_refused "repairs refused by full disks",
    Usual overruled "nodes overruled",
    Usual accounts_compared "accounts compared with the stored bytes",
    Usual quota_refusals "refusals by a quota",
    Usual locks "locks acquired",
    Usual namespace_merges "merges of namespaces",
    Usual rearranging_merges "merges and reverts that changed collections",
    Usual loads "loads published",
    Usual expired_clones "expired clones",
    /// The next counters apply only to replication between clusters.
    Usual publications "publications",
    Usual resyncs "resyncs",
    /// Records that only an archive has at the end, because its source has removed them.
    Usual kept_records "records kept by archives",
    Usual planned_promotions "planned promotions",
    Usual forced_promotions "forced promotions",
    Usual failbacks "failbacks",
    Usual merges "merges",
    Usual staged_merges "staged merges",
    Usual rollbacks "rollbacks",
    Usual diffs "diffs",
    Usual watch_events "watch events",
    Usual watch_gaps "watch gaps",
    Usual membership_changes "membership changes",
    Usual rotations "rotations of the CA",
    Usual compactions "compactions",
    /// Reads of entries from disk for slow followers.
    Usual cold_reads "cold reads",
    Usual snapshots_built "snapshots built",
    Usual pulls "pulls",
    /// Completed pulls.
    Usual snapshots_pulled "snapshots pulled",
    /// Completed pulls that had been resumed after a disconnect or a crash.
    Usual pulled_through_faults "through faults",
    /// Runs with at least one resumed pull, of files or of key ranges.
    Usual seeds_through_faults "seeds with such a pull",
    Usual snapshots_installed "snapshots installed",
    /// Bytes of parts delivered to receivers.
    Usual bytes_pulled "bytes pulled",
    /// Bytes of parts delivered more than once.
    Usual bytes_resent "bytes re-sent",
    /// Maximum of `bytes_resent` that the faults permit.
    Usual bytes_resent_max "re-sent bytes permitted",
    /// Nodes that could not join, because all members that they knew were lost.
    Usual stranded "joiners stranded",
    /// Steps of garbage collection applied.
    Usual garbage_steps "garbage steps",
    /// Rows deleted by garbage collection.
    Usual rows_collected "rows collected",
    /// Entries that contain only the time.
    Usual times_proposed "entries with only the time",
    /// Digests of replicas compared.
    Usual digests_compared "digests compared",
    /// Histories of keys that were too complex to check for linearizability.
    Usual undecided_histories "undecided histories",
    /// Pulls resumed by a restart.
    Rare pulls_resumed "pulls resumed at boot",
    /// Restarts that found a snapshot completely pulled, but not yet installed.
    Rare durable_resumed "whole pulls found at boot",
    /// Interrupted installs that the next boot completed.
    Rare installs_redone "installs redone at boot",
    /// Pulls that continued with a source that had crashed in the meantime.
    Rare sources_back "sources back from a crash",
    /// Pulls abandoned for another snapshot.
    Rare pulls_switched "pulls switched",
    /// Pulls that requested another snapshot from their leader.
    Rare new_offers_wanted "new offers wanted",
    /// Snapshots that became obsolete before they were installed, because the log had caught up.
    Rare pulls_overtaken "pulls overtaken by the log",
    /// Snapshots sent with their MsgSnapshot.
    Rare snapshots_embedded "snapshots embedded",
    /// States that were built from key ranges.
    Rare range_snapshots "snapshots by key ranges",
    /// States from key ranges with rows from more than one member.
    Rare ranges_from_several "ranges from several members",
    /// States from key ranges that were completed after a stall or a restart.
    Rare ranges_resumed "pulls of ranges resumed",
    /// States from key ranges that replaced a slow pull of files.
    Rare files_replaced "slow files replaced by ranges",
    Rare ranges_given_up "ranges given up for files",
    /// Pulls that failed.
    Rare pulls_failed "pulls failed",
    /// Parts copied from elsewhere on the receiver's disk.
    Rare parts_reused "parts reused",
    /// Incomplete parts reused from another staged snapshot.
    Rare parts_adopted "partial parts reused",
    Rare parts_patched "parts patched from similar files",
    /// Stored snapshots quarantined during a pull.
    Rare lost_while_served "snapshots lost while served",
    /// Stored snapshots that their source found to be corrupt.
    Rare quarantined "snapshots quarantined",
    /// Parts that a source verified because a receiver reported wrong bytes.
    Rare parts_suspected "parts suspected",
    /// Chunk frames corrupted in transit.
    Rare frames_corrupt "frames corrupt",
    /// Failed reads of stored snapshots.
    Rare serving_errors "reads failed while serving",
    /// Bits flipped in staged files.
    Rare staged_flips "bits flipped in staging",
    /// Bits flipped in stored snapshots.
    Rare stored_flips "bits flipped in the store",
    /// Staged parts found to have a wrong digest.
    Rare staged_corruption_found "corrupt staged parts found",
    /// Disk errors during operations on staged snapshots.
    Rare staged_errors "disk errors in staging",
    /// Operations that found the disk full.
    Rare disk_full "full disks",
    /// Writes of clients refused because the disk of a voter was full.
    Rare refused_by_full_disks "refused by full disks",
    /// Snapshots that were opened only after a retry.
    Rare prepare_retries "opened after a retry",
    /// Durable snapshots found to be unusable.
    Rare prepares_rejected "durable snapshots rejected",
    /// Processes halted in the middle of a step by a disk error.
    Rare halts "halts by disk errors",
    /// Processes halted by an unreadable log.
    Rare log_read_halts "halts by reads of the log",
    /// Machines lost permanently with all their data.
    Rare machines_lost "machines lost",
    /// Machines that were rolled back to a snapshot of their disk.
    Rare disks_restored "disks rolled back",
    Rare logs_refilled "lost logs refilled",
    /// Lost machines that were removed from the membership and replaced.
    Rare machines_replaced "lost machines removed",
    /// Restarts of the only voter after a crash.
    Rare lone_voter_boots "restarts of a lone voter",
    /// Nodes that applied their own removal.
    Rare own_removals "own removal applied",
    /// Nodes informed by others that they were removed.
    Rare nodes_retired "removed nodes that stopped",
    /// Leaders that were shut down gracefully, with and without finding a successor in time.
    Rare handovers "handovers",
    Rare handovers_failed "handovers failed",
    /// Joining machines that retried, and got the id that they already had.
    Rare enrollments_repeated "enrollments repeated",
    /// Certificates of the API that a running node has replaced.
    Rare certificates_renewed "certificates renewed",
    /// Changes of the membership refused because their client had been dropped.
    Rare changes_denied "changes by dropped clients",
    /// Attempts to connect to a node at an address that it has left.
    Rare redials "dialled an old address",
    /// Liveness phases in which a quorum has finished all its work.
    Usual live_quorums "live quorums",
    /// Retries of the large writes of those phases.
    Rare large_retries "retries of large writes",
    /// Calls in which a node has forwarded several commands.
    Rare forwarded_groups "forwarded groups",
    /// Writes to a multiplexed stream with the requests of several clients.
    Rare multiplexed_groups "multiplexed groups",
    Rare streams_broken "broken streams",
    /// Messages dropped by a full link.
    Rare congestion_drops "dropped by full links",
    /// Nodes that were rolled back to the old release.
    Rare downgrades "downgrades",
    /// Feature levels raised; requests for that, and machines of the old release, that were
    /// refused.
    Rare upgrades_finalized "upgrades finalized",
    Rare finalizations_refused "finalizations refused",
    Rare old_joiners_refused "old joiners refused",
    /// Clusters that reached seven members.
    Rare clusters_of_seven "clusters of seven",
}

impl Figures {
    /// Every count with its name, in the order of the report.
    pub fn list(&self) -> Vec<(&'static str, u64)> {
        self.all().into_iter().map(|(_, name, count)| (name, count)).collect()
    }

    /// The count of every rare event.
    pub fn rare(&self) -> Vec<(&'static str, u64)> {
        let rare = self.all().into_iter().filter(|(kind, ..)| *kind == Kind::Rare);
        rare.map(|(_, name, count)| (name, count)).collect()
    }
}
