//! The settings of a cluster, derived from a seed: every run has its own sizes, times, budgets and
//! rates.
//!
//! Swarm testing: each kind of fault is enabled independently, because one kind can hide bugs
//! that another reveals.

use std::time::Duration;

use ratoon_core::host::{FileOptions, PackSizes, ReplicationOptions};
use ratoon_core::replica::{Method, RangeOptions};
use ratoon_core::store::StepSizes;
use ratoon_history::random::Random;
use ratoon_model::limits::{CHUNK_BYTES_MAX, CHUNK_BYTES_MIN};
use ratoon_snapshot_io::store::PinPolicy;

/// Bytes of ballast, so that one part has several chunks.
pub const BALLAST_BYTES: usize = 5 << 19;

/// The settings of one run. Times are in milliseconds unless named otherwise.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Target number of members early in the run.
    pub members_wanted: u64,
    pub members_max: u64,
    /// Share of joining nodes that remain learners, permille.
    pub learners: u64,
    /// This and the fields up to `promotion_lag_max` are the fields of `raft::Config`.
    pub tick_ms: u64,
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    pub request_timeout_ms: u64,
    pub lease_ms: u64,
    pub pin_age_ms_max: u64,
    pub pin_bytes_max: u64,
    pub log_bytes_soft: u64,
    pub log_bytes_hard: u64,
    pub flush_bytes: u64,
    pub append_window_bytes: u64,
    pub promotion_lag_max: u64,
    /// Snapshots kept in addition to pinned snapshots.
    pub snapshots_kept: usize,
    pub network: NetworkSettings,
    /// Add ballast to snapshots, so that a part has several chunks.
    pub ballast: bool,
    /// Small snapshots are sent with their MsgSnapshot.
    pub embeds_snapshots: bool,
    /// When the leader builds a snapshot, so do all other nodes, and all finish at the same time.
    pub builds_together: bool,
    pub chunk_bytes: u32,
    pub transfer: TransferSettings,
    pub ranges: RangeOptions,
    pub disk: DiskSettings,
    /// Step sizes of garbage collection.
    pub collect: StepSizes,
    pub files: FileOptions,
    pub replications: ReplicationOptions,
    /// Settings of clients.
    pub load: LoadSettings,
    pub faults: FaultSettings,
    /// A machine that restarts has a new address, permille.
    pub moves: u64,
    /// Mean time between two steps of a rolling upgrade; 0: all nodes always run this release.
    pub upgrade_ms: u64,
}

/// Behaviour of network links in the fault phase.
#[derive(Clone, Debug)]
pub struct NetworkSettings {
    /// Bandwidth of a link in one direction, per channel; 0: unlimited.
    pub bytes_per_second: u64,
    /// Minimum delay, microseconds.
    pub delay_us: u64,
    /// The nodes are far apart: `delay_us` remains after all faults have ended.
    pub is_far: bool,
    /// Mean of the additional random delay, microseconds.
    pub jitter_us: u64,
    /// Messages lost, permille.
    pub loss: u64,
    /// Messages delivered twice, permille.
    pub duplicates: u64,
    /// Messages with a hundredfold delay, permille.
    pub stragglers: u64,
    /// Chunk frames corrupted in transit, permille.
    pub corruption: u64,
}

/// See `transfer::receiver::ReceiverOptions` and `transfer::sender::SenderOptions`.
#[derive(Clone, Debug)]
pub struct TransferSettings {
    /// Parallel streams.
    pub streams: usize,
    /// Staged files of finished pulls are removed after this time.
    pub leftovers_ms: u64,
    /// Limit of a node's sending and receiving rate, bytes per second.
    pub bytes_per_second: u64,
    /// A silent source is abandoned after this time.
    pub grace_ms: u64,
    /// Maximum bytes received but not yet written.
    pub unwritten_bytes_max: u64,
    /// Bytes per request.
    pub run_bytes: u64,
    /// Receivers served concurrently.
    pub pulls_max: usize,
    /// Bytes that a source reads ahead.
    pub buffer_bytes_max: u64,
}

/// Mean durations of operations in microseconds, and probabilities of disk errors.
#[derive(Clone, Debug)]
pub struct DiskSettings {
    /// Delay until the core handles a queued input.
    pub wake_us: u64,
    pub sync_us: u64,
    /// One round of the applier.
    pub apply_us: u64,
    pub flush_us: u64,
    /// One read of entries from disk.
    pub read_us: u64,
    pub build_us: u64,
    /// Opening a pulled snapshot as a generation.
    pub prepare_us: u64,
    /// Each step of an install.
    pub install_us: u64,
    /// One operation on staged parts of a snapshot.
    pub stage_us: u64,
    /// A staging operation finds the disk full, permille.
    pub full: u64,
    /// Preparing a snapshot fails, permille.
    pub prepare_failures: u64,
    /// Building a snapshot fails, permille.
    pub build_failures: u64,
    /// A staging operation fails, permille.
    pub staging_errors: u64,
    /// A read of a stored snapshot fails while it is served, permille.
    pub serving_errors: u64,
    /// An operation on log or state fails, which halts the process, permille.
    pub halts: u64,
    /// A sync of the log hangs, permille.
    pub hangs: u64,
    /// After a round of the applier, the state is partly flushed, permille.
    pub early_flushes: u64,
}

#[derive(Clone, Debug)]
pub struct LoadSettings {
    /// Number of clients.
    pub clients: u64,
    /// Number of contended keys.
    pub keys: u64,
    /// Maximum value size.
    pub value_bytes_max: u64,
    /// Mean pause between operations.
    pub think_ms: u64,
    /// Share of clients with a session, permille.
    pub sessions: u64,
    /// All clients share a multiplexed stream.
    pub multiplexes: bool,
    /// Share of reads, permille.
    pub reads: u64,
    /// Mean pause between two random commands; 0: none are sent.
    pub experiments_ms: u64,
    /// Timeout of a client's request.
    pub patience_ms: u64,
    /// History of the collection.
    pub history_ms: u64,
}

/// Mean times between faults of each kind; 0: never.
#[derive(Clone, Debug)]
pub struct FaultSettings {
    /// A node crashes.
    pub crash_ms: u64,
    /// A node is shut down gracefully.
    pub stop_ms: u64,
    /// Several nodes crash at the same time.
    pub mass_crash_ms: u64,
    /// A node is down while the others compact their logs.
    pub absence_ms: u64,
    /// The network splits into two halves.
    pub partition_ms: u64,
    /// The leader is briefly partitioned off.
    pub isolation_ms: u64,
    /// Some links fail in one direction.
    pub one_way_ms: u64,
    /// Some links become very slow.
    pub clog_ms: u64,
    /// A process is suspended for a while.
    pub pause_ms: u64,
    /// All clients pause, so that the log does not grow.
    pub lull_ms: u64,
    /// A clock jumps.
    pub clock_ms: u64,
    /// The receiver or the source of a pull crashes or loses its link.
    pub pull_ms: u64,
    /// The operator requests a compaction or a snapshot, or quarantines a snapshot.
    pub maintenance_ms: u64,
    /// A bit flips in a staged or stored snapshot.
    pub bit_flip_ms: u64,
    /// A node's log becomes unreadable.
    pub log_read_ms: u64,
    /// A machine is lost with all its data.
    pub loss_ms: u64,
    /// A disk is copied, or rolled back to its copy.
    pub old_disk_ms: u64,
    /// A disk has only its reserve left.
    pub full_disk_ms: u64,
    /// Membership changes and leadership transfers.
    pub operator_ms: u64,
    /// The renewal of a pin is followed by a new leader that is slow to apply it, permille.
    pub handovers: u64,
    /// Mean duration of faults.
    pub length_ms: u64,
}

impl Settings {
    /// Retention policy of a node's snapshots.
    pub fn pin_policy(&self) -> PinPolicy {
        let pin_idle_max = Duration::from_millis(self.pin_age_ms_max);
        PinPolicy { keep: self.snapshots_kept, pin_idle_max, ..PinPolicy::default() }
    }

    /// Draws the settings of a run.
    pub fn draw(random: &mut Random) -> Self {
        let r = random;
        let log_bytes_soft = r.magnitude(600, 60_000);
        let members_wanted = r.between(3, 6);
        let pin_bytes_max = r.magnitude(2_000, 1_000_000);
        let ballast = r.chance(50);
        let mut settings = Settings {
            members_wanted,
            members_max: (members_wanted + r.below(3)).min(7),
            learners: *r.pick(&[0, 0, 150, 400]),
            tick_ms: r.between(20, 60),
            election_ticks: r.between(5, 12) as usize,
            heartbeat_ticks: r.between(1, 3) as usize,
            request_timeout_ms: r.magnitude(300, 5_000),
            lease_ms: r.magnitude(1_500, 8_000),
            pin_age_ms_max: r.magnitude(4_000, 30_000),
            // Pins may keep as many bytes of the log as the state has. The core does not count the
            // ballast as state, so this limit includes the ballast.
            pin_bytes_max: if ballast { BALLAST_BYTES as u64 } else { pin_bytes_max },
            log_bytes_soft,
            log_bytes_hard: log_bytes_soft * r.between(1, 8),
            flush_bytes: r.magnitude(300, 20_000),
            append_window_bytes: r.magnitude(200, 16 << 20),
            promotion_lag_max: r.magnitude(5, 1_000),
            snapshots_kept: r.between(1, 3) as usize,
            ballast,
            // Drawn from a copy of the generator, so that runs of existing seeds do not change.
            embeds_snapshots: r.clone().chance(100),
            builds_together: !ballast && r.chance(300),
            // Without ballast every part has one chunk.
            chunk_bytes: *r.pick(&[
                CHUNK_BYTES_MIN,
                CHUNK_BYTES_MIN,
                3 << 19,
                2 << 20,
                CHUNK_BYTES_MAX,
            ]),
            ranges: draw_ranges(&mut r.clone().fork()),
            transfer: TransferSettings::draw(r),
            network: NetworkSettings::draw(r),
            disk: DiskSettings::draw(r),
            files: FileOptions {
                upload_ttl: Duration::from_millis(*r.pick(&[5_000, 20_000])),
                grace: Duration::from_millis(*r.pick(&[100, 2_000])),
                packs: *r.clone().fork().pick(&[
                    PackSizes::default(),
                    PackSizes { page: 4, repacked_bytes: 16_000, ..PackSizes::default() },
                    PackSizes { page: 16, repacked_bytes: 4_000, ..PackSizes::default() },
                ]),
            },
            replications: ReplicationOptions {
                page_bytes: r.magnitude(256, 16_000) as usize,
                answer_bytes: r.magnitude(256, 64_000) as usize,
            },
            collect: StepSizes {
                rows: r.magnitude(9, 300) as usize,
                bytes: r.magnitude(100, 100_000),
                times: 8,
                layers: *r.clone().fork().pick(&[5, 2_000, 2_000]),
            },
            load: LoadSettings::draw(r),
            faults: FaultSettings::draw(r),
            // Drawn from a copy of the generator, so that runs of existing seeds do not change.
            moves: *r.clone().fork().pick(&[0, 0, 0, 200, 1000]),
            upgrade_ms: 0,
        };
        // Drawn from a copy of the generator, so that runs of existing seeds do not change.
        settings.draw_variations(&mut r.clone());
        settings
    }

    /// Variations that only some runs have.
    fn draw_variations(&mut self, random: &mut Random) {
        if random.chance(100) {
            self.separate_nodes();
        }
        if random.chance(40) {
            // A single node, which has no other clock to compare its own with.
            self.members_wanted = 1;
            self.members_max = 1;
        }
        self.load.multiplexes = random.chance(250);
        if random.chance(400) {
            self.upgrade_ms = random.magnitude(200, 3_000);
        }
    }

    /// Puts the nodes so far apart that a follower's read takes longer than the pause between its
    /// attempts.
    fn separate_nodes(&mut self) {
        self.network.is_far = true;
        self.network.delay_us = 2_000 * self.tick_ms;
        self.election_ticks = self.election_ticks.max(12);
        self.request_timeout_ms = self.request_timeout_ms.max(60 * self.tick_ms);
        self.load.patience_ms = self.load.patience_ms.max(2 * self.request_timeout_ms);
    }
}

fn draw_ranges(random: &mut Random) -> RangeOptions {
    RangeOptions {
        method: *random.pick(&[
            Some(Method::Files),
            Some(Method::Files),
            None,
            None,
            Some(Method::Ranges),
        ]),
        snapshot_bytes_min: 0,
        far_round_trip: Duration::from_millis(4),
        range_bytes: random.magnitude(500, 50_000),
        ..RangeOptions::default()
    }
}

impl NetworkSettings {
    fn draw(r: &mut Random) -> Self {
        let rate = r.magnitude(4_000, 2_000_000);
        NetworkSettings {
            bytes_per_second: *r.pick(&[0, 0, rate]),
            delay_us: r.magnitude(50, 3_000),
            is_far: false,
            jitter_us: r.magnitude(10, 8_000),
            loss: *r.pick(&[0, 0, 5, 30, 100]),
            duplicates: *r.pick(&[0, 0, 5, 50]),
            stragglers: *r.pick(&[0, 0, 2, 20]),
            corruption: *r.pick(&[0, 0, 50, 300]),
        }
    }
}

impl TransferSettings {
    fn draw(r: &mut Random) -> Self {
        TransferSettings {
            streams: r.between(1, 4) as usize,
            bytes_per_second: *r.pick(&[0, 0, 20_000, 200_000]),
            leftovers_ms: r.magnitude(1_000, 20_000),
            grace_ms: r.magnitude(1_000, 20_000),
            unwritten_bytes_max: r.magnitude(1_000, 10_000_000),
            run_bytes: r.magnitude(1_000, 10_000_000),
            pulls_max: r.between(1, 4) as usize,
            buffer_bytes_max: r.magnitude(1_000, 10_000_000),
        }
    }
}

impl DiskSettings {
    fn draw(r: &mut Random) -> Self {
        DiskSettings {
            wake_us: r.magnitude(5, 1_000),
            sync_us: r.magnitude(100, 30_000),
            apply_us: r.magnitude(50, 30_000),
            flush_us: r.magnitude(500, 300_000),
            read_us: r.magnitude(50, 100_000),
            build_us: r.magnitude(1_000, 1_000_000),
            prepare_us: r.magnitude(1_000, 500_000),
            install_us: r.magnitude(100, 100_000),
            stage_us: r.magnitude(100, 50_000),
            full: *r.pick(&[0, 0, 20, 100]),
            prepare_failures: *r.pick(&[0, 0, 100]),
            build_failures: *r.pick(&[0, 0, 200]),
            staging_errors: *r.pick(&[0, 0, 5, 30]),
            serving_errors: *r.pick(&[0, 0, 20, 200]),
            halts: *r.pick(&[0, 0, 1, 4]),
            // Drawn from a copy of the generator, so that runs of existing seeds do not change.
            hangs: *r.clone().pick(&[0, 0, 0, 1, 3]),
            early_flushes: *r.pick(&[0, 20, 300]),
        }
    }
}

impl LoadSettings {
    fn draw(r: &mut Random) -> Self {
        LoadSettings {
            clients: r.between(1, 6),
            keys: r.magnitude(1, 40),
            value_bytes_max: r.magnitude(8, 2_000),
            think_ms: r.magnitude(1, 200),
            sessions: *r.pick(&[0, 500, 1000]),
            multiplexes: false,
            reads: *r.pick(&[100, 300, 600]),
            experiments_ms: if r.chance(750) { r.magnitude(20, 1_000) } else { 0 },
            patience_ms: r.magnitude(200, 8_000),
            history_ms: *r.pick(&[0, 0, 100, 4_000]),
        }
    }
}

impl FaultSettings {
    fn draw(r: &mut Random) -> Self {
        // Most snapshots are to be pulled while faults happen.
        let pull_ms = if r.chance(850) { r.magnitude(100, 3_000) } else { 0 };
        // Drawn from a copy of the generator, so that the other settings of a seed do not change.
        let stop_ms = *r.clone().fork().pick(&[0, 0, 0, 4_000, 15_000]);
        let old_disk_ms = *r.clone().fork().fork().pick(&[0, 0, 100, 300]);
        let mut kind = |from: u64, to: u64| if r.chance(550) { r.magnitude(from, to) } else { 0 };
        FaultSettings {
            crash_ms: kind(500, 15_000),
            stop_ms,
            mass_crash_ms: kind(3_000, 30_000),
            absence_ms: kind(2_000, 15_000),
            partition_ms: kind(1_000, 15_000),
            isolation_ms: kind(1_000, 8_000),
            one_way_ms: kind(1_000, 15_000),
            clog_ms: kind(1_000, 15_000),
            pause_ms: kind(1_000, 15_000),
            lull_ms: kind(1_000, 15_000),
            clock_ms: kind(1_000, 15_000),
            pull_ms,
            maintenance_ms: kind(300, 10_000),
            bit_flip_ms: kind(200, 10_000),
            log_read_ms: kind(2_000, 30_000),
            loss_ms: kind(3_000, 30_000),
            old_disk_ms,
            full_disk_ms: kind(1_000, 15_000),
            operator_ms: kind(300, 8_000),
            handovers: *r.pick(&[0, 0, 500]),
            length_ms: r.magnitude(100, 6_000),
        }
    }
}
