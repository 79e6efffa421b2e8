//! Loads that replace records within limits, and the cancellation of large writes.

use ratoon_branches::merge;
use ratoon_branches::tables::{KEPT_KEYS, MERGES};
use ratoon_model::kv::Family;
use ratoon_model::proto::Run;
use ratoon_model::proto::v1::cancel_merge_request::Which;
use ratoon_model::proto::v1::replacement::RemovedMax;
use ratoon_model::proto::v1::{self, Replacement};
use ratoon_testkit::*;

const BEFORE: &str = "o=1 pa=1 pb=1 pc=1 pd=1 q=1";
/// All work in one entry, and in many.
const STEP_ROWS: [u32; 2] = [0, 1];

fn filled() -> Replica {
    let mut replica = Replica::with_history(60_000);
    replica.edit("c", BEFORE);
    replica
}

fn replacing(removed_max: Option<RemovedMax>) -> Option<Replacement> {
    Some(Replacement { prefix: "p".into(), removed_max, allow_empty: false })
}

fn beginning(replace: Option<Replacement>, step_rows: u32) -> v1::BeginLoadRequest {
    let collection = Some((&collection("c")).into());
    v1::BeginLoadRequest { collection, idle_ms: 10_000, step_rows, replace, ..Default::default() }
}

fn cancellation() -> v1::CancelMergeRequest {
    let which = Some(Which::Target("c".into()));
    v1::CancelMergeRequest { namespace: "default".into(), which, session: None }
}

struct Load {
    began_index: Index,
    records: u64,
}

impl Load {
    fn begin(replica: &mut Replica, replace: Option<Replacement>, step_rows: u32) -> Load {
        Load { began_index: replica.begin_merge(beginning(replace, step_rows)), records: 0 }
    }

    /// In `records`, `a=1` is a put, `b-` a deletion, and `c` a kept key.
    fn send(&mut self, replica: &mut Replica, records: &str) -> Result<EncodedResponse, Failure> {
        let mut run = Run::default();
        for record in records.split_whitespace() {
            if let Some((key, value)) = record.split_once('=') {
                run.put(key.as_bytes(), value.as_bytes(), "text/plain", Expiry::Never);
            } else if let Some(key) = record.strip_suffix('-') {
                run.delete(key.as_bytes());
            } else {
                run.keep(record.as_bytes());
            }
        }
        let count = run.len() as u64;
        let began_index = self.began_index;
        let reply = replica.run(v1::LoadRequest {
            namespace: "default".into(),
            began_index,
            ..run.into_packed_request()
        })?;
        self.records += count;
        Ok(reply)
    }

    fn end(&self, replica: &mut Replica) {
        let Load { began_index, records } = *self;
        replica
            .run(v1::EndLoadRequest {
                namespace: "default".into(),
                began_index,
                records,
                ..Default::default()
            })
            .unwrap();
    }

    /// Returns the number of removals.
    fn publish(self, replica: &mut Replica) -> Result<u64, Failure> {
        self.end(replica);
        finish(replica, self.began_index)
    }
}

/// Also checks that nothing is left of the merge.
fn finish(replica: &mut Replica, began_index: Index) -> Result<u64, Failure> {
    replica.advance_merge(began_index, 100);
    let view = replica.view();
    assert!(MERGES.scan().first(&view).unwrap().is_none());
    assert!(KEPT_KEYS.of(&began_index).first(&view).unwrap().is_none());
    replica.finish_merge(began_index)?;
    Ok(merge::describe_merge(&view, &name("default"), began_index)?.removed)
}

#[test]
fn a_replacement_removes_exactly_the_records_of_its_prefix_that_it_does_not_name() {
    for step_rows in STEP_ROWS {
        let mut replica = filled();
        let mut load = Load::begin(&mut replica, replacing(None), step_rows);
        for run in ["pd=2 pe=2", "pa=1", "pb"] {
            load.send(&mut replica, run).unwrap();
        }
        replica.assert_shows("c", BEFORE);
        assert_eq!(load.publish(&mut replica), Ok(1));
        replica.assert_shows("c", "o=1 pa=1 pb=1 pd=2 pe=2 q=1");
    }
}

#[test]
fn the_cluster_refuses_a_replacement_beyond_its_limit_in_one_entry_and_in_many() {
    let cases = [
        (RemovedMax::Records(2), Ok(2)),
        (RemovedMax::Records(1), Err(Code::TooManyRemoved)),
        (RemovedMax::PartsPerMillion(500_000), Ok(2)),
        (RemovedMax::PartsPerMillion(499_999), Err(Code::TooManyRemoved)),
    ];
    for step_rows in STEP_ROWS {
        for (limit, expected) in cases {
            let mut replica = filled();
            let mut load = Load::begin(&mut replica, replacing(Some(limit)), step_rows);
            load.send(&mut replica, "pa pb=2 px=2").unwrap();
            assert_eq!(load.publish(&mut replica).map_err(|failure| failure.code), expected);
            let after = if expected.is_ok() { "o=1 pa=1 pb=2 px=2 q=1" } else { BEFORE };
            replica.assert_shows("c", after);
        }
    }
}

#[test]
fn an_empty_input_replaces_records_only_on_request() {
    let mut replica = filled();
    let load = Load::begin(&mut replica, replacing(None), 0);
    assert_refused(load.publish(&mut replica), Code::EmptyInput);
    let everything = Replacement { allow_empty: true, ..Replacement::default() };
    let load = Load::begin(&mut replica, Some(everything), 0);
    assert_eq!(load.publish(&mut replica), Ok(6));
}

#[test]
fn no_run_evades_the_limits_of_a_replacement() {
    let mut replica = filled();
    let mut load = Load::begin(&mut replica, replacing(Some(RemovedMax::Records(0))), 0);
    for run in ["pa-", "q=2", "q"] {
        assert_refused(load.send(&mut replica, run), Code::InvalidArgument);
    }
}

#[test]
fn a_record_that_is_added_during_a_replacement_is_neither_removed_nor_overlooked() {
    // The search for removals has passed `p`, and has not reached `pz`.
    for (key, expected) in
        [("p", Err(Code::MergeConflict)), ("pz", Err(Code::MergeConflict)), ("z", Ok(3))]
    {
        let mut replica = filled();
        let mut load = Load::begin(&mut replica, replacing(None), 1);
        load.send(&mut replica, "pa").unwrap();
        load.end(&mut replica);
        replica.put(key, "late");
        assert_eq!(
            finish(&mut replica, load.began_index).map_err(|failure| failure.code),
            expected
        );
        assert!(replica.shown_at("c", Revision::Now).unwrap().contains("late"));
    }
}

#[test]
fn a_write_to_a_key_that_a_load_names_without_changing_it_is_a_conflict() {
    for (run, key) in [("pa", "pa"), ("pa=1", "pa"), ("absent-", "absent")] {
        let mut replica = filled();
        let mut load = Load::begin(&mut replica, None, 0);
        load.send(&mut replica, run).unwrap();
        replica.put(key, "late");
        assert_refused(load.publish(&mut replica), Code::MergeConflict);
    }
}

#[test]
fn kept_keys_of_interleaved_runs_are_all_found_and_then_deleted_in_steps() {
    let key = |number: usize| format!("p{number:0300}");
    let mut replica = Replica::with_history(60_000);
    for number in 0..40 {
        replica.put(&key(number), "1");
    }
    let mut load = Load::begin(&mut replica, replacing(None), 3);
    for first in [2, 0, 3] {
        let keys = Vec::from_iter((first..40).step_by(4).map(key));
        load.send(&mut replica, &keys.join(" ")).unwrap();
    }
    assert!(KEPT_KEYS.of(&load.began_index).all(&replica.view()).unwrap().len() > 3);
    assert_eq!(load.publish(&mut replica), Ok(10));
}

#[test]
fn kept_keys_that_the_collection_lacks_must_fit_the_quota() {
    let mut replica = filled();
    replica.run(Command::set_quota("default", 2_000)).unwrap();
    let mut load = Load::begin(&mut replica, None, 0);
    load.send(&mut replica, "pa pb").unwrap();
    assert_refused(load.send(&mut replica, &"k".repeat(4_000)), Code::QuotaExceeded);
}

#[test]
fn a_large_write_that_is_cancelled_after_any_step_changes_nothing_or_was_published() {
    let beginnings: [fn(&mut Replica, Index) -> Index; 3] = [
        |replica, _| {
            let mut load = Load::begin(replica, replacing(None), 1);
            load.send(replica, "pa pb=2").unwrap();
            load.end(replica);
            load.began_index
        },
        |replica, _| {
            replica.begin_merge(Command::merge_clone(collection("d"), OnConflict::Refuse, 1))
        },
        |replica, empty| {
            replica.begin_merge(Command::restore(&collection("c"), Revision::Index(empty), 1))
        },
    ];
    for begin in beginnings {
        for steps in 0.. {
            let mut replica = Replica::with_history(60_000);
            let empty = replica.state.applied();
            replica.edit("c", BEFORE);
            replica.run(clone_now("c", "d")).unwrap();
            replica.edit("d", "a=2 b=2 pa-");
            let rows_before = replica.rows(Family::Records);
            let began_index = begin(&mut replica, empty);
            replica.advance_merge(began_index, steps);
            if !decoded::<v1::CancelMergeResponse>(replica.run(cancellation())).cancelled {
                assert!(steps > 1);
                finish(&mut replica, began_index).unwrap();
                break;
            }
            assert_refused(finish(&mut replica, began_index), Code::Cancelled);
            replica.assert_shows("c", BEFORE);
            assert_eq!(replica.rows(Family::Records), rows_before);
        }
    }
}

#[test]
fn only_an_owner_cancels_the_load_of_another_client() {
    let mut replica = filled();
    let mut load = Load::begin(&mut replica, None, 0);
    let mut cancel_with = |right: &str| {
        let grants = Grants::parse(&[format!("default={right}").as_str()]).unwrap();
        replica.run(Command::create_client(name(right), [0; 32], grants)).unwrap();
        let client = Some(Principal { name: name(right), key: [0; 8] });
        replica.request(&Request { client, session: None, command: cancellation().into() }).reply
    };
    assert_refused(cancel_with("write"), Code::PermissionDenied);
    assert!(decoded::<v1::CancelMergeResponse>(cancel_with("own")).cancelled);
    assert_refused(load.send(&mut replica, "a=1"), Code::Cancelled);
    // Its deadline was removed with it.
    replica.run_steps();
    replica.run_steps_after(20_000);
    replica.run(truncate("c")).unwrap();
}
