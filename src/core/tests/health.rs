//! Raises and clears every health condition, with the delays of production.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ratoon_core::conditions::{Conditions, Observation};
use ratoon_mirrors::{Call, Direct, Wire};
use ratoon_model::proto::v1::peer_channel::{Kind, State};
use ratoon_model::proto::v1::{self, BackupAction, NodeRole, NodeStatus, ReplicationState};
use ratoon_model::types::ConditionCode::{self, *};
use ratoon_testkit::memory::Outage;
use ratoon_testkit::volumes::{HOUR_MS, request};
use ratoon_testkit::*;

const GIB: u64 = 1 << 30;
const SCOPE: &str = "default/c";

/// Changes what a node has measured.
type Measure = fn(&mut NodeStatus);
type Act = fn(&mut Scene);

/// Each code, with a change to the status of a healthy leader that raises it.
const MEASURED: &[(ConditionCode, Measure)] = &[
    (NodeUnreachable, |status| status.silent_members = vec![3]),
    (QuorumAtRisk, |status| status.silent_members = vec![3]),
    (NoLeader, |status| status.leader = 0),
    (TooFewVoters, |status| status.voters.truncate(2)),
    (ChannelBlocked, |status| status.channels[0].set_state(State::Blocked)),
    (ChannelLossy, |status| status.channels[0].loss = 0.1),
    (DiskFull, |status| status.spare_disk_bytes = 0),
    (DiskFilling, |status| status.spare_disk_bytes = GIB),
    (DiskSlow, |status| status.sync_ms = Some(200)),
    (RequestPanicked, |status| status.request_panics = 1),
    (MemoryHigh, |status| status.resident_bytes = 2 * GIB),
    (CommitsStalled, |status| status.commit_index = 9),
    (CommitsSlow, |status| status.commit_ms = Some(300)),
    (ClientOverloading, |status| status.clients[0].overloaded = 1),
    (DataOld, |status| status.data_age_ms = Some(11_000)),
    (TransferStalled, |status| status.data_age_ms = None),
    (ClockWrong, |status| status.clock_ahead_ms = -11_000),
    (ClockUnconfirmed, |status| status.clock_unconfirmed_ms = 12 * HOUR_MS),
    (ClockJumped, |status| status.clock_unconfirmed_ms = 200 * HOUR_MS),
    (CertificateExpiring, |status| status.certificates[0].expires_unix_ms -= 999 * HOUR_MS),
    (CertificateExpired, |status| status.certificates[0].expires_unix_ms = 1),
    (ReplicasDisputed, |status| integrity(status).alarm = "two digests".into()),
    (LogCorrupt, |status| integrity(status).log_corruption = "a checksum".into()),
    (StateCorrupt, |status| integrity(status).corruption = "a checksum".into()),
    (RepairFailing, |status| {
        integrity(status).corruption = "a checksum".into();
        integrity(status).repair_failure = "no source".into();
    }),
    (LogTailDropped, |status| {
        status.has_torn_tail = true;
        status.voters = vec![1];
    }),
    (LogRefilled, |status| status.refill_reason = "an old disk".into()),
    (NodeCopied, |status| status.refused_copies = [(2, "copy:7400".into())].into()),
    (UpgradeUnfinalized, |status| status.feature_level -= 1),
    (JobFailing, |status| status.jobs[0].set_state(v1::job::State::Failing)),
];

/// Each has a cause and a cure.
const CAUSED: &[(ConditionCode, Act, Act)] = &[
    (QuotaReached, |scene| set_quota(&scene.source, 1), |scene| set_quota(&scene.source, GIB)),
    (WatchLost, Scene::outgrow_slot, |scene| {
        scene.source.run(Command::drop_slot(name("default"), name("reader"))).unwrap();
    }),
    (ScrubOverdue, |scene| scene.source.machine.suspend(27 * HOUR_MS), Scene::scrub),
    (StoreUnreachable, Scene::lose_store, Scene::end_outages),
    (PacksCorrupt, Scene::lose_packs, |scene| scene.source.edit("f-")),
    (PacksMissing, Scene::write_past_third_node, |scene| scene.limit_third_node(None)),
    (BackupFailing, Scene::lose_destination, Scene::end_outages),
    (BackupLate, Scene::hang_first_backup, |scene| {
        scene.end_outages();
        // A call that hangs in memory never ends.
        scene.source.restart_jobs();
    }),
    (RestorePointsLost, Scene::lose_backup_objects, Scene::prune),
    (MirrorEmpty, |scene| scene.cut().replicate(SCOPE, true), Scene::connect),
    (MirrorDisconnected, |scene| _ = scene.follow().cut(), Scene::connect),
    (MirrorBehind, |scene| _ = scene.follow().cut(), Scene::connect),
    (MirrorLagging, Scene::pause_mirror, |scene| scene.change(ReplicationAction::Resume)),
    (MirrorFailing, Scene::exceed_quota_of_mirror, |scene| set_quota(&scene.mirror, GIB)),
    (MirrorDiverged, Scene::replace_source, |scene| scene.change(ReplicationAction::Drop)),
    (
        CopyFailed,
        |scene| scene.replicate("default/none", false),
        |scene| scene.change(ReplicationAction::Drop),
    ),
    (
        SourceUnfenced,
        |scene| scene.follow().cut().change(ReplicationAction::ForcePromote),
        Scene::connect,
    ),
    (SourceFenced, |scene| scene.follow().change(ReplicationAction::Promote), Scene::fail_back),
];

/// These need takeovers and copies of disks, so the tests of `ratoon-recovery` raise them.
const OF_RECOVERY: [ConditionCode; 3] = [RivalTakeOver, ClusterIsCopy, CopyDetected];

#[test]
fn every_code_has_a_case() {
    let measured = MEASURED.iter().map(|case| case.0);
    let codes = measured.chain(CAUSED.iter().map(|case| case.0)).chain(OF_RECOVERY);
    assert_eq!(Vec::from_iter(BTreeSet::from_iter(codes)), ConditionCode::ALL);
}

#[test]
fn a_measurement_is_reported_after_the_grace_period_of_its_code_and_then_cleared() {
    let mut scene = Scene::new();
    for (code, measure) in MEASURED {
        scene.until(|codes| codes.is_empty());
        scene.measure = *measure;
        assert_eq!(scene.until(|codes| codes.contains(code)), code.grace(), "{code:?}");
        scene.measure = |_| {};
        assert!(scene.until(|codes| !codes.contains(code)) <= Duration::from_secs(12), "{code:?}");
    }
}

#[test]
fn the_delay_of_every_measurement_can_be_shortened() {
    let mut scene = Scene { delay_max: Duration::from_secs(2), ..Scene::new() };
    for (code, measure) in MEASURED {
        scene.measure = *measure;
        assert!(scene.until(|codes| codes.contains(code)) <= scene.delay_max, "{code:?}");
        scene.measure = |_| {};
        assert!(scene.until(|codes| codes.is_empty()) <= scene.delay_max, "{code:?}");
    }
}

#[test]
fn a_fault_is_reported_until_it_is_cured() {
    let passes = |(code, cause, cure): &(ConditionCode, Act, Act)| {
        let mut scene = Scene::new();
        scene.source.restart_jobs();
        scene.mirror.restart_jobs();
        assert_eq!(scene.codes(), BTreeSet::new());

        cause(&mut scene);
        scene.until(|codes| codes.contains(code));
        scene.source.machine.pass(1_000);
        assert!(scene.codes().contains(code), "it has ended by itself");

        cure(&mut scene);
        scene.until(|codes| !codes.contains(code));
    };
    let failed = CAUSED.iter().filter(|case| std::panic::catch_unwind(|| passes(case)).is_err());
    assert_eq!(Vec::from_iter(failed.map(|case| case.0)), []);
}

/// Two clusters that know each other as the remotes `source` and `mirror`.
struct Scene {
    source: Cluster,
    mirror: Cluster,
    /// Applies to the first node of `source`.
    measure: Measure,
    delay_max: Duration,
    conditions: [Conditions; 2],
}

impl Scene {
    fn new() -> Scene {
        let source = Cluster::of(3);
        source.edit("a=1");
        let mirror = source.neighbour();
        mirror.connect("source", &source);
        source.connect("mirror", &mirror);
        let conditions = Default::default();
        Scene { source, mirror, measure: |_| {}, delay_max: Duration::MAX, conditions }
    }

    /// Evaluates the rules of both clusters.
    fn codes(&self) -> BTreeSet<ConditionCode> {
        let mut codes = BTreeSet::new();
        let clusters: [(_, Measure); 2] = [(&self.source, self.measure), (&self.mirror, |_| {})];
        for ((cluster, measure), conditions) in clusters.into_iter().zip(&self.conditions) {
            let host = cluster.host();
            let mut status = healthy_leader(host.local_time().unix.as_millis());
            measure(&mut status);
            let observation = Observation {
                status: &status,
                state: Some(&*cluster.view()),
                notes: &host.jobs().notes,
                markers: &host.jobs().markers,
                contacts: &host.contacts(),
                local_time: host.local_time(),
                now: host.now(),
                scrub_every: Duration::from_hours(1),
                delay_max: self.delay_max,
            };
            let rules = Vec::from_iter(host.services().iter().filter_map(|it| it.health_rules()));
            for condition in conditions.update(&observation, &rules, host.logger()) {
                assert!(!condition.message.is_empty() && !condition.advice.is_empty());
                codes.extend(ConditionCode::parse(&condition.code));
            }
        }
        codes
    }

    #[track_caller]
    fn until(&self, holds: impl Fn(BTreeSet<ConditionCode>) -> bool) -> Duration {
        Duration::from_millis(self.source.until(|| holds(self.codes())))
    }

    fn outgrow_slot(&mut self) {
        let slot = SetSlot::new(SCOPE.parse().unwrap(), name("reader"), 0);
        self.source.run(Command::set_slot(SetSlot { bytes_max: 1, ..slot })).unwrap();
        self.source.edit("a=2 b=2");
    }

    fn scrub(&mut self) {
        let request = v1::ScrubRequest { now: true, ..Default::default() };
        for cluster in [&self.source, &self.mirror] {
            cluster.run(Command::from(ScrubCommand::Start(request.clone()))).unwrap();
        }
    }

    // Files and backups

    fn set_outage(&self, outage: Option<Outage>) {
        let machine = &self.source.machine;
        for url in machine.opened_stores() {
            *machine.store(&url).outage.lock() = outage;
        }
    }

    fn end_outages(&mut self) {
        self.set_outage(None);
    }

    fn lose_store(&mut self) {
        self.source.run(Command::set_file_store("default", "s3://packs")).unwrap();
        self.source.write_file("f", &noise(1, 600));
        self.set_outage(Some(Outage::Down));
    }

    fn lose_packs(&mut self) {
        self.source.write_file("f", &noise(1, 600));
        self.source.nodes.iter().for_each(|node| node.packs.content().clear());
    }

    fn limit_third_node(&self, pack_bytes: Option<usize>) {
        *self.source.nodes[2].packs.capacity.lock() = pack_bytes;
    }

    fn write_past_third_node(&mut self) {
        self.limit_third_node(Some(0));
        self.source.write_file("f", &noise(1, 600));
        self.measure = |status| status.id = 3;
    }

    fn lose_destination(&mut self) {
        self.source.schedule(1_000, HOUR_MS);
        self.set_outage(Some(Outage::Down));
    }

    fn hang_first_backup(&mut self) {
        *self.source.volume().outage.lock() = Some(Outage::Hung);
        self.source.run(Command::from(BackupCommand::Set(request(BackupAction::Create)))).unwrap();
    }

    fn lose_backup_objects(&mut self) {
        self.source.schedule(1_000, HOUR_MS);
        self.source.volume().content().retain(|name, _| !name.starts_with("data/"));
        self.source.back_up().unwrap();
    }

    fn prune(&mut self) {
        let prune = v1::SetBackupRequest { keep_ms: Some(0), ..request(BackupAction::Prune) };
        self.source.serve(prune).unwrap();
    }

    // Mirrors

    fn replicate(&mut self, source: &str, is_mirror: bool) {
        let request = v1::StartReplicationRequest { mirror: is_mirror, ..fetch("source", source) };
        self.mirror.run(request).unwrap();
    }

    /// Returns when the mirror has reported to its source.
    fn follow(&mut self) -> &mut Scene {
        self.replicate(SCOPE, true);
        self.mirror.machine.pass(60_000);
        let (view, host) = (self.mirror.view(), self.mirror.host());
        let all = ratoon_mirrors::list_replications(&*view, host.now(), &host.contacts()).unwrap();
        assert_eq!(all[0].1.state(), ReplicationState::Following);
        self
    }

    fn change(&mut self, action: ReplicationAction) {
        self.mirror.run(Command::change_replication(&SCOPE.parse().unwrap(), action)).unwrap();
    }

    fn cut(&mut self) -> &mut Scene {
        self.use_wire(Arc::new(Cut));
        self
    }

    fn connect(&mut self) {
        self.use_wire(Arc::new(self.source.host()));
    }

    fn use_wire(&mut self, wire: Arc<dyn Wire>) {
        let profile = ratoon_mirrors::remote(&*self.mirror.view(), "source").unwrap();
        let remote = Direct::new(self.mirror.host(), wire, profile);
        self.mirror.machine.add_remote("source", Arc::new(remote));
        self.mirror.restart_jobs();
    }

    fn pause_mirror(&mut self) {
        self.follow().change(ReplicationAction::Pause);
        self.source.edit("b=2");
    }

    fn exceed_quota_of_mirror(&mut self) {
        set_quota(&self.follow().mirror, 1);
        self.source.write_file("f", &noise(1, 3_000));
    }

    fn replace_source(&mut self) {
        self.follow().source.run(rename("c", "old")).unwrap();
        self.source.run(Command::create_collection(collection("c"))).unwrap();
    }

    fn fail_back(&mut self) {
        let request = v1::StartReplicationRequest { mirror: true, ..fetch("mirror", SCOPE) };
        self.source.run(request).unwrap();
    }
}

struct Cut;

impl Wire for Cut {
    fn deliver(&self, _: Call) {}
}

fn healthy_leader(unix_ms: u64) -> NodeStatus {
    let mut channel = v1::PeerChannel { peer: 2, ..Default::default() };
    channel.set_kind(Kind::Raft);
    channel.set_state(State::Up);
    let expires_unix_ms = unix_ms + 1_000 * HOUR_MS;
    NodeStatus {
        id: 1,
        leader: 1,
        role: NodeRole::Leader.into(),
        voters: vec![1, 2, 3],
        channels: vec![channel],
        last_index: 10,
        commit_index: 10,
        data_age_ms: Some(0),
        spare_disk_bytes: 9 * GIB,
        free_bytes: 10 * GIB,
        memory_bytes_max: GIB,
        feature_level: Release::THIS.levels.highest,
        supported_levels: Some(Release::THIS.levels),
        certificates: vec![v1::CertificateFile { expires_unix_ms, ..Default::default() }],
        clients: vec![v1::ClientLoad::default()],
        jobs: vec![v1::Job::default()],
        ..Default::default()
    }
}

fn integrity(status: &mut NodeStatus) -> &mut v1::Integrity {
    status.integrity.get_or_insert_default()
}

fn set_quota(cluster: &Cluster, bytes_max: u64) {
    cluster.run(Command::set_quota("default", bytes_max)).unwrap();
}

fn fetch(remote: &str, source: &str) -> v1::StartReplicationRequest {
    let (scope, source, remote) = (SCOPE.into(), source.into(), remote.into());
    v1::StartReplicationRequest { scope, source, remote, ..Default::default() }
}
