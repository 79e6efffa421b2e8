//! Mirrors that their source, the site, pushes to the hub.

use ratoon_core::FEATURES;
use ratoon_mirrors::state::messages::{Page, PageRequest, Row};
use ratoon_model::proto::internal::v1::FeedCursor;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::ClusterTime;
use ratoon_store::read;

use super::*;

/// The longest time for which a stall may go unnoticed.
const MINUTE_MS: u64 = 60_000;

pub fn archive() -> v1::StartReplicationRequest {
    v1::StartReplicationRequest { keep_deleted: true, ..mirror_of("") }
}

pub fn start_push(options: v1::StartReplicationRequest) -> v1::StartPushRequest {
    v1::StartPushRequest {
        remote: "receiver".into(),
        replication: Some(options),
        ..Default::default()
    }
}

pub fn following(options: v1::StartReplicationRequest) -> (Cluster, Cluster) {
    let (site, centre) = pair();
    site.run(start_push(options)).unwrap();
    site.until(|| site.pushed().state() == ReplicationState::Following);
    (site, centre)
}

/// A cluster that pushes to a centre.
pub trait Site {
    fn pushed(&self) -> v1::Replication;

    fn go_offline(&mut self);

    fn go_online(&mut self, centre: &Cluster);

    fn request_of(&self, scope: &str) -> PageRequest;

    fn answer_to(&self, request: &PageRequest) -> Vec<Page>;

    /// Applies a page from a client that owns only the namespace of `scope`.
    fn receive_from_owner(&self, scope: &str, page: Page) -> Result<v1::PushState, Failure>;
}

impl Site for Cluster {
    fn pushed(&self) -> v1::Replication {
        list_pushes(&*self.view(), self.host().now(), &self.host().contacts()).unwrap().remove(0)
    }

    fn go_offline(&mut self) {
        let profile = remote(&*self.view(), "receiver").unwrap();
        self.machine
            .add_remote("receiver", Arc::new(Direct::new(self.host(), Arc::new(Cut), profile)));
        self.restart_jobs();
    }

    fn go_online(&mut self, centre: &Cluster) {
        self.connect("receiver", centre);
        self.restart_jobs();
    }

    fn request_of(&self, scope: &str) -> PageRequest {
        let (_, request) = next_request(
            &*self.view(),
            &scope.parse().unwrap(),
            self.host().now(),
            &self.host().contacts(),
        )
        .unwrap();
        PageRequest { page_bytes: 10_000, total_bytes: 10_000, ..request.unwrap() }
    }

    fn answer_to(&self, request: &PageRequest) -> Vec<Page> {
        let view = self.view();
        let (target, started_index) = ratoon_mirrors::pushed_mirrors(&*view).unwrap().remove(0);
        let hold = push_row(&*view, &target, started_index).unwrap().hold;
        read_pushed_pages(&*view, FEATURES, request, ClusterTime::from_millis(1), hold).unwrap()
    }

    fn receive_from_owner(&self, scope: &str, page: Page) -> Result<v1::PushState, Failure> {
        let step = self.request_of(scope).step;
        let scope: Scope = scope.parse().unwrap();
        let grants = Grants::parse(&[format!("{}=own", scope.namespace)]).unwrap();
        // An earlier call may have created it.
        let _created = self.run(Command::create_client(name("site"), [7; 32], grants));
        let site = Principal { name: name("site"), key: [7; 8] };
        self.machine.run(receive_pushed(&self.host(), site, &scope, step, pack(&[page]).unwrap()))
    }
}

struct Cut;

impl Wire for Cut {
    fn deliver(&self, _: Call) {}
}

#[test]
fn it_follows_with_files_through_lost_answers_and_changes_of_the_leader() {
    let (mut site, centre) = following(mirror_of(""));
    assert_refused(centre.run(put_to("c", "x", "1")), Code::ReadOnly);
    site.lose_answers("receiver", &centre, |number| number % 3 == 1 && number < 20);
    site.edit("a- c=3");
    site.restart_jobs();
    site.write_file("f", &noise(1, 3_000));
    centre.until(|| centre.shown() == "b=2 c=3 f=file(3000)");
    assert_eq!(centre.read_file("f"), Ok(noise(1, 3_000)));

    centre.change_replication(ReplicationAction::Verify);
    site.machine.pass(MINUTE_MS);
    for replication in [site.pushed(), centre.replication()] {
        assert_eq!(replication.state(), ReplicationState::Following);
        assert!(!replication.verifying && replication.lag_ms.unwrap() < 1_000, "{replication:?}");
    }
    assert_eq!([site.warnings(), centre.warnings()], ["", ""]);
}

#[test]
fn every_stall_shows_at_both_ends_within_a_minute() {
    type Stall = fn(&mut Cluster, &Cluster);
    let fill_quota: Stall = |site, centre| {
        centre.run(Command::set_quota("default", 1)).unwrap();
        site.write_file("f", &noise(1, 3_000));
    };
    let drop_source: Stall = |site, _| {
        site.run(Command::drop_collection(collection("c"))).unwrap();
    };
    let replace_source: Stall = |site, _| {
        site.run(rename("c", "old")).unwrap();
        site.run(Command::create_collection(collection("c"))).unwrap();
    };
    let stalls: [(Stall, &str, &str); 5] = [
        (|site, _| site.go_offline(), "mirror_disconnected", "mirror_disconnected"),
        (|site, _| site.stop_jobs(), "mirror_disconnected", "mirror_disconnected"),
        (fill_quota, "mirror_failing", "mirror_failing"),
        (drop_source, "mirror_failing", "mirror_failing"),
        // The site may be a copy, so the centre still accepts the original.
        (replace_source, "mirror_diverged", "mirror_failing"),
    ];
    for (stall, code, at_centre) in stalls {
        let (mut site, centre) = following(mirror_of(""));
        stall(&mut site, &centre);
        let is_shown = || site.warnings().contains(code) && centre.warnings().contains(at_centre);
        assert!(site.until(is_shown) < MINUTE_MS, "{code}");
        for _ in 0..30 {
            site.machine.pass(700);
            assert!(is_shown(), "{code} flaps");
        }
        assert!(site.pushed().lag_ms.unwrap() > 20_000);
        assert_eq!(centre.shown(), "a=1 b=2");
    }
}

#[test]
fn writes_to_a_copy_that_the_centre_has_detached_stay_and_the_site_says_so() {
    for action in [ReplicationAction::Drop, ReplicationAction::ForcePromote] {
        let (mut site, centre) = following(mirror_of(""));
        centre.change_replication(action);
        centre.edit("a=booked");
        site.edit("c=3");
        site.restart_jobs();
        site.until(|| site.warnings() == "mirror_failing");
        site.run(start_push(mirror_of(""))).unwrap();
        site.until(|| site.warnings() == "mirror_failing");
        assert_eq!(centre.shown(), "a=booked b=2");
    }
}

#[test]
fn a_page_that_was_long_on_its_way_does_not_count_as_fresh() {
    let (mut site, centre) = following(mirror_of(""));
    site.stop_jobs();
    let request = centre.request_of(SCOPE);
    let page = Page { read_ms: request.asked_ms, ..site.answer_to(&request).remove(0) };
    site.machine.pass(MINUTE_MS);
    centre.receive_from_owner(SCOPE, page).unwrap();
    assert!(centre.replication().lag_ms.unwrap() >= MINUTE_MS);
}

#[test]
fn an_archive_gets_what_came_and_went_while_the_site_was_offline() {
    let (mut site, centre) = following(archive());
    site.go_offline();
    site.write_file("file", &noise(1, 600));
    site.edit("a- deleted=1 deleted=2 deleted- file- range=1 truncated=1");
    site.run(expiring("c", "expired", 1_000)).unwrap();
    site.run(delete_range("c", "r", "s")).unwrap();
    site.machine.pass(MINUTE_MS);
    site.run(truncate("c")).unwrap();
    site.machine.pass(MINUTE_MS);

    site.go_online(&centre);
    site.until(|| rows_of(&*site.view(), Family::Records).is_empty());
    assert_eq!(
        centre.shown(),
        r#"a=1 b=2 deleted=2 expired={"v":1} file=file(600) range=1 truncated=1"#
    );
    assert_eq!(centre.read_file("file"), Ok(noise(1, 600)));
}

#[test]
fn an_archive_keeps_its_records_when_a_new_source_sends_everything() {
    let (site, centre) = following(archive());
    site.drop_push();
    site.run(Command::drop_collection(collection("c"))).unwrap();
    site.run(Command::create_collection(collection("c"))).unwrap();
    site.edit("b=3 c=4");
    let overwrite = read::scope_id(&*centre.view(), &SCOPE.parse().unwrap()).unwrap();
    site.run(start_push(v1::StartReplicationRequest { overwrite, ..archive() })).unwrap();
    site.edit("c-");
    centre.until(|| centre.shown() == "a=1 b=3 c=4");
}

#[test]
fn a_resynchronised_archive_replays_nothing_from_before_a_gap() {
    let (site, centre) = following(archive());
    site.edit("a=2 a-");
    centre.until(|| centre.shown() == "a=2 b=2");
    site.machine.pass(2 * MINUTE_MS);

    let overwrite = read::scope_id(&*centre.view(), &SCOPE.parse().unwrap()).unwrap();
    site.run(start_push(v1::StartReplicationRequest { overwrite, ..archive() })).unwrap();
    site.until(|| site.pushed().state() == ReplicationState::Degraded);
    assert_eq!(centre.request_of(SCOPE).cursor, None);

    site.run(v1::StartPushRequest { accept_loss: true, ..start_push(archive()) }).unwrap();
    site.until(|| site.pushed().state() == ReplicationState::Following);
    assert_eq!(centre.shown(), "a=2 b=2");
}

#[test]
fn nothing_ends_an_archive_by_accident() {
    let (site, centre) = following(archive());
    assert_refused(site.run(Command::purge_collection(collection("c"))), Code::HasDependants);
    assert_refused(site.run(rename("c", "d")), Code::HasDependants);
    assert_refused(site.run(start_push(mirror_of(""))), Code::ReplicationRefused);
    assert_refused(site.push(options("")).map(drop), Code::ReplicationRefused);
    let removal = v1::Remote { name: "receiver".into(), ..Default::default() };
    assert_refused(site.run(Command::set_remote(removal, false)), Code::ReplicationRefused);
    assert_refused(centre.run(mirror_of("")), Code::AlreadyExists);
    assert_refused(centre.run(mirror_of("source")), Code::AlreadyExists);
}

#[test]
fn an_archive_refuses_a_page_with_a_deletion() {
    let (mut site, centre) = following(archive());
    site.stop_jobs();
    site.edit("a=2");
    let page = site.answer_to(&centre.request_of(SCOPE)).remove(0);
    let deletion = Row { value: None, ..page.rows[0].clone() };
    let forged = Page { rows: vec![deletion], ..page.clone() };
    assert_refused(centre.receive_from_owner(SCOPE, forged), Code::InvalidArgument);
    centre.receive_from_owner(SCOPE, page).unwrap();
}

#[test]
fn a_centre_cannot_ask_for_the_history_from_before_its_archive() {
    let (site, centre) = pair();
    let index = site.run(set_history("c", 3_600_000)).unwrap();
    site.edit("secret=1 secret-");
    site.run(start_push(archive())).unwrap();
    centre.until_replication_is(ReplicationState::Following);
    let mut request = centre.request_of(SCOPE);
    request.cursor = request.cursor.map(|cursor| FeedCursor { index, ..cursor });
    assert!(site.answer_to(&request).iter().all(|page| page.rows.is_empty()));
}

#[test]
fn a_site_cannot_make_the_centre_create_a_namespace_beyond_its_grant() {
    let namespace = v1::StartReplicationRequest {
        scope: "sales".into(),
        source: "default".into(),
        ..mirror_of("")
    };
    let (mut site, centre) = following(namespace);
    site.stop_jobs();
    let request = centre.request_of("sales");
    let recovered = Page { lost_after: Some(0), ..site.answer_to(&request).remove(0) };
    let promoted = Page { lineage: vec![request.epoch.unwrap(); 2], ..Page::default() };
    for (page, source) in [(recovered, "other"), (promoted, "default")] {
        assert_refused(centre.receive_from_owner("sales", page), Code::Diverged);
        assert!(read::require_namespace(&*centre.view(), &name("sales.lost")).is_err());
        // Another source revives a diverged replication.
        centre.start_replication(v1::StartReplicationRequest {
            scope: "sales".into(),
            source: source.into(),
            writers: vec![request.sender.clone()],
            ..mirror_of("")
        });
    }
}

#[test]
fn an_offline_site_counts_its_unsent_entries() {
    let (mut site, _centre) = following(mirror_of(""));
    site.go_offline();
    site.until(|| site.pushed().state() == ReplicationState::Disconnected);
    let before = site.pushed().lag_entries;
    site.edit("c=3");
    assert!(site.pushed().lag_entries > before);
}

#[test]
#[ignore = "slow: make test-all"]
fn an_archive_skips_lost_files_only_when_told_and_only_once() {
    let (mut site, centre) = following(archive());
    let accepting = v1::StartPushRequest { accept_loss: true, ..start_push(archive()) };
    for seed in [1, 2] {
        site.go_offline();
        site.write_file("lost", &noise(seed, 20_000));
        site.nodes[0].packs.content().clear();
        site.write_file("whole", &noise(seed + 10, 600));
        site.edit(&format!("lost- whole- pruned={seed} pruned-"));
        // No loss was reported yet, so this accepts none.
        site.run(accepting.clone()).unwrap();
        site.go_online(&centre);
        site.machine.pass(MINUTE_MS);
        assert_eq!(centre.replication().state(), ReplicationState::Degraded);
        assert!(site.pushed().failure.unwrap().hint.contains("--accept-loss"));
        site.run(start_push(archive())).unwrap();
        site.machine.pass(MINUTE_MS);
        assert_eq!(site.pushed().state(), ReplicationState::Degraded);

        site.run(accepting.clone()).unwrap();
        site.until(|| site.pushed().state() == ReplicationState::Following);
        assert_eq!(centre.shown(), format!("a=1 b=2 pruned={seed} whole=file(600)"));
    }
}

#[test]
fn an_archive_does_not_need_the_events_of_collections() {
    let (mut site, centre) = following(archive());
    site.stop_jobs();
    site.edit("c=3");
    site.run(truncate("c")).unwrap();
    site.edit("d=4 d-");
    site.nodes[0].db.write(&trim_events(&*site.view())).unwrap();
    for page in site.answer_to(&centre.request_of(SCOPE)) {
        centre.receive_from_owner(SCOPE, page).unwrap();
    }
    assert_eq!(centre.shown(), "a=1 b=2 c=3 d=4");
}

/// A second site whose collection has the same name.
fn other_site(centre: &Cluster) -> Cluster {
    let other = centre.second_neighbour().with_jobs();
    other.connect("receiver", centre);
    other.run(Command::create_collection(collection("c"))).unwrap();
    other.edit("other=1");
    other
}

#[test]
fn the_start_and_the_pages_of_another_site_change_nothing() {
    let (mut site, centre) = following(mirror_of(""));
    site.stop_jobs();
    site.machine.pass(1_000);
    let request = centre.request_of(SCOPE);
    let other = other_site(&centre);
    other.run(start_push(mirror_of(""))).unwrap();
    other.until(|| other.pushed().state() == ReplicationState::Diverged);
    let page = other.answer_to(&request).remove(0);
    assert_refused(centre.receive_from_owner(SCOPE, page), Code::ReplicationRefused);
    assert_eq!(centre.request_of(SCOPE).step, request.step);
}

#[test]
fn a_site_that_was_replaced_leaves_the_mirror_alone() {
    let (site, centre) = following(mirror_of(""));
    let other = other_site(&centre);
    let overwrite = read::scope_id(&*centre.view(), &SCOPE.parse().unwrap()).unwrap();
    let writers = writers_of(&*other.view(), &SCOPE.parse().unwrap()).unwrap();
    // The old site gets the chance to answer first.
    let step =
        centre.run(v1::StartReplicationRequest { overwrite, writers, ..mirror_of("") }).unwrap();
    site.machine.pass(MINUTE_MS);
    assert_eq!(centre.request_of(SCOPE).step, step);

    other.run(start_push(mirror_of(""))).unwrap();
    site.machine.pass(MINUTE_MS);
    assert_eq!(centre.shown(), "other=1");
    assert_eq!([site.warnings(), centre.warnings()], ["mirror_failing", ""]);
}

#[test]
fn the_promoted_successor_of_a_site_continues_its_mirror() {
    let (site, centre) = following(mirror_of(""));
    let successor = site.second_neighbour().with_jobs();
    successor.connect("source", &site);
    successor.connect("receiver", &centre);
    successor.start_replication(mirror_of("source"));
    successor.until_replication_is(ReplicationState::Following);
    successor.change_replication(ReplicationAction::Promote);
    successor.until_replication_is(ReplicationState::Promoted);
    successor.run(start_push(mirror_of(""))).unwrap();
    successor.edit("c=3");
    site.machine.pass(MINUTE_MS);
    assert_eq!(centre.shown(), "a=1 b=2 c=3");
    assert_eq!(centre.replication().state(), ReplicationState::Following);
}
