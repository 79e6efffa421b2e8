//! Mirrors whose source does not change. Each test runs for every kind of mirror.

use std::sync::atomic::AtomicBool;

use prost::Message;
use ratoon_mirrors::state::messages::idle_mirror::Kind as Idle;
use ratoon_mirrors::state::messages::{IdleMirror, IdleMirrors, IdlePush, PageRequest};
use ratoon_model::proto::internal::v1::TrimTimes;
use ratoon_store::read;

use super::pushed_mirrors::{Site, archive, start_push};
use super::*;

const HEARTBEAT_MS: u64 = 20_000;
/// After this time, a slot has caught up with its mirror.
const SETTLING_MS: u64 = 2 * HEARTBEAT_MS + 5_000;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Kind {
    Pulled,
    Pushed,
    Archive,
}

const KINDS: [Kind; 3] = [Kind::Pulled, Kind::Pushed, Kind::Archive];

/// Counts calls, and loses them and their responses while it is cut.
struct Link {
    node: Arc<dyn Host>,
    calls: AtomicU64,
    is_cut: AtomicBool,
}

#[async_trait]
impl Wire for Link {
    fn deliver(&self, call: Call) {
        self.calls.fetch_add(1, Ordering::Relaxed);
        if !self.is_cut.load(Ordering::Relaxed) {
            self.node.start(Priority::Normal, call(self.node.clone()));
        }
    }

    async fn carry_back(&self) -> bool {
        !self.is_cut.load(Ordering::Relaxed)
    }
}

/// Calls `other` with a long heartbeat.
fn link(own: &Cluster, name: &str, other: &Cluster) -> Arc<Link> {
    let link = Arc::new(Link { node: other.host(), calls: 0.into(), is_cut: false.into() });
    let profile = v1::Remote {
        name: name.into(),
        endpoints: "other:1".into(),
        heartbeat_ms: HEARTBEAT_MS,
        ..Default::default()
    };
    let direct = Direct::new(own.host(), link.clone(), profile.clone());
    own.machine.add_remote(name, Arc::new(direct));
    let (remote, replace) = (Some(profile), true);
    let command = v1::SetRemoteRequest { remote, replace, ..Default::default() }.into();
    let client = Some(RegisteredClient::first([0; 32]).principal());
    own.machine.run(own.host().commit(Request { session: None, client, command })).unwrap();
    link
}

struct Resting {
    source: Cluster,
    receiver: Cluster,
    link: Arc<Link>,
}

impl Resting {
    fn new(kind: Kind) -> Resting {
        let (source, receiver) = pair();
        let link = match kind {
            Kind::Pulled => link(&receiver, "source", &source),
            Kind::Pushed | Kind::Archive => link(&source, "receiver", &receiver),
        };
        match kind {
            Kind::Pulled => receiver.start_replication(mirror_of("source")),
            Kind::Pushed => drop(source.run(start_push(mirror_of(""))).unwrap()),
            Kind::Archive => drop(source.run(start_push(archive())).unwrap()),
        }
        source.machine.pass(SETTLING_MS);
        assert_eq!(receiver.shown(), "a=1 b=2");
        Resting { source, receiver, link }
    }

    /// The rows that the two ends of the mirror store.
    fn rows(&self) -> String {
        let rows = |cluster: &Cluster| {
            let view = cluster.view();
            let replications = tables::REPLICATIONS.scan().all(&*view).unwrap();
            let pushes = tables::PUSHES.scan().all(&*view).unwrap();
            let slots = ratoon_watches::tables::SLOTS.scan().all(&*view).unwrap();
            format!("{replications:?} {pushes:?} {slots:?}")
        };
        rows(&self.source) + &rows(&self.receiver)
    }

    fn warnings(&self) -> String {
        format!("{}|{}", self.source.warnings(), self.receiver.warnings())
    }

    fn calls(&self) -> u64 {
        self.link.calls.load(Ordering::Relaxed)
    }
}

fn heartbeat(mirrors: impl IntoIterator<Item = Idle>, wait_ms: u64) -> Result<Heartbeat, Failure> {
    let encode = |kind| IdleMirror { kind: Some(kind) }.encode_to_vec().into();
    let list = IdleMirrors { mirrors: mirrors.into_iter().map(encode).collect() };
    let mirrors = zstd::bulk::compress(&list.encode_to_vec(), 1).unwrap().into();
    Heartbeat::decode(&v1::HeartbeatRequest { mirrors, wait_ms, heartbeat_ms: HEARTBEAT_MS })
}

fn is_fresh(host: &Arc<dyn Host>, cluster: &Cluster, revision: Revision) -> bool {
    let state = cluster.machine.run(host.view(Consistency::Stale { min_index: 0 })).unwrap();
    let name = collection("c");
    read::get(&*state.view, &name, b"a", &state.resolve_in(&name, revision)).is_ok()
}

#[test]
#[ignore = "slow: make test-all"]
fn an_idle_mirror_commits_nothing_and_makes_one_call_for_each_heartbeat() {
    for kind in KINDS {
        let mirror = Resting::new(kind);
        let (rows, calls) = (mirror.rows(), mirror.calls());
        for _ in 0..100 {
            mirror.source.run(put_to("other", "k", "v")).unwrap_err();
            mirror.source.machine.pass(HEARTBEAT_MS / 10);
            assert_eq!(mirror.receiver.replication().state(), ReplicationState::Following);
            assert_eq!(mirror.warnings(), "|", "{kind:?}");
        }
        assert_eq!(mirror.rows(), rows, "{kind:?}");
        assert!((9..=10).contains(&(mirror.calls() - calls)), "{kind:?}");
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn mirrors_in_both_directions_share_their_calls() {
    let mirror = Resting::new(Kind::Pulled);
    let (hub, site) = (&mirror.source, &mirror.receiver);
    for number in 0..10 {
        let [pulled, pushed] = ["pulled", "pushed"].map(|name| format!("default/{name}{number}"));
        site.start_replication(v1::StartReplicationRequest {
            scope: pulled,
            ..mirror_of("source")
        });
        site.run(create_with_history(&format!("own{number}"), 0)).unwrap();
        let source = format!("default/own{number}");
        let options = v1::StartReplicationRequest { scope: pushed, source, ..mirror_of("") };
        site.run(v1::StartPushRequest { remote: "source".into(), ..start_push(options) }).unwrap();
    }
    hub.machine.pass(SETTLING_MS);

    let calls = mirror.calls();
    hub.machine.pass(10 * HEARTBEAT_MS);
    assert!((9..=10).contains(&(mirror.calls() - calls)));
    assert_eq!(mirror.warnings(), "|");
}

#[test]
fn a_change_a_file_and_a_command_do_not_wait_for_the_heartbeat() {
    for kind in KINDS {
        let Resting { source, receiver, .. } = &Resting::new(kind);
        source.edit("c=3");
        assert!(receiver.until(|| receiver.shown() == "a=1 b=2 c=3") <= 500, "{kind:?}");

        source.machine.pass(SETTLING_MS);
        source.write_file("f", &noise(1, 3_000));
        assert!(receiver.until(|| receiver.shown().ends_with("f=file(3000)")) <= 500, "{kind:?}");

        if kind != Kind::Archive {
            source.machine.pass(SETTLING_MS);
            receiver.change_replication(ReplicationAction::Verify);
            assert!(receiver.until(|| !receiver.replication().verifying) <= 1_000, "{kind:?}");
        }
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn a_busy_mirror_does_not_starve_an_idle_one_of_its_heartbeats() {
    let mirror = Resting::new(Kind::Pulled);
    let site = &mirror.receiver;
    site.run(create_with_history("own", 0)).unwrap();
    let (scope, source) = ("default/pushed".into(), "default/own".into());
    let options = v1::StartReplicationRequest { scope, source, ..mirror_of("") };
    site.run(v1::StartPushRequest { remote: "source".into(), ..start_push(options) }).unwrap();

    for _ in 0..30 {
        site.run(put_to("own", "k", "v")).unwrap();
        site.machine.pass(3_000);
        assert!(is_fresh(&site.host(), site, Revision::Within(HEARTBEAT_MS + 1_000)));
    }
}

#[test]
fn a_record_expires_in_an_idle_mirror_and_an_archive_releases_a_deleted_one() {
    for kind in [Kind::Pulled, Kind::Pushed] {
        let Resting { source, receiver, .. } = &Resting::new(kind);
        let ttl = Expiry::AfterMs(SETTLING_MS + HEARTBEAT_MS / 2);
        let put = Write::put(&collection("c"), "t", "1").expires(ttl);
        source.run(Command::write(vec![put].into())).unwrap();
        source.machine.pass(SETTLING_MS);
        assert_eq!(receiver.shown(), "a=1 b=2 t=1");

        source.until(|| source.shown() == "a=1 b=2");
        assert!(receiver.until(|| receiver.shown() == "a=1 b=2") <= 2_000, "{kind:?}");
    }

    let Resting { source, .. } = &Resting::new(Kind::Archive);
    let deleted = source.run(delete_from("c", "a")).unwrap();
    source.machine.pass(10_000);
    let (_, row) = tables::PUSHES.scan().all(&*source.view()).unwrap().remove(0);
    assert!(row.hold.unwrap().index >= deleted);
}

#[test]
#[ignore = "slow: make test-all"]
fn a_read_is_as_fresh_as_the_last_heartbeat_and_no_fresher() {
    for kind in KINDS {
        let mirror = Resting::new(kind);
        let Resting { source, receiver, link } = &mirror;
        let is_fresh = |revision| is_fresh(&receiver.host(), receiver, revision);
        let unrelated = source.run(create_with_history("other", 0)).unwrap();
        source.machine.pass(5 * HEARTBEAT_MS);
        assert!(is_fresh(Revision::Within(HEARTBEAT_MS + 1_000)), "{kind:?}");
        assert!(is_fresh(Revision::SourceIndex(unrelated)), "{kind:?}");

        link.is_cut.store(true, Ordering::Relaxed);
        let missed = source.run(put_to("c", "a", "2")).unwrap();
        source.machine.pass(3 * HEARTBEAT_MS);
        assert!(!is_fresh(Revision::Within(3 * HEARTBEAT_MS)), "{kind:?}");
        assert!(!is_fresh(Revision::SourceIndex(missed)), "{kind:?}");
        assert!(is_fresh(Revision::Within(4 * HEARTBEAT_MS + 1_000)), "{kind:?}");
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn both_ends_warn_of_a_cut_link_and_rest_again_after_it() {
    for kind in KINDS {
        let mirror = Resting::new(kind);
        mirror.link.is_cut.store(true, Ordering::Relaxed);
        mirror.source.machine.pass(5 * HEARTBEAT_MS);
        let at_source = if kind == Kind::Pulled { "mirror_behind" } else { "mirror_disconnected" };
        assert_eq!(mirror.warnings(), format!("{at_source}|mirror_disconnected"));

        mirror.link.is_cut.store(false, Ordering::Relaxed);
        mirror.source.machine.pass(SETTLING_MS);
        assert_eq!(mirror.warnings(), "|", "{kind:?}");
        let rows = mirror.rows();
        mirror.source.machine.pass(5 * HEARTBEAT_MS);
        assert_eq!(mirror.rows(), rows, "{kind:?}");
    }
}

#[test]
fn a_longer_heartbeat_does_not_make_a_resting_mirror_look_disconnected() {
    let (source, receiver) = pair();
    receiver.start_replication(mirror_of("source"));
    source.machine.pass(10_000);

    link(&receiver, "source", &source);
    for _ in 0..HEARTBEAT_MS / 1_000 {
        source.machine.pass(1_000);
        assert_eq!(receiver.replication().state(), ReplicationState::Following);
    }
}

#[test]
fn every_node_knows_the_heartbeats_that_one_has_had() {
    let receiver = Cluster::of(3).with_jobs();
    let source = receiver.neighbour().with_jobs();
    source.run(create_with_history("c", 0)).unwrap();
    source.edit("a=1");
    link(&receiver, "source", &source);
    receiver.run(Command::drop_collection(collection("c"))).unwrap();
    receiver.start_replication(mirror_of("source"));
    receiver.machine.pass(5 * HEARTBEAT_MS);

    let follower = receiver.nodes[2].host();
    assert!(is_fresh(&follower, &receiver, Revision::Within(HEARTBEAT_MS + 3_000)));
}

#[test]
fn a_mirror_that_rests_beyond_the_stored_commit_times_compares_nothing() {
    let mirror = Resting::new(Kind::Pulled);
    let source = &mirror.source;
    let rows = mirror.rows();
    let cursor = mirror.receiver.request_of(SCOPE).cursor.unwrap();
    source.run(create_with_history("other", 0)).unwrap();
    source.machine.pass(1_000);
    source.run(Command::TrimTimes(TrimTimes { to_ms: u64::MAX })).unwrap();
    assert!(ratoon_watches::feed::is_unprovable(&cursor, &*source.view()).unwrap());

    source.machine.pass(SETTLING_MS);
    assert_eq!(mirror.rows(), rows);
}

#[test]
fn only_its_feeder_confirms_a_pushed_mirror_and_only_with_plausible_numbers() {
    let Resting { source, receiver, link } = &Resting::new(Kind::Pushed);
    link.is_cut.store(true, Ordering::Relaxed);
    source.machine.pass(4 * HEARTBEAT_MS);
    let grants = Grants::parse(&["default=write".to_owned()]).unwrap();
    receiver.run(Command::create_client(name("oslo"), [7; 32], grants)).unwrap();
    let [stranger, feeder] = ["oslo", "admin"]
        .map(|client| Arc::new(read::client(&*receiver.view(), &name(client)).unwrap().unwrap()));

    let step = receiver.request_of(SCOPE).step;
    let index = receiver.replication().source_index;
    let honest = IdlePush { scope: SCOPE.into(), step, index, ..Default::default() };
    let is_confirmed_by = |client: &Arc<RegisteredClient>, push: IdlePush| {
        let heartbeat = heartbeat([Idle::Pushed(push)], 0).unwrap();
        receiver.machine.run(heartbeat.answer(receiver.host(), client.clone())).unwrap();
        receiver.replication().state() != ReplicationState::Disconnected
    };
    assert!(!is_confirmed_by(&stranger, honest.clone()));
    assert!(!is_confirmed_by(&feeder, IdlePush { step: step - 1, ..honest.clone() }));
    assert!(!is_confirmed_by(&feeder, IdlePush { index: u64::MAX, ..honest.clone() }));
    assert!(!is_confirmed_by(&feeder, IdlePush { read_ms: u64::MAX, ..honest.clone() }));
    assert!(is_confirmed_by(&feeder, honest));
}

#[test]
fn two_mirrors_that_claim_one_slot_do_not_make_a_heartbeat_commit_in_a_loop() {
    let Resting { source, receiver, link } = &Resting::new(Kind::Pulled);
    source.run(Command::create_collection(collection("second"))).unwrap();
    let scope = "default/second".to_owned();
    let options = v1::StartReplicationRequest {
        scope: scope.clone(),
        source: scope.clone(),
        ..mirror_of("source")
    };
    receiver.start_replication(options);
    source.machine.pass(SETTLING_MS);
    link.is_cut.store(true, Ordering::Relaxed);

    let first = receiver.request_of(SCOPE);
    let second = PageRequest { slot: first.slot.clone(), ..receiver.request_of(&scope) };
    let call = heartbeat([first, second].map(Idle::Pulled), HEARTBEAT_MS).unwrap();
    let client = Arc::new(read::client(&*source.view(), &name("admin")).unwrap().unwrap());
    let before = read::applied(&*source.view()).unwrap();
    let response = source.machine.run(call.answer(source.host(), client)).unwrap();

    assert!(response.woken.is_empty(), "both must look idle");
    assert!(response.index - before < 10, "{} entries", response.index - before);
}

#[test]
fn a_heartbeat_keeps_no_list_that_grows_when_it_is_decoded() {
    let with_ranges = |count| {
        let request = PageRequest { wanted: vec![Default::default(); count], ..Default::default() };
        heartbeat([Idle::Pulled(request)], 0)
    };
    assert_refused(with_ranges(100_000).map(drop), Code::InvalidArgument);
    assert!(with_ranges(500).unwrap().bytes < 4_096);
}

mod fuzz {
    use ratoon_fuzz::{Target, Verdict};

    use super::*;

    #[test]
    fn heartbeats() {
        let Resting { source, receiver, .. } = &Resting::new(Kind::Pulled);
        let client = Arc::new(read::client(&*source.view(), &name("admin")).unwrap().unwrap());
        let push = IdlePush { scope: SCOPE.into(), step: 9, ..Default::default() };
        let example = |kind| IdleMirror { kind: Some(kind) }.encode_to_vec();
        let examples = vec![
            ("pulled", example(Idle::Pulled(receiver.request_of(SCOPE)))),
            ("pushed", example(Idle::Pushed(push))),
        ];

        Target { is_generated: true, ..Target::new("heartbeat", examples) }.run(|input| {
            let kind = IdleMirror::decode(input).ok().and_then(|mirror| mirror.kind);
            let answer = heartbeat(kind, 0)
                .and_then(|call| source.machine.run(call.answer(source.host(), client.clone())));
            assert_eq!(source.shown(), "a=1 b=2");
            Verdict::of(&answer)
        });
    }
}
