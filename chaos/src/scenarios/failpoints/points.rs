//! Which failpoint is triggered in which scenario. `POINT:NTH` triggers when it is passed for the
//! NTH time.

/// What the cluster does when a process crashes. Each scenario ends with a check of all data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CrashScenario {
    /// `init` crashes. It is run again, and the node starts.
    Init,
    /// `init --join` crashes. It is run again, the node starts, and is removed.
    Join,
    /// The leader crashes while a client writes.
    Lead,
    /// A node crashes while it flushes its state and compacts its log.
    Compact,
    /// A node crashes while it builds a snapshot.
    Build,
    /// A node crashes while it quarantines a corrupt snapshot.
    Quarantine,
    /// A node crashes during its start, while it repairs a torn write at the end of its log.
    TornLog,
    /// A follower that needs a snapshot crashes while it pulls or installs it.
    Pull,
    /// Like `Pull`, but the follower pulls key ranges.
    PullRanges,
    /// A follower crashes after it has written its install plan, and again while it executes the
    /// plan.
    Redo,
    /// A completely pulled snapshot gets corrupted, and its node crashes before it pulls the
    /// corrupt part again.
    Reopen,
    /// A node crashes while it copies a part from its own snapshots.
    Reuse,
    /// A node crashes while it copies from a part that another pull has begun.
    Adopt,
    /// A node whose disk was restored from an old copy crashes while it records the lost entries.
    Rollback,
    /// The node that receives a file crashes.
    Upload,
    /// A node crashes while it fetches the packs that it has missed.
    FetchPack,
    /// A node crashes while it deletes unreferenced packs.
    DeletePack,
    /// The leader crashes while it writes or prunes a backup.
    Backup,
    /// `init --from` crashes, and is run again.
    Restore,
    /// `cluster recover` crashes, and is run again.
    Recover,
    /// A node whose state cannot be opened crashes during its repair.
    Repair,
    /// Instead of crashing, the leader applies an entry wrongly.
    WrongEntry,
}

impl CrashScenario {
    /// Whether background jobs run while the process is at its failpoint. Only then can a delay
    /// there reveal a race.
    pub fn has_background_jobs(self) -> bool {
        use CrashScenario::*;
        // These reach their failpoints in a command, while the node starts, or while it halts.
        !matches!(self, Init | Join | Restore | Recover | Redo | TornLog | Rollback)
    }
}

/// The failpoints of each scenario. Scenarios that need no cluster come first. Scenarios that leave
/// the most files behind come last.
pub const CRASH_SCENARIOS: &[(CrashScenario, &[&str])] = &[
    (
        CrashScenario::Init,
        &[
            "data.directory.made",
            "settings.staged",
            "settings.written",
            "state.batch.begun",
            "state.batch.written",
            "state.flush.begun",
            "state.flush.done",
            "genesis.flushed",
            "level.staged",
            "current.staged",
            "current.flipped",
            "log.creation.begun",
            "log.creation.written",
            "log.creation.named",
            "profile.staged",
            "identity.directory.made",
            "identity.file.written:1",
            "identity.file.written:2",
            "identity.staged",
            "identity.named",
            "profile.named",
        ],
    ),
    (
        CrashScenario::Join,
        &[
            "data.directory.made",
            "log.creation.begun",
            "log.creation.written",
            "log.creation.named",
            "settings.staged",
            "settings.written",
            "join.key.staged",
            "join.admitted",
            "join.seeds.staged",
            "join.seeds.saved",
            "identity.directory.made",
            "identity.file.written:2",
            "identity.staged",
            "identity.named",
        ],
    ),
    (
        CrashScenario::Pull,
        &[
            // At these points, the node has no pull record yet and does not continue by itself. It
            // waits until the leader offers a snapshot again, after the lease of the first offer.
            "staging.opened",
            "staging.manifest.staged",
            "staging.manifest.written",
            "staging.write.done:1",
            // From here on, the node has a pull record and continues by itself.
            "staging.write.begun:8",
            "staging.sync.begun:2",
            "staging.sync.done:2",
            "staging.record.staged:2",
            "staging.record.written",
            "staging.part.verified",
            "staging.finish.begun",
            "staging.published",
            // The parts are linked twice: into the store, and from there into a generation.
            "prepare.part.linked:1",
            "prepare.part.linked:3",
            "prepare.linked",
            "snapshot.published",
            "prepare.begun",
            "prepare.directory.made",
            "prepare.linked:2",
            "prepare.opened",
            "install.begun",
            "install.plan.staged",
            "install.plan.written",
            "log.reset.begun",
            "log.reset.done",
            "current.staged",
            "current.flipped",
            "install.plan.doomed",
            "install.plan.removed",
            "install.old.doomed",
            "install.old.removed",
            "staging.removal.begun",
            "staging.removal.done",
            "staging.status.staged",
            "staging.status.written",
        ],
    ),
    (
        CrashScenario::PullRanges,
        &[
            "snapshot.checkpoint.made",
            "ranges.state.opened",
            "ranges.rows.written:1",
            "ranges.rows.written:2",
            "ranges.rows.flushed",
            "staging.status.staged",
            "ranges.state.staged",
            "snapshot.checkpoint.made:2",
            "snapshot.published",
            "prepare.opened",
            "install.plan.written",
            "current.flipped",
            "ranges.state.doomed",
        ],
    ),
    (
        CrashScenario::Redo,
        &[
            "install.redo.begun",
            "log.reset.begun",
            "log.reset.done",
            "current.staged",
            "current.flipped",
            "install.plan.doomed",
            "install.plan.removed",
            "install.redo.done",
            "install.old.doomed",
            "install.old.removed",
        ],
    ),
    (CrashScenario::Reuse, &["staging.candidate.checked", "staging.candidate.taken"]),
    (CrashScenario::Reopen, &["staging.reopened"]),
    (CrashScenario::Adopt, &["staging.blocks.copied"]),
    (
        CrashScenario::Build,
        &[
            "snapshot.checkpoint.begun",
            "snapshot.checkpoint.made",
            "snapshot.checkpoint.done",
            "snapshot.described",
            "snapshot.frame.made",
            "snapshot.parts.moved",
            "snapshot.parts.synced",
            "snapshot.manifest.staged",
            "snapshot.manifest.written",
            "snapshot.published",
            "snapshot.digests.staged",
            "snapshot.digests.saved",
            "snapshot.removal.renamed",
            "snapshot.removal.done",
        ],
    ),
    (CrashScenario::Quarantine, &["snapshot.aside.begun", "snapshot.aside.moved"]),
    (
        CrashScenario::Compact,
        &["state.flush.begun", "state.flush.done", "log.compaction.begun", "log.compaction.done"],
    ),
    (
        CrashScenario::Lead,
        &[
            "log.append.begun:30",
            "log.batch.synced:30",
            "log.append.done:30",
            "state.batch.begun:30",
            "state.batch.written:30",
        ],
    ),
    (CrashScenario::Upload, &["pack.staged:2", "pack.replicated:2", "pack.added:2"]),
    (CrashScenario::FetchPack, &["pack.staged:2", "pack.fetched"]),
    (CrashScenario::DeletePack, &["pack.doomed:2"]),
    (
        CrashScenario::Backup,
        &["backup.object.stored:3", "backup.manifest.stored", "backup.object.doomed:2"],
    ),
    (
        CrashScenario::Restore,
        &["restore.part.written:2", "restore.replayed", "restore.pack.written"],
    ),
    (
        CrashScenario::Recover,
        &[
            "recovery.checkpointed",
            "recovery.replayed",
            "genesis.flushed",
            "identity.staged",
            "identity.named",
            "recovery.file.moved",
            "recovery.file.moved:3",
            "recovery.file.moved:8",
            "recovery.file.moved:11",
            "recovery.file.moved:13",
        ],
    ),
    (
        CrashScenario::Repair,
        &[
            "repair.corrupt.staged",
            "repair.range.written:2",
            "repair.state.staged",
            "snapshot.checkpoint.made",
            "prepare.opened",
            "repair.state.replayed",
            "current.staged",
            "current.flipped",
            "install.old.doomed",
        ],
    ),
    (CrashScenario::WrongEntry, &["repair.record.applied:1600"]),
    // Instead of crashing, the node loses all its connections.
    (
        CrashScenario::Upload,
        &["pack.staged:2=sleep=500", "pack.replicated:2=sleep=500", "pack.added:2=sleep=500"],
    ),
    (CrashScenario::FetchPack, &["pack.staged:2=sleep=500", "pack.fetched:1=sleep=500"]),
    (CrashScenario::DeletePack, &["pack.doomed:2=sleep=500"]),
    (
        CrashScenario::Backup,
        &[
            "backup.object.stored:3=sleep=500",
            "backup.manifest.stored:1=sleep=500",
            "backup.object.doomed:2=sleep=500",
        ],
    ),
    (CrashScenario::TornLog, &["log.tail.staged", "log.tail.kept", "log.tail.cut"]),
    (CrashScenario::Rollback, &["lost.staged", "lost.noted"]),
];
