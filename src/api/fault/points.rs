//! The list of failpoints, each with what is on disk when a process dies there.
//!
//! A name is `what.step.phase` or `what.phase`. The phase is `begun` before a step, `doomed` before
//! some removals, and `staged` when a file is complete and synced under a temporary name. After a
//! step, the phase is the past participle of its verb. The names are compiled only into
//! `ratoon-faulty`.

macro_rules! points {
    ($($(#[doc = $doc:literal])+ $point:ident = $name:literal, can_fail: $can_fail:literal;)+) => {
        /// A failpoint.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Point {
            $($(#[doc = $doc])+ $point,)+
        }

        #[cfg(any(test, feature = "faults"))]
        impl Point {
            pub const ALL: &[Point] = &[$(Point::$point,)+];

            /// The name in `RATOON_FAULT`.
            pub fn name(self) -> &'static str {
                match self {
                    $(Point::$point => $name,)+
                }
            }

            /// Whether the step can be made to fail with an error.
            pub fn can_fail(self) -> bool {
                match self {
                    $(Point::$point => $can_fail,)+
                }
            }

            /// The name in the source code.
            #[cfg(test)]
            pub(super) fn variant(self) -> &'static str {
                match self {
                    $(Point::$point => stringify!($point),)+
                }
            }
        }
    };
}

points! {
    /// The directory of a new Raft log is about to be created under a temporary name.
    LogCreationBegun = "log.creation.begun", can_fail: true;
    /// The database of the new log is written and closed, under its temporary name.
    LogCreationWritten = "log.creation.written", can_fail: false;
    /// The new log has its final name and was never opened.
    LogCreationNamed = "log.creation.named", can_fail: false;
    /// Entries and hard state are about to be written and synced.
    LogAppendBegun = "log.append.begun", can_fail: true;
    /// A log batch is synced, and its number is not recorded yet.
    LogBatchSynced = "log.batch.synced", can_fail: true;
    /// Entries and hard state are durable, and not reported yet.
    LogAppendDone = "log.append.done", can_fail: false;
    /// The beginning of the log is about to be deleted.
    LogCompactionBegun = "log.compaction.begun", can_fail: true;
    /// The beginning of the log is deleted, and this is not reported yet.
    LogCompactionDone = "log.compaction.done", can_fail: false;
    /// The log is about to be reset to a snapshot.
    LogResetBegun = "log.reset.begun", can_fail: true;
    /// The log begins after the snapshot.
    LogResetDone = "log.reset.done", can_fail: false;
    /// A torn tail of the log is copied under a temporary name.
    LogTailStaged = "log.tail.staged", can_fail: true;
    /// A torn tail is saved to its file and not truncated yet.
    LogTailKept = "log.tail.kept", can_fail: true;
    /// A torn tail is truncated.
    LogTailCut = "log.tail.cut", can_fail: false;

    /// Applied entries are about to be written to the state.
    StateBatchBegun = "state.batch.begun", can_fail: true;
    /// Applied entries are in the state, not flushed, and no client has a response.
    StateBatchWritten = "state.batch.written", can_fail: false;
    /// The state is about to be flushed.
    StateFlushBegun = "state.flush.begun", can_fail: true;
    /// The state is flushed, and this is not reported yet.
    StateFlushDone = "state.flush.done", can_fail: false;
    /// The feature level of the data directory is written under a temporary name.
    LevelStaged = "level.staged", can_fail: true;
    /// The name of the live generation is written under a temporary name.
    CurrentStaged = "current.staged", can_fail: true;
    /// The name of the live generation is replaced.
    CurrentFlipped = "current.flipped", can_fail: false;

    /// A checkpoint of the state is about to be created.
    SnapshotCheckpointBegun = "snapshot.checkpoint.begun", can_fail: true;
    /// The checkpoint's hard links exist, and its small files are not synced.
    SnapshotCheckpointMade = "snapshot.checkpoint.made", can_fail: true;
    /// The checkpoint is durable, and has no manifest yet.
    SnapshotCheckpointDone = "snapshot.checkpoint.done", can_fail: false;
    /// The manifest of the checkpoint exists in memory only.
    SnapshotDescribed = "snapshot.described", can_fail: false;
    /// The directory of the new snapshot exists under a temporary name, empty.
    SnapshotFrameMade = "snapshot.frame.made", can_fail: true;
    /// The checkpoint was moved into the directory of the new snapshot.
    SnapshotPartsMoved = "snapshot.parts.moved", can_fail: true;
    /// The parts are synced, and there is no manifest.
    SnapshotPartsSynced = "snapshot.parts.synced", can_fail: true;
    /// The manifest is written under a temporary name.
    SnapshotManifestStaged = "snapshot.manifest.staged", can_fail: true;
    /// The manifest is written; the snapshot has its temporary name.
    SnapshotManifestWritten = "snapshot.manifest.written", can_fail: true;
    /// The snapshot has its final name, and its directory is not synced.
    SnapshotPublished = "snapshot.published", can_fail: true;
    /// The digests of the snapshot's files are written under a temporary name.
    SnapshotDigestsStaged = "snapshot.digests.staged", can_fail: true;
    /// The digests of the snapshot's files are saved.
    SnapshotDigestsSaved = "snapshot.digests.saved", can_fail: false;
    /// An old snapshot is renamed for removal, and its files still exist.
    SnapshotRemovalRenamed = "snapshot.removal.renamed", can_fail: false;
    /// An old snapshot is removed.
    SnapshotRemovalDone = "snapshot.removal.done", can_fail: false;
    /// A corrupt snapshot is about to be moved aside.
    SnapshotAsideBegun = "snapshot.aside.begun", can_fail: true;
    /// A corrupt snapshot is moved aside.
    SnapshotAsideMoved = "snapshot.aside.moved", can_fail: true;

    /// The directory of a staged snapshot exists, without a manifest.
    StagingOpened = "staging.opened", can_fail: true;
    /// Complete parts that could not be used are partial again.
    StagingReopened = "staging.reopened", can_fail: true;
    /// The manifest of a staged snapshot is written under a temporary name.
    StagingManifestStaged = "staging.manifest.staged", can_fail: true;
    /// The manifest of a staged snapshot is written.
    StagingManifestWritten = "staging.manifest.written", can_fail: false;
    /// A part found elsewhere on this node is hard-linked or copied to a temporary name and verified.
    StagingCandidateChecked = "staging.candidate.checked", can_fail: true;
    /// A part found elsewhere on this node has its final name.
    StagingCandidateTaken = "staging.candidate.taken", can_fail: false;
    /// Blocks of a part were copied from a similar local file.
    StagingBlocksCopied = "staging.blocks.copied", can_fail: false;
    /// Bytes of a part are about to be written.
    StagingWriteBegun = "staging.write.begun", can_fail: true;
    /// Bytes of a part are written and not synced.
    StagingWriteDone = "staging.write.done", can_fail: false;
    /// Parts are about to be synced for the record.
    StagingSyncBegun = "staging.sync.begun", can_fail: true;
    /// Parts are synced, and the record does not say so yet.
    StagingSyncDone = "staging.sync.done", can_fail: true;
    /// The record of a pull is written under a temporary name.
    StagingRecordStaged = "staging.record.staged", can_fail: true;
    /// The record of a pull is replaced.
    StagingRecordWritten = "staging.record.written", can_fail: false;
    /// A part was read and verified; nothing on disk says so.
    StagingPartVerified = "staging.part.verified", can_fail: false;
    /// Everything is verified, synced and recorded; the parts still have the names of partial ones.
    StagingFinishBegun = "staging.finish.begun", can_fail: true;
    /// The parts have their final names, and the directory is not synced.
    StagingPublished = "staging.published", can_fail: true;
    /// A staged snapshot is about to be removed.
    StagingRemovalBegun = "staging.removal.begun", can_fail: false;
    /// A staged snapshot is removed.
    StagingRemovalDone = "staging.removal.done", can_fail: false;
    /// The result of a pull is written under a temporary name.
    StagingStatusStaged = "staging.status.staged", can_fail: true;
    /// The result of a pull is written.
    StagingStatusWritten = "staging.status.written", can_fail: false;

    /// The number of the next generation is chosen, and leftovers of that number are removed.
    PrepareBegun = "prepare.begun", can_fail: true;
    /// The directory of the next generation exists, empty.
    PrepareDirectoryMade = "prepare.directory.made", can_fail: false;
    /// A part is hard-linked or copied into the directory of the next generation.
    PreparePartLinked = "prepare.part.linked", can_fail: true;
    /// All parts are hard-linked and synced.
    PrepareLinked = "prepare.linked", can_fail: true;
    /// The generation is open, and RocksDB has written files of its own.
    PrepareOpened = "prepare.opened", can_fail: false;

    /// raft-rs has accepted the snapshot, and nothing on disk says so.
    InstallBegun = "install.begun", can_fail: true;
    /// The plan is written under a temporary name.
    InstallPlanStaged = "install.plan.staged", can_fail: true;
    /// The plan is written: after a crash from here on, the node finishes the install at boot.
    InstallPlanWritten = "install.plan.written", can_fail: false;
    /// The new generation is live, and the plan is about to be removed.
    InstallPlanDoomed = "install.plan.doomed", can_fail: true;
    /// The plan is removed, and this is not reported yet.
    InstallPlanRemoved = "install.plan.removed", can_fail: false;
    /// The node found a plan at boot, and is about to execute it again.
    InstallRedoBegun = "install.redo.begun", can_fail: false;
    /// The plan was executed again; other generations still exist.
    InstallRedoDone = "install.redo.done", can_fail: false;
    /// A generation that is not live is about to be removed.
    InstallOldDoomed = "install.old.doomed", can_fail: true;
    /// A generation that was not live is removed.
    InstallOldRemoved = "install.old.removed", can_fail: false;

    /// A data directory is created and locked.
    DataDirectoryMade = "data.directory.made", can_fail: true;
    /// `ratoon.toml` is written under a temporary name.
    SettingsStaged = "settings.staged", can_fail: true;
    /// `ratoon.toml` is written.
    SettingsWritten = "settings.written", can_fail: false;
    /// The first state of a new cluster is flushed, and not live yet.
    GenesisFlushed = "genesis.flushed", can_fail: false;
    /// The key of a joining node is written, but not renamed yet.
    JoinKeyStaged = "join.key.staged", can_fail: true;
    /// The cluster has admitted this node; nothing on disk says so.
    JoinAdmitted = "join.admitted", can_fail: false;
    /// The addresses of other nodes are written under a temporary name.
    JoinSeedsStaged = "join.seeds.staged", can_fail: true;
    /// The addresses of other nodes are saved.
    JoinSeedsSaved = "join.seeds.saved", can_fail: false;
    /// The directory of an identity exists under a temporary name, empty.
    IdentityDirectoryMade = "identity.directory.made", can_fail: false;
    /// A file of an identity is written.
    IdentityFileWritten = "identity.file.written", can_fail: false;
    /// All files of an identity are synced under the temporary name.
    IdentityStaged = "identity.staged", can_fail: false;
    /// The identity has its final name: the data directory belongs to a node.
    IdentityNamed = "identity.named", can_fail: false;
    /// The profile of a new cluster is written under a temporary name.
    ProfileStaged = "profile.staged", can_fail: true;
    /// The profile of a new cluster has its final name.
    ProfileNamed = "profile.named", can_fail: true;
    /// The note that this node lost acknowledged entries is written under a temporary name.
    LostStaged = "lost.staged", can_fail: true;
    /// The note that this node lost acknowledged entries is saved for all later starts.
    LostNoted = "lost.noted", can_fail: false;
    /// A pack is synced under a temporary name.
    PackStaged = "pack.staged", can_fail: false;
    /// A pack is durable on a quorum, but no entry references it.
    PackReplicated = "pack.replicated", can_fail: false;
    /// An entry has added chunks, but no record references them.
    ChunksAdded = "pack.added", can_fail: false;
    /// The node has fetched packs, but has not reported that.
    PackFetched = "pack.fetched", can_fail: false;
    /// A pack that no state can reference again is about to be deleted.
    PackDoomed = "pack.doomed", can_fail: false;
    /// An object is in the store, but no manifest references it.
    BackupObjectStored = "backup.object.stored", can_fail: false;
    /// A manifest is in the store, but no entry confirms it.
    BackupManifestStored = "backup.manifest.stored", can_fail: false;
    /// An unreferenced object is about to be deleted.
    BackupObjectDoomed = "backup.object.doomed", can_fail: false;
    /// A restore has written one file of its snapshot.
    RestorePartWritten = "restore.part.written", can_fail: false;
    /// A restore has applied one segment of the log.
    RestoreReplayed = "restore.replayed", can_fail: false;
    /// A restore has written one pack.
    RestorePackWritten = "restore.pack.written", can_fail: false;
    /// A recovery has copied the log and the state.
    RecoveryCheckpointed = "recovery.checkpointed", can_fail: false;
    /// A recovery has applied the whole log to its copy.
    RecoveryReplayed = "recovery.replayed", can_fail: false;
    /// A recovery has moved one file of the old node aside, or one of the new node in its place.
    RecoveryFileMoved = "recovery.file.moved", can_fail: false;
    /// An entry writes a record. With an error, it writes a wrong value, as a defect would.
    RecordApplied = "repair.record.applied", can_fail: true;
    /// The note that the state is corrupt is written under a temporary name.
    CorruptStaged = "repair.corrupt.staged", can_fail: true;
    /// A part of the new state is written, and not flushed.
    RepairRangeWritten = "repair.range.written", can_fail: false;
    /// The new state is durable, and the Raft core does not know of it yet.
    RepairStaged = "repair.state.staged", can_fail: false;
    /// The new generation has caught up with the log and is flushed, but the corrupt one is still live.
    RepairReplayed = "repair.state.replayed", can_fail: false;
    /// The state that a pull of key ranges stages is open.
    RangesOpened = "ranges.state.opened", can_fail: false;
    /// Rows of a range are written, and neither compared nor flushed.
    RangesWritten = "ranges.rows.written", can_fail: false;
    /// Ranges are flushed, and the record of the pull does not count them yet.
    RangesFlushed = "ranges.rows.flushed", can_fail: false;
    /// All ranges are durable, and the Raft core does not know that yet.
    RangesDurable = "ranges.state.staged", can_fail: false;
    /// The record says that the pull has ended, and its staged state is about to be deleted.
    RangesDoomed = "ranges.state.doomed", can_fail: false;
}
