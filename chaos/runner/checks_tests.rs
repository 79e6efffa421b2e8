//! Each check gets observations that violate it.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use ratoon_history::{Effect, History, Outcome};
use ratoon_model::types::{Action, Condition, Write, WriteBatch};

use super::checks::*;
use super::monitor::Peak;
use super::{kind, load};
use crate::clones::CloneRounds;
use crate::kind::Kind;
use crate::load::LoadResult;
use crate::monitor::Transfer;
use crate::timeline::Fault;

const KEY: &[u8] = b"000000/01";

fn put(value: &'static str) -> Effect {
    write(Action::put(value, ""))
}

fn write(action: Action) -> Effect {
    let collection = load::COLLECTION.parse().unwrap();
    let key = Bytes::from_static(KEY);
    let write = Write { collection, key, condition: Condition::Always, action };
    Effect::Write(WriteBatch { writes: vec![write] })
}

fn acknowledged(history: &mut History, at: u64, effect: Effect, index: u64, existed: bool) {
    let id = history.begin(at, effect);
    history.end(id, at + 1, Outcome::Applied(index, vec![existed]));
}

/// Two writes of one key, and a read of the second.
fn load_result() -> LoadResult {
    let mut history = History::default();
    acknowledged(&mut history, 1, put("a"), 5, false);
    acknowledged(&mut history, 3, put("b"), 6, true);
    let mut result = LoadResult {
        history,
        final_values: Default::default(),
        unexpected: Vec::new(),
        unread: Vec::new(),
    };
    find(&mut result, Some((6, "b")));
    result
}

/// Adds a final read with this result.
fn find(result: &mut LoadResult, found: Option<(u64, &'static str)>) {
    let found = found.map(|(version, value)| (version, Bytes::from_static(value.as_bytes())));
    result.final_values.insert(KEY.to_vec(), found.clone());
    let id = result.history.begin(9, Effect::Get(KEY.to_vec()));
    result.history.end(id, 10, Outcome::Read(0, found));
}

fn installed() -> Transfer {
    Transfer {
        receiver: 4,
        state: "Installed".to_owned(),
        total_bytes: 100 << 20,
        payload_bytes: 103 << 20,
        received_bytes: 103 << 20,
        resent_bytes: 3 << 20,
        faults: 1,
        resumes: 1,
        ..Transfer::default()
    }
}

fn digest(id: u64, digest: u8) -> NodeDigest {
    NodeDigest { id, digest: vec![digest; 32] }
}

fn observations() -> Observations {
    Observations {
        load: load_result(),
        clones: CloneRounds { rounds: 1, failures: Vec::new() },
        acknowledged: 2,
        digests: vec![vec![digest(1, 7), digest(2, 7)]],
        transfers: vec![installed()],
        faults: Vec::new(),
        problems: Vec::new(),
        log_lines: Vec::new(),
        log_lines_read: 1,
        pins: Some(Vec::new()),
        peaks: [(1, Peak { memory: 10, disk: 10 })].into(),
        bounds: Peak { memory: 20, disk: 20 },
        dataset: DatasetCheck { written: 3, bytes: 100 << 20, wrong: Vec::new() },
        minimum: Minimum { writes: 2, faults: 0, installed: 1, resumes_of_one: 1 },
    }
}

/// The names of the checks that have this result.
fn checks_with(observations: &Observations, ok: bool) -> Vec<String> {
    let name = |finding| match finding {
        Finding::Checked(check) if check.ok == ok => Some(check.name),
        _ => None,
    };
    check_all(observations).into_iter().filter_map(name).collect()
}

/// Asserts that the observations fail exactly these checks after `change`.
fn breaks(change: impl FnOnce(&mut Observations), rules: &[&str]) {
    let mut observations = observations();
    change(&mut observations);
    assert_eq!(checks_with(&observations, false), rules);
}

#[test]
fn a_run_without_problems_passes() {
    breaks(|_| {}, &[]);
}

#[test]
fn no_rule_passes_without_an_observation() {
    let nothing = Observations {
        load: LoadResult {
            history: History::default(),
            final_values: Default::default(),
            ..load_result()
        },
        clones: CloneRounds { rounds: 0, failures: Vec::new() },
        acknowledged: 0,
        digests: Vec::new(),
        transfers: Vec::new(),
        log_lines_read: 0,
        peaks: Default::default(),
        dataset: DatasetCheck::default(),
        ..observations()
    };
    assert_eq!(checks_with(&nothing, true), ["the scenario completed"]);
}

#[test]
fn a_check_shows_only_the_figures_that_it_has_measured() {
    let mut observations = observations();
    observations.transfers[0].has_other_payload = true;
    for finding in check_all(&observations) {
        let Finding::Checked(Check { detail, .. }) = finding else { continue };
        assert!(!detail.contains('{') && !detail.contains("proxies"), "{detail}");
    }
}

#[test]
fn operations_without_a_definite_result_are_unanswered() {
    let mut history = load_result().history;
    for outcome in [Outcome::NotDone, Outcome::Unknown, Outcome::ConditionFailed] {
        let id = history.begin(20, put("c"));
        history.end(id, 21, outcome);
    }
    history.begin(22, put("d"));
    assert_eq!(unanswered(&history), 3);
}

#[test]
fn a_lost_write_is_found() {
    let lost = "no acknowledged write is lost";
    let not_linearizable = "operations are linearizable";
    for found in [None, Some((5, "a")), Some((7, "c"))] {
        breaks(|observations| find(&mut observations.load, found), &[lost, not_linearizable]);
    }
}

#[test]
fn a_write_of_unknown_outcome_may_have_replaced_the_last_one() {
    breaks(
        |observations| {
            let id = observations.load.history.begin(5, put("c"));
            observations.load.history.end(id, 6, Outcome::Unknown);
            find(&mut observations.load, Some((8, "c")));
        },
        &[],
    );
}

#[test]
fn a_stale_read_is_found() {
    breaks(
        |observations| {
            let id = observations.load.history.begin(5, Effect::Get(KEY.to_vec()));
            let seen = Some((5, Bytes::from_static(b"a")));
            observations.load.history.end(id, 6, Outcome::Read(5, seen));
        },
        &["operations are linearizable"],
    );
}

#[test]
fn a_write_with_a_lower_index_than_an_earlier_one_is_found() {
    let mut history = History::default();
    acknowledged(&mut history, 1, put("a"), 8, false);
    acknowledged(&mut history, 5, put("b"), 7, true);
    let found = Some((8, "a"));
    breaks(
        |observations| {
            observations.load.history = history;
            observations.load.final_values.clear();
            find(&mut observations.load, found);
        },
        &["operations are linearizable", "log order matches real-time order"],
    );
}

#[test]
fn different_and_missing_digests_are_found() {
    let rule = "digests are equal";
    breaks(|observations| observations.digests[0].push(digest(3, 8)), &[rule]);
    breaks(|observations| observations.digests[0][1].digest.clear(), &[rule]);
    breaks(|observations| observations.digests.clear(), &[rule]);
}

#[test]
fn an_unfinished_transfer_and_a_failed_one_without_a_successor_are_found() {
    let rule = "every transfer ended";
    let pulling = Transfer { receiver: 5, state: "Pulling".to_owned(), ..Transfer::default() };
    breaks(|observations| observations.transfers.push(pulling.clone()), &[rule]);
    let abandoned = Transfer { is_abandoned: true, ..pulling.clone() };
    breaks(|observations| observations.transfers.push(abandoned), &[]);
    let failed = Transfer { failure: "no".to_owned(), state: "Failed".to_owned(), ..pulling };
    breaks(|observations| observations.transfers.push(failed.clone()), &[rule]);
    let earlier = Transfer { receiver: 4, began_seconds: -1.0, ..failed.clone() };
    breaks(|observations| observations.transfers.insert(0, earlier), &[]);
    // An earlier successful transfer does not make up for a later failed one.
    let later = Transfer { receiver: 4, began_seconds: 1.0, ..failed };
    breaks(|observations| observations.transfers.push(later), &[rule]);
}

const RESENT: &str = "resent bytes are bounded";

#[test]
fn a_pull_of_key_ranges_may_resend_as_much_as_one_more_fault_costs() {
    for (is_by_ranges, faults, expected) in
        [(false, 2, &[RESENT][..]), (true, 2, &[]), (true, 3, &[RESENT])]
    {
        let resent_bytes = faults * RESENT_BYTES_MAX;
        let pull = Transfer { is_by_ranges, resent_bytes, has_other_payload: true, ..installed() };
        breaks(|observations| observations.transfers[0] = pull, expected);
    }
}

#[test]
fn too_many_resent_bytes_are_found_by_the_receivers_counters_and_by_the_proxies() {
    let by_receiver = |observations: &mut Observations| {
        observations.transfers[0].resent_bytes = RESENT_BYTES_MAX + 1;
    };
    breaks(by_receiver, &[RESENT]);
    // Only the proxies have seen these bytes.
    let by_proxies = |observations: &mut Observations| {
        observations.transfers[0].payload_bytes = (100 << 20) + 2 * RESENT_BYTES_MAX + (5 << 20);
    };
    breaks(by_proxies, &[RESENT]);
    for change in [by_receiver, by_proxies] {
        breaks(
            |observations| {
                change(observations);
                observations.transfers[0].power_losses = 1;
            },
            &[],
        );
    }
    // On links with random loss, the payload at the proxies is not checked.
    breaks(
        |observations| {
            by_proxies(observations);
            observations.transfers[0].has_other_payload = true;
        },
        &[],
    );
    // Datagrams that a full socket dropped explain only as many resent bytes as they contained.
    for (datagrams, expected) in [(2_000, &[][..]), (200, &[RESENT])] {
        breaks(
            |observations| {
                by_proxies(observations);
                observations.transfers[0].overflowed_datagrams = datagrams;
            },
            expected,
        );
    }
}

#[test]
fn resumes_without_a_fault_allow_few_resent_bytes() {
    let change = |observations: &mut Observations, resumes: u64| {
        let transfer = &mut observations.transfers[0];
        transfer.resumes = resumes;
        transfer.payload_bytes = (100 << 20) + resumes * RESENT_BYTES_MAX;
    };
    breaks(|observations| change(observations, 4), &[]);
    breaks(|observations| change(observations, 20), &[RESENT]);
}

#[test]
fn a_receiver_that_counts_more_than_passed_the_proxies_is_found() {
    breaks(|observations| observations.transfers[0].payload_bytes = 50 << 20, &[RESENT]);
}

#[test]
fn compression_may_save_only_what_is_not_the_dataset() {
    for (payload_bytes, expected) in [(80 << 20, &[][..]), (70 << 20, &[RESENT])] {
        breaks(
            |observations| {
                observations.dataset.bytes = 80 << 20;
                observations.transfers[0].payload_bytes = payload_bytes;
            },
            expected,
        );
    }
}

#[test]
fn bytes_discarded_without_an_earlier_snapshot_are_found() {
    let change = |observations: &mut Observations| observations.transfers[0].discarded_bytes = 9;
    breaks(change, &["discarded bytes are accounted for"]);
    let superseded = Transfer {
        state: "Superseded".to_owned(),
        total_bytes: 9,
        payload_bytes: 9,
        received_bytes: 9,
        began_seconds: -1.0,
        ..installed()
    };
    let with_superseded = |observations: &mut Observations| {
        change(observations);
        observations.transfers.insert(0, superseded);
    };
    breaks(with_superseded, &[]);
}

fn fault(kind: Kind, seconds: u64) -> Fault {
    Fault {
        kind: kind.name.to_owned(),
        detail: String::new(),
        began_us: 1_000_000,
        ended_us: Some(1_000_000 + seconds * 1_000_000),
        recovered_us: None,
        quorum: kind.quorum,
        must_hit: kind.must_hit,
        dropped_datagrams: 1,
        stopped: 1,
    }
}

#[test]
fn a_fault_that_leaves_a_quorum_and_stops_all_writes_is_found() {
    let rule = "writes continue while a quorum is connected";
    let add_fault =
        |fault: Fault| move |observations: &mut Observations| observations.faults.push(fault);
    breaks(add_fault(fault(kind::PARTITION_LEADER, 9)), &[rule]);
    breaks(add_fault(fault(kind::PARTITION_LEADER, 7)), &[]);
    breaks(add_fault(fault(kind::SWIZZLE, 9)), &[]);
    let with_write = |at_us: u64| {
        move |observations: &mut Observations| {
            observations.faults.push(fault(kind::PARTITION_LEADER, 9));
            let history = &mut observations.load.history;
            let id = history.begin(at_us - 1, put("b"));
            history.end(id, at_us, Outcome::Applied(7, vec![true]));
            observations
                .load
                .final_values
                .insert(KEY.to_vec(), Some((7, Bytes::from_static(b"b"))));
        }
    };
    breaks(with_write(6_000_000), &[]);
    // A write that was in progress when the fault began does not count.
    breaks(with_write(1_500_000), &[rule]);
    breaks(with_write(11_000_000), &[rule]);
}

#[test]
fn a_fault_that_hits_nothing_is_found() {
    let rule = "every fault had an effect";
    let cut = Fault { dropped_datagrams: 0, ..fault(kind::CUT, 1) };
    breaks(|observations| observations.faults.push(cut), &[rule]);
    let kill = Fault { stopped: 0, ..fault(kind::KILL_ONE, 1) };
    breaks(|observations| observations.faults.push(kill), &[rule]);
    let transferred = Fault { stopped: 0, ..fault(kind::LEADER_TRANSFERRED, 1) };
    breaks(|observations| observations.faults.push(transferred), &[]);
}

#[test]
fn a_lost_quorum_without_an_unknown_outcome_is_found() {
    let lose =
        |observations: &mut Observations| observations.faults.push(fault(kind::PAUSE_QUORUM, 5));
    breaks(lose, &["quorum loss causes unknown outcomes"]);
    breaks(
        |observations| {
            lose(observations);
            let id = observations.load.history.begin(5, put("c"));
            observations.load.history.end(id, 6, Outcome::Unknown);
        },
        &[],
    );
}

#[test]
fn a_changed_dataset_and_unreadable_keys_are_found() {
    let line = || vec!["bad".to_owned()];
    breaks(|observations| observations.dataset.wrong = line(), &["the dataset is unchanged"]);
    breaks(|observations| observations.dataset.written = 0, &["the dataset is unchanged"]);
    breaks(
        |observations| {
            observations.load.unread = line();
            observations.load.final_values.clear();
        },
        &["every key is readable at the end"],
    );
}

#[test]
fn a_clone_with_other_records_is_found() {
    let rule = &["clones have the expected records"];
    breaks(|observations| observations.clones.failures = vec!["bad".to_owned()], rule);
    // No comparison at all fails the check as well.
    breaks(|observations| observations.clones.rounds = 0, rule);
}

#[test]
fn unexpected_exits_log_lines_pins_memory_and_disk_are_found() {
    let line = || vec!["bad".to_owned()];
    breaks(|observations| observations.problems = line(), &["the scenario completed"]);
    breaks(|observations| observations.load.unexpected = line(), &["all responses are valid"]);
    breaks(|observations| observations.log_lines = line(), &["the logs report no defect"]);
    breaks(|observations| observations.pins = Some(line()), &["all pins are released"]);
    breaks(|observations| observations.bounds.memory = 9, &["memory is bounded"]);
    breaks(|observations| observations.bounds.disk = 9, &["disk is bounded"]);
}

#[test]
fn a_run_below_its_minimum_fails() {
    let minimum = Minimum { writes: 3, faults: 1, installed: 2, resumes_of_one: 2 };
    breaks(
        |observations| observations.minimum = minimum,
        &["enough writes", "enough faults", "enough transfers", "enough resumes of one transfer"],
    );
}

#[test]
fn a_step_of_an_upgrade_may_not_pause_longer_than_an_election() {
    let mut history = History::default();
    for (index, second) in (1..).zip([0, 2, 10, 11, 20, 23]) {
        acknowledged(&mut history, second * 1_000_000, put("a"), index, true);
    }
    let at = |kind, second: u64| {
        let began_us = second * 1_000_000 + 100;
        Fault { began_us, recovered_us: Some(began_us + 100), ..fault(kind, 0) }
    };
    let is_ok = |restart| {
        let faults = [at(kind::KILL_LEADER, 0), at(kind::NEW_RELEASE, restart)];
        let finding = check_upgrade_pauses(&history, &faults).unwrap();
        matches!(finding, Finding::Checked(check) if check.ok)
    };
    assert_eq!([is_ok(10), is_ok(20)], [true, false]);
    assert_eq!(check_upgrade_pauses(&history, &[at(kind::KILL_LEADER, 0)]), None);
}
