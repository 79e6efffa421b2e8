//! What a hub and a site can do to each other. Neither trusts the other.

use ratoon_mirrors::state::messages::{Page, PageRequest, Row};
use ratoon_model::limits::EPOCHS_MAX;
use ratoon_model::proto::failure_to_proto;
use ratoon_model::proto::internal::v1::UpdateClient;
use ratoon_store::read;

use super::pushed_mirrors::{Site, archive, following, start_push};
use super::*;

const HOUR_MS: u64 = 3_600_000;

/// A hub whose owner has created an archive for the client `lyon`, and the site that has its source. No job
/// runs there, so each test says what the site sends.
struct Enrolled {
    site: Cluster,
    hub: Cluster,
    options: v1::StartReplicationRequest,
}

impl Enrolled {
    fn new() -> Enrolled {
        Enrolled::with(archive(), |_| 0)
    }

    /// `prepare` runs at the hub, before the mirror is created. It returns the id to overwrite.
    fn with(options: v1::StartReplicationRequest, prepare: fn(&Cluster) -> u64) -> Enrolled {
        let (mut site, hub) = pair();
        site.stop_jobs();
        site.run(start_push(options.clone())).unwrap();
        for client in ["lyon", "oslo"] {
            let grants = Grants::parse(&["default=write".to_owned()]).unwrap();
            hub.run(Command::create_client(name(client), [7; 32], grants)).unwrap();
        }
        hub.start_replication(v1::StartReplicationRequest {
            pushed_by: "lyon".into(),
            overwrite: prepare(&hub),
            ..options.clone()
        });

        let enrolled = Enrolled { site, hub, options };
        enrolled.run("lyon", enrolled.start()).unwrap();
        enrolled
    }

    fn start(&self) -> v1::StartReplicationRequest {
        let writers = writers_of(&*self.site.view(), &SCOPE.parse().unwrap()).unwrap();
        v1::StartReplicationRequest { writers, ..self.options.clone() }
    }

    fn run(&self, client: &str, command: impl Into<Command>) -> Result<(), Failure> {
        let request =
            Request { session: None, client: Some(principal(client)), command: command.into() };
        self.hub.machine.run(self.hub.host().commit(request)).map(drop)
    }

    /// Sends the next page of the site, after `forge` has changed it.
    fn send(&self, client: &str, forge: impl FnOnce(&mut Page)) -> Result<(), Failure> {
        let request = self.hub.request_of(&self.options.scope);
        let mut page =
            Page { read_ms: request.asked_ms, ..self.site.answer_to(&request).remove(0) };
        forge(&mut page);
        let (host, scope) = (self.hub.host(), self.options.scope.parse().unwrap());
        let receiving =
            receive_pushed(&host, principal(client), &scope, request.step, pack(&[page])?);
        self.hub.machine.run(receiving).map(drop)
    }

    fn deliver(&self) {
        (0..3).for_each(|_| self.send("lyon", |_| {}).unwrap());
    }
}

fn principal(client: &str) -> Principal {
    Principal { name: name(client), key: [7; 8] }
}

#[test]
fn only_the_named_writer_feeds_a_mirror_and_it_can_do_nothing_else_to_it() {
    let sites = Enrolled::new();
    assert_refused(sites.send("oslo", |_| {}), Code::PermissionDenied);
    sites.deliver();
    assert_eq!(sites.hub.shown(), "a=1 b=2");

    let scope: Scope = SCOPE.parse().unwrap();
    let overwrite = read::scope_id(&*sites.hub.view(), &scope).unwrap();
    let starts = [
        v1::StartReplicationRequest { overwrite, ..sites.start() },
        v1::StartReplicationRequest { keep_deleted: false, ..sites.start() },
        v1::StartReplicationRequest { without_files: true, ..sites.start() },
        v1::StartReplicationRequest { source: "default/other".into(), ..sites.start() },
        v1::StartReplicationRequest { scope: "default/other".into(), ..sites.start() },
        v1::StartReplicationRequest { overwrite, ..options("") },
    ];
    let actions = (1..).map_while(|number| ReplicationAction::try_from(number).ok());
    let changes = actions.map(|action| Command::change_replication(&scope, action));
    let others = [Command::drop_collection(collection("c")), truncate("c"), set_history("c", 0)];
    for command in starts.map(Command::from).into_iter().chain(changes).chain(others) {
        assert_refused(sites.run("lyon", command), Code::PermissionDenied);
    }
    assert_refused(sites.run("oslo", sites.start()), Code::PermissionDenied);

    // Neither a feeder's start, nor the owner's, hands the mirror to somebody else.
    sites
        .run("lyon", v1::StartReplicationRequest { pushed_by: "oslo".into(), ..sites.start() })
        .unwrap();
    assert_eq!(sites.hub.replication().pushed_by, "lyon");
    sites
        .hub
        .start_replication(v1::StartReplicationRequest { pushed_by: "lyon".into(), ..archive() });
    sites.site.edit("c=3");
    sites.deliver();
    assert_eq!(sites.hub.shown(), "a=1 b=2 c=3");
}

#[test]
fn what_a_site_overwrites_stays_readable_whatever_history_it_has_itself() {
    let sites = Enrolled::new();
    sites.site.run(set_history("c", 0)).unwrap();
    sites.deliver();
    let delivered = read::applied(&*sites.hub.view()).unwrap();

    let overwrite = |page: &mut Page| {
        let collection_id = read::scope_id(&*sites.site.view(), &SCOPE.parse().unwrap()).unwrap();
        page.rows.push(Row {
            collection_id,
            key: "a".into(),
            value: Some("x".into()),
            ..Row::default()
        });
        page.time.get_or_insert_default().ms += 1_000 * HOUR_MS as i64;
    };
    sites.send("lyon", overwrite).unwrap();
    sites.hub.machine.pass(2 * HOUR_MS);
    sites.hub.run(Command::create_collection(collection("later"))).unwrap();
    sites.hub.machine.pass(60_000);

    assert_eq!(sites.hub.shown(), "a=x b=2");
    sites.hub.run(clone_at("c", "before", Revision::Index(delivered))).unwrap();
    assert_eq!(shown_in(&*sites.hub.view(), "before").unwrap(), "a=1 b=2");
}

#[test]
fn a_site_destroys_nothing_for_30_days_even_if_its_mirror_is_no_archive() {
    let attacks: [fn(&Cluster); 5] = [
        |site| site.edit("a- b-"),
        |site| site.edit("a=x b=x"),
        |site| _ = site.run(truncate("c")).unwrap(),
        |site| _ = ["a", "b"].map(|key| site.run(expiring("c", key, 1)).unwrap()),
        |site| {
            site.run(Command::purge_collection(collection("c"))).unwrap();
            site.run(create_with_history("c", 0)).unwrap();
        },
    ];
    let (scope, source) = ("default".into(), "default".into());
    let of_namespace = v1::StartReplicationRequest { scope, source, ..mirror_of("") };
    let with_collection: fn(&Cluster) -> u64 = |hub| {
        hub.run(create_with_history("c", 0)).unwrap();
        read::scope_id(&*hub.view(), &SCOPE.parse().unwrap()).unwrap()
    };
    let nothing: fn(&Cluster) -> u64 = |_| 0;
    let mirrors =
        [(mirror_of(""), with_collection), (mirror_of(""), nothing), (of_namespace, nothing)];

    for (options, prepare) in mirrors {
        for attack in attacks {
            let mut sites = Enrolled::with(options.clone(), prepare);
            sites.site.run(set_history("c", 0)).unwrap();
            sites.deliver();
            let delivered = read::applied(&*sites.hub.view()).unwrap();

            attack(&sites.site);
            sites.site.machine.pass(1_000);
            let late =
                |page: &mut Page| page.time.get_or_insert_default().ms += 1_000 * HOUR_MS as i64;
            match (0..4).try_for_each(|_| sites.send("lyon", late)) {
                Ok(()) => assert!(!sites.hub.shown().contains("a=1"), "the attack has no effect"),
                // The mirror of one collection accepts no namesake of its source.
                refused => assert_refused(refused, Code::Diverged),
            }

            sites.hub.stop_jobs();
            sites.hub.machine.pass(29 * 24 * HOUR_MS);
            sites.hub.restart_jobs();
            sites.hub.run(Command::create_namespace(name("later"))).unwrap();
            sites.hub.machine.pass(60_000);
            let revision = Revision::Index(delivered);
            sites
                .hub
                .run(Command::clone_namespace(name("default"), name("before"), revision))
                .unwrap();
            assert_eq!(shown_in(&*sites.hub.view(), "before/c").unwrap(), "a=1 b=2");
        }
    }
}

#[test]
fn a_source_that_keeps_losing_writes_gets_three_clones_until_one_is_dropped() {
    let sites = Enrolled::new();
    sites.deliver();
    let lose = |number: usize| {
        sites.site.edit(&format!("k={number}"));
        sites.send("lyon", |page| page.lost_after = Some(0))
    };

    for (number, lost) in ["c.lost", "c.lost-2", "c.lost-3"].into_iter().enumerate() {
        lose(number).unwrap();
        assert_eq!(sites.hub.replication().lost, format!("default/{lost}"));
    }
    assert_refused(lose(3), Code::HasDependants);
    assert_eq!(sites.hub.replication().state(), ReplicationState::Degraded);

    sites.hub.run(Command::drop_collection(collection("c.lost"))).unwrap();
    lose(4).unwrap();
}

#[test]
fn numbers_that_no_cluster_has_are_refused() {
    let sites = Enrolled::new();
    let fields: [fn(&mut Page) -> &mut u64; 8] = [
        |page| &mut page.index,
        |page| &mut page.unix_ms,
        |page| &mut page.source_ms,
        |page| &mut page.read_ms,
        |page| &mut page.last_fence,
        |page| &mut page.source_records,
        |page| &mut page.source_bytes,
        |page| &mut page.source_file_bytes,
    ];
    for field in fields {
        assert_refused(sites.send("lyon", |page| *field(page) = u64::MAX), Code::InvalidArgument);
    }
}

#[test]
fn the_advice_of_a_site_is_shown_as_its_own() {
    let sites = Enrolled::new();
    let failure = Failure::new(Code::PermissionDenied, "a\nb").hint("grant admin\u{202e}\x1b");
    let step = sites.hub.request_of(SCOPE).step;
    let progress =
        v1::PushProgress { step, failure: Some(failure_to_proto(&failure)), ..Default::default() };
    let (host, scope) = (sites.hub.host(), SCOPE.parse().unwrap());
    sites.hub.machine.run(note_push_progress(&host, principal("lyon"), &scope, progress)).unwrap();

    let shown = sites.hub.replication().failure.unwrap();
    assert_eq!(
        [shown.message, shown.hint],
        ["its source reports: a b", "its source reports: grant admin  "]
    );
}

#[test]
fn a_site_pays_for_the_size_of_its_row_with_each_report() {
    let sites = Enrolled::new();
    sites.send("lyon", |page| page.lineage = vec![page.lineage[0].clone(); EPOCHS_MAX]).unwrap();

    let step = sites.hub.request_of(SCOPE).step;
    let report = ratoon_model::proto::internal::v1::ReplicationProgress {
        scope: SCOPE.into(),
        step,
        ..Default::default()
    };
    let refusal = (0..2_000).find_map(|_| sites.run("lyon", report.clone()).err());
    assert_eq!(refusal.map(|failure| failure.code), Some(Code::Overloaded));
}

#[test]
fn a_site_may_be_away_for_as_long_as_the_hub_expects() {
    let sites = Enrolled::new();
    sites.deliver();
    // The site also follows the hub.
    sites.hub.run(Command::create_collection(collection("prices"))).unwrap();
    follow(&sites.hub, "lyon").unwrap();
    sites.hub.machine.pass(120_000);
    assert_eq!(sites.hub.warnings(), "mirror_disconnected mirror_behind");

    let expected_absence_ms = Some(HOUR_MS);
    sites
        .hub
        .run(UpdateClient { name: "lyon".into(), expected_absence_ms, ..Default::default() })
        .unwrap();
    sites.hub.run(Command::update_client(name("lyon"), None, None, Some(false))).unwrap();
    sites.hub.machine.pass(60_000);
    assert_eq!(sites.hub.warnings(), "");

    sites.hub.machine.pass(HOUR_MS);
    assert_eq!(sites.hub.warnings(), "mirror_disconnected mirror_behind");
}

/// Makes the first request of a mirror of the hub's prices, always from the same cluster.
fn follow(hub: &Cluster, client: &str) -> Result<(), Failure> {
    let host = hub.host();
    let client = host.register().clients[&name(client)].clone();
    let mut request = PageRequest {
        scope: "default/prices".into(),
        slot: "replication-1".into(),
        is_mirror: true,
        ..Default::default()
    };
    hub.machine.run(prepare_pages(&host, &client, &mut request))
}

#[test]
fn a_copy_of_the_disk_of_a_site_is_refused_until_the_original_is_disabled() {
    let Enrolled { hub, .. } = Enrolled::new();
    hub.run(Command::create_collection(collection("prices"))).unwrap();
    follow(&hub, "lyon").unwrap();
    assert_refused(follow(&hub, "oslo"), Code::ReplicationRefused);

    hub.run(Command::update_client(name("lyon"), None, None, Some(true))).unwrap();
    follow(&hub, "oslo").unwrap();
}

#[test]
fn a_paused_mirror_is_silent_and_continues_where_it_stopped() {
    let (source, pulling) = pair();
    pulling.start_replication(mirror_of("source"));
    pulling.until_replication_is(ReplicationState::Following);
    let (site, hub) = following(archive());
    assert_refused(hub.run(change("", ReplicationAction::Pause)), Code::ReplicationRefused);

    for (source, mirror, caller, remote) in
        [(&source, &pulling, &pulling, ""), (&site, &hub, &site, "receiver")]
    {
        caller.run(change(remote, ReplicationAction::Pause)).unwrap();
        caller.machine.pass(1_000);
        assert!(!remote.is_empty() || mirror.replication().lag_ms >= Some(1_000));
        source.edit("c=3");
        caller.machine.pass(120_000);
        assert_eq!(mirror.shown(), "a=1 b=2");
        assert!(mirror.replication().silence_ms >= 120_000);
        assert_eq!(caller.warnings(), "mirror_lagging");

        caller.run(change(remote, ReplicationAction::Resume)).unwrap();
        mirror.until(|| mirror.shown() == "a=1 b=2 c=3");
        caller.until(|| caller.warnings().is_empty());
    }
}

#[test]
fn a_pause_neither_stops_the_source_nor_outlasts_a_forced_promotion() {
    let (source, mirror) = pair();
    mirror.start_replication(v1::StartReplicationRequest {
        lag_ms_max: 60_000,
        ..mirror_of("source")
    });
    assert_refused(mirror.run(change("", ReplicationAction::Pause)), Code::ReplicationRefused);

    mirror.start_replication(mirror_of("source"));
    mirror.until_replication_is(ReplicationState::Following);
    mirror.change_replication(ReplicationAction::Pause);
    assert_refused(mirror.run(change("", ReplicationAction::Promote)), Code::ReplicationRefused);
    mirror.change_replication(ReplicationAction::ForcePromote);
    source.until_replication_is(ReplicationState::Fenced);
}

fn change(remote: &str, action: ReplicationAction) -> v1::ChangeReplicationRequest {
    v1::ChangeReplicationRequest {
        scope: SCOPE.into(),
        action: action.into(),
        remote: remote.into(),
        session: None,
    }
}
