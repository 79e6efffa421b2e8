//! Loads: what readers see of them, who may use them, and how they end.

use bytes::Bytes;
use ratoon_model::kv::Family;
use ratoon_model::limits::LOADS_OF_CLIENT_MAX;
use ratoon_model::proto::{loaded_to, v1};
use ratoon_store::catalog;
use ratoon_store::read::{describe, log};
use ratoon_testkit::*;

const IDLE_MS: u64 = 10_000;

/// The collection `c` with `a=1 b=1`, and the writers `app` and `other`.
fn with_writers() -> Replica {
    let mut replica = Replica::new();
    replica.run(create_with_history("c", 60_000)).unwrap();
    replica.edit("c", "a=1 b=1");
    for client in ["app", "other"] {
        let grants = Grants::parse(&["default=write"]).unwrap();
        replica.run(Command::create_client(name(client), [0; 32], grants)).unwrap();
    }
    replica
}

fn run_as(
    replica: &mut Replica,
    client: &str,
    command: impl Into<Command>,
) -> Result<EncodedResponse, Failure> {
    let client = Some(Principal { name: name(client), key: [0; 8] });
    replica.request(&Request { client, session: None, command: command.into() }).reply
}

/// A load of the client `app`.
#[derive(Clone, Copy, Debug)]
struct Load(Index);

impl Load {
    fn begin(replica: &mut Replica, target: &str) -> Result<Load, Failure> {
        let collection = Some((&collection(target)).into());
        let begin = v1::BeginLoadRequest {
            collection,
            idle_ms: IDLE_MS,
            step_rows: 2,
            ..Default::default()
        };
        run_as(replica, "app", begin).map(|_| Load(replica.state.applied()))
    }

    /// `writes` has the form `a=1 b-`.
    fn run(self, writes: &str) -> v1::LoadRequest {
        let writes = writes.split_whitespace().map(|write| match write.split_once('=') {
            Some((key, value)) => (Bytes::from(key.to_owned()), put_action(value)),
            None => (Bytes::from(write.trim_end_matches('-').to_owned()), Action::Delete),
        });
        let run = loaded_to(writes.collect()).unwrap();
        v1::LoadRequest { namespace: "default".into(), began_index: self.0, ..run }
    }

    fn send(self, replica: &mut Replica, writes: &str) -> Result<EncodedResponse, Failure> {
        run_as(replica, "app", self.run(writes))
    }

    fn end(self, records: u64) -> v1::EndLoadRequest {
        let namespace = "default".into();
        let began_index = self.0;
        v1::EndLoadRequest { namespace, began_index, records, ..Default::default() }
    }

    /// Returns the number of changed records.
    fn publish(self, replica: &mut Replica, records: u64) -> Result<u64, Failure> {
        run_as(replica, "app", self.end(records))?;
        replica.finish_merge(self.0)
    }
}

fn newest_log_entry(replica: &Replica) -> v1::LogEntry {
    log::log(&replica.view(), &(&collection("c")).into(), Index::MAX).unwrap().entries.remove(0)
}

fn records(replica: &Replica) -> u64 {
    catalog::layer(&replica.view(), replica.layer_of("c")).unwrap().counts.records
}

#[test]
fn readers_see_the_runs_of_a_load_all_at_once_whatever_their_order() {
    let mut replica = with_writers();
    let load = Load::begin(&mut replica, "c").unwrap();
    for run in ["w=2 x=2 y=2 z=2", "a=1 b- c=2 n-", "d=2 xx=2"] {
        load.send(&mut replica, run).unwrap();
        assert_eq!(replica.run_steps().len(), 0, "the leader has nothing to do for it");
        replica.assert_shows("c", "a=1 b=1");
    }
    run_as(&mut replica, "app", load.end(10)).unwrap();
    replica.assert_shows("c", "a=1 c=2 d=2 w=2 x=2 xx=2 y=2 z=2");
    assert_eq!((replica.finish_merge(load.0), records(&replica)), (Ok(8), 8));
    let entry = newest_log_entry(&replica);
    assert_eq!((entry.kind(), &*entry.client), (v1::log_entry::Kind::Import, "app"));
    let before = replica.shown_at("c", Revision::Index(entry.undo_index.unwrap()));
    assert_eq!(before.unwrap(), "a=1 b=1");
}

#[test]
fn a_load_that_only_adds_records_retains_nothing() {
    let mut replica = with_writers();
    let load = Load::begin(&mut replica, "c").unwrap();
    load.send(&mut replica, "a=1 c=2").unwrap();
    assert_eq!(load.publish(&mut replica, 2), Ok(1));
    assert_eq!(newest_log_entry(&replica).undo_index, None);
}

#[test]
fn a_load_into_a_clone_sees_the_records_of_its_source() {
    let mut replica = with_writers();
    replica.run(clone_now("c", "d")).unwrap();
    let load = Load::begin(&mut replica, "d").unwrap();
    load.send(&mut replica, "a- aa=2 ab=2 b=1").unwrap();
    assert_eq!(load.publish(&mut replica, 4), Ok(3));
    replica.assert_shows("d", "aa=2 ab=2 b=1");
}

#[test]
fn a_load_into_a_collection_with_inexact_counts_can_be_undone() {
    let mut replica = with_writers();
    let earlier = Revision::Index(replica.state.applied());
    replica.edit("c", "z=1");
    replica.run(clone_at("c", "d", earlier)).unwrap();
    let load = Load::begin(&mut replica, "d").unwrap();
    load.send(&mut replica, "a=2 c=2").unwrap();
    assert_eq!(load.publish(&mut replica, 2), Ok(2));
    let log = log::log(&replica.view(), &(&collection("d")).into(), Index::MAX).unwrap();
    let before = replica.shown_at("d", Revision::Index(log.entries[0].undo_index.unwrap()));
    assert_eq!(before.unwrap(), "a=1 b=1");
}

#[test]
fn a_load_fails_if_another_client_writes_one_of_its_keys() {
    // The last two change nothing when they arrive.
    for run in ["a=2", "a-", "n=2", "a=1", "n-"] {
        for is_run_first in [true, false] {
            let mut replica = with_writers();
            let load = Load::begin(&mut replica, "c").unwrap();
            if is_run_first {
                load.send(&mut replica, run).unwrap();
            }
            replica.run(patch_in("c", &run[..1], r#"{"seen":true}"#)).unwrap();
            let patched = replica.shown("c");
            if is_run_first {
                assert_refused(load.publish(&mut replica, 1), Code::MergeConflict);
            } else {
                assert_refused(load.send(&mut replica, run), Code::MergeConflict);
            }
            replica.assert_shows("c", &patched);
        }
    }
}

#[test]
fn a_refused_run_changes_nothing_and_the_load_goes_on() {
    let mut replica = with_writers();
    let limit = SettingsChange { value_bytes_max: Some(100), ..SettingsChange::default() };
    replica.run(Command::configure_collection(collection("c"), limit)).unwrap();
    let quota = Command::set_quota("default", 400);
    replica.run(quota).unwrap();
    let load = Load::begin(&mut replica, "c").unwrap();
    load.send(&mut replica, "c=2 e=2").unwrap();
    assert_refused(load.send(&mut replica, "d=3 e=3"), Code::DuplicateKey);
    assert_refused(load.send(&mut replica, &format!("f={:0101}", 0)), Code::ValueTooLarge);
    assert_refused(load.send(&mut replica, &format!("f={:0100}", 0)), Code::QuotaExceeded);
    assert_refused(load.publish(&mut replica, 3), Code::ConditionFailed);
    assert_eq!(load.publish(&mut replica, 2), Ok(2));
    replica.assert_shows("c", "a=1 b=1 c=2 e=2");
    assert_refused(load.send(&mut replica, "g=2"), Code::InvalidArgument);
}

#[test]
fn only_its_client_may_use_a_load_and_only_in_its_namespace() {
    let mut replica = with_writers();
    let load = Load::begin(&mut replica, "c").unwrap();
    let cancel = v1::EndLoadRequest { cancel: true, ..load.end(0) };
    for command in [Command::from(load.run("a=2")), load.end(0).into(), cancel.into()] {
        assert_refused(run_as(&mut replica, "other", command), Code::InvalidArgument);
    }
    // The client loses its permission in the namespace of the load, and names another.
    let grants = Grants::parse(&["else=write"]).unwrap();
    replica.run(Command::drop_client(name("app"))).unwrap();
    replica.run(Command::create_client(name("app"), [0; 32], grants)).unwrap();
    let elsewhere = v1::LoadRequest { namespace: "else".into(), ..load.run("a=2") };
    assert_refused(run_as(&mut replica, "app", elsewhere), Code::InvalidArgument);
}

#[test]
fn a_load_that_is_cancelled_or_silent_leaves_no_row() {
    for is_cancelled in [true, false] {
        let mut replica = with_writers();
        let rows =
            |replica: &Replica| [Family::Records, Family::Changes].map(|of| replica.rows(of));
        let before = rows(&replica);
        let load = Load::begin(&mut replica, "c").unwrap();
        load.send(&mut replica, "a=2 b- c=2 d=2 e=2").unwrap();
        for _ in 0..3 {
            replica.run_steps_after(IDLE_MS / 2);
            load.send(&mut replica, "").unwrap();
        }
        assert_refused(replica.run(truncate("c")), Code::CollectionBusy);
        if is_cancelled {
            run_as(&mut replica, "app", v1::EndLoadRequest { cancel: true, ..load.end(0) })
                .unwrap();
        }
        replica.run_steps_after(if is_cancelled { 0 } else { IDLE_MS + 1 });
        assert_refused(load.send(&mut replica, "f=2"), Code::ImportAborted);
        assert_eq!(rows(&replica), before);
        assert_eq!(records(&replica), 2);
        replica.run(truncate("c")).unwrap();
    }
}

#[test]
fn a_client_has_few_loads_and_they_do_not_delay_a_merge() {
    let mut replica = with_writers();
    for number in 0..=LOADS_OF_CLIENT_MAX {
        replica.run(clone_now("c", &format!("d{number}"))).unwrap();
    }
    for number in 1..=LOADS_OF_CLIENT_MAX {
        Load::begin(&mut replica, &format!("d{number}")).unwrap();
    }
    assert_refused(Load::begin(&mut replica, "d0"), Code::LimitReached);
    replica.edit("d0", "a=2 b=2 c=2");
    replica.begin_merge(Command::merge_clone(collection("d0"), OnConflict::Refuse, 1));
    replica.run_steps();
    replica.assert_shows("c", "a=2 b=2 c=2");
}

#[test]
fn a_pass_that_pauses_within_an_expiring_key_keeps_the_counts_unless_it_met_staged_rows() {
    for is_loading in [false, true] {
        let mut replica = with_writers();
        replica.run(set_history("c", 0)).unwrap();
        replica.run(expiring("c", "e", 60_000)).unwrap();
        let layer = replica.layer_of("c");
        let oldest = replica.state.applied();
        replica.edit("c", "e=2");
        replica.clock_ms += 10;
        replica.run(purge(layer, "", "b")).unwrap();
        let load = is_loading.then(|| Load::begin(&mut replica, "c").unwrap());
        let within = Purge { layer: layer.0, from: "b".into(), to: "e".into(), to_above: oldest };
        replica.run(within).unwrap();
        if let Some(load) = load {
            assert_eq!(load.publish(&mut replica, 0), Ok(0));
        }
        let last = replica.run(purge(layer, "e", "")).unwrap();
        assert_eq!(last.decode::<Purged>().unwrap().rows, 1);
        let described = describe::describe(&replica.view(), &collection("c")).unwrap();
        assert_eq!((described.records, described.inexact), (3, is_loading));
    }
}

#[test]
fn a_new_client_with_an_old_name_cannot_publish_the_load_of_the_old_one() {
    let mut replica = with_writers();
    let Load(began_index) = Load::begin(&mut replica, "c").unwrap();
    replica.run(Command::drop_client(name("app"))).unwrap();
    assert_refused(replica.finish_merge(began_index), Code::ImportAborted);
}
