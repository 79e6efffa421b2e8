//! The checks of every run: pure functions of what was observed. `checks_tests` has a failing
//! example for each.
//!
//! Every check says how much it has observed. Without an observation it cannot pass: see [`check`].

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use ratoon_harness::NodeNumber;
use ratoon_harness::measure::shown;
use ratoon_history::{Effect, History, Outcome, linearizable};
use ratoon_model::limits::{
    BITMAP_BYTES_INTERVAL, BULK_DATAGRAM_BYTES_MAX, CHUNK_BYTES_DEFAULT, PULL_STREAMS_DEFAULT,
};
use ratoon_model::types::{Action, Index};
use serde::{Deserialize, Serialize};

use super::clones::CloneRounds;
use super::kind::{self, Kind, MustHit, Quorum};
use super::load::{FinalValues, LoadResult};
use super::monitor::{Peak, Transfer};
use super::report::Unchecked;
use super::timeline::{Fault, seconds};

/// Maximum number of bytes that a source may send again because of one fault.
pub const RESENT_BYTES_MAX: u64 = CHUNK_BYTES_DEFAULT as u64 * PULL_STREAMS_DEFAULT as u64;
/// The proxies may count more bytes than the snapshot has. The permitted difference is the size of
/// the snapshot divided by this number. The difference consists of unnecessary QUIC
/// retransmissions, control frames, and the error of the proxies' estimate.
const WIRE_OVERHEAD_DIVISOR: u64 = 20;
/// A further permitted difference, in bytes, whatever the size of the snapshot. It covers the
/// manifest.
const WIRE_OVERHEAD_BYTES: u64 = 1 << 20;
/// Number of connections of a pull that may time out without a fault, because the machine is busy.
/// Each fault permits one more.
const TIMEOUTS_MAX: u64 = 2;
/// The cluster must acknowledge writes during a fault that lasts this long.
const PROGRESS_FAULT_US_MIN: u64 = 8_000_000;
/// Writes that are acknowledged this soon after the start of a fault do not count, because they may
/// have started before it.
const PROGRESS_DELAY_US: u64 = 3_000_000;
/// If there is no quorum for this long, clients with short timeouts get writes of unknown outcome.
const QUORUM_LOST_US_MIN: u64 = 4_000_000;
/// Maximum share of keys whose histories are too complex to check, in percent.
const UNDECIDED_PERCENT_MAX: u64 = 2;

// The names of the checks that do not apply to every run.
pub const DATASET: &str = "the dataset is unchanged";
pub const DIGESTS: &str = "digests are equal";
pub const MEMORY: &str = "memory is bounded";
pub const DISK: &str = "disk is bounded";
pub const PROGRESS: &str = "writes continue while a quorum is connected";

/// The content digest of one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeDigest {
    pub id: u64,
    /// The digest; empty if the node returned an error.
    pub digest: Vec<u8>,
}

/// The result of reading the dataset.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DatasetCheck {
    pub written: u64,
    /// The size of the values, which do not compress.
    pub bytes: u64,
    /// Missing and changed records, or why the dataset could not be read.
    pub wrong: Vec<String>,
}

/// What must have happened, so that the run proves something.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Minimum {
    pub writes: u64,
    pub faults: usize,
    /// Transfers whose snapshot was installed.
    pub installed: usize,
    /// Resumes of the transfer that was resumed most often.
    pub resumes_of_one: u64,
}

/// Everything that the checks need.
pub struct Observations {
    pub load: LoadResult,
    /// The results of the clone client.
    pub clones: CloneRounds,
    pub acknowledged: u64,
    /// One list per comparison, with the digests of all nodes at one index.
    pub digests: Vec<Vec<NodeDigest>>,
    pub transfers: Vec<Transfer>,
    pub faults: Vec<Fault>,
    /// Unexpected exits of processes, and expected events that did not happen in time.
    pub problems: Vec<String>,
    /// Log lines that show a bug.
    pub log_lines: Vec<String>,
    /// The number of log lines that were read.
    pub log_lines_read: usize,
    /// Pins that were not released; `None` if the cluster was too unhealthy to ask.
    pub pins: Option<Vec<String>>,
    /// The highest resource use of each node.
    pub peaks: BTreeMap<NodeNumber, Peak>,
    /// The limits for `peaks`.
    pub bounds: Peak,
    pub dataset: DatasetCheck,
    pub minimum: Minimum,
}

/// One rule and its result.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Check {
    pub name: String,
    pub ok: bool,
    /// Figures, or what violated the rule.
    pub detail: String,
}

/// What a run has shown about one rule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Finding {
    Checked(Check),
    Unchecked(Unchecked),
}

/// The number of things that a check has examined, and the name of one of them.
#[derive(Clone, Copy)]
pub struct Observed(pub usize, pub &'static str);

/// Makes a finding. A rule that holds only because there was nothing to examine has not passed.
pub fn check(name: &str, Observed(count, what): Observed, ok: bool, detail: String) -> Finding {
    if ok && count == 0 {
        return Finding::Unchecked(Unchecked::new(name, format!("there was no {what}")));
    }
    Finding::Checked(Check { name: name.to_owned(), ok, detail })
}

pub fn check_all(observations: &Observations) -> Vec<Finding> {
    let Observations { load, transfers, faults, .. } = observations;
    let history = &load.history;
    let run = Observed(1, "run");
    let responses = Observed(history.operations.len() - unanswered(history), "response");
    let keys = Observed(load.final_values.len(), "key");
    let log_lines = Observed(observations.log_lines_read, "log line");
    let mut findings = vec![
        expect_empty("the scenario completed", run, &observations.problems),
        expect_empty("all responses are valid", responses, &load.unexpected),
        expect_empty("every key is readable at the end", keys, &load.unread),
        check_lost(load),
        check_dataset(&observations.dataset),
        check_clones(&observations.clones),
        check_linearizable(history, responses),
        check_order(history),
        check_digests(&observations.digests),
        check_ended(transfers),
        check_resent(transfers, observations.dataset.bytes),
        check_discarded(transfers),
        check_pins(observations),
        expect_empty("the logs report no defect", log_lines, &observations.log_lines),
        check_most(MEMORY, observations, |peak| peak.memory),
        check_most(DISK, observations, |peak| peak.disk),
        check_faults_hit(faults),
        check_progress(history, faults),
    ];

    // These are requirements of particular scenarios, so other runs do not mention them.
    findings.extend(check_unknown_outcomes(history, faults));
    findings.extend(check_upgrade_pauses(history, faults));
    findings.extend(check_minimum(observations));
    findings
}

/// Passes if nothing is wrong.
fn expect_empty(name: &str, observed: Observed, wrong: &[String]) -> Finding {
    check(name, observed, wrong.is_empty(), wrong.join("\n"))
}

/// Like `expect_empty`, but reports a summary and only the first problems.
fn expect_empty_with(name: &str, observed: Observed, summary: String, wrong: &[String]) -> Finding {
    let first: String = wrong.iter().take(5).map(|line| format!("\n{line}")).collect();
    check(name, observed, wrong.is_empty(), summary + &first)
}

/// The number of operations that were not executed, or whose outcome is unknown.
pub fn unanswered(history: &History) -> usize {
    let is_unanswered = |operation: &&ratoon_history::Operation| {
        matches!(operation.ended, None | Some((_, Outcome::NotDone | Outcome::Unknown)))
    };
    history.operations.iter().filter(is_unanswered).count()
}

/// Checks the results of the clone client. At least one clone must have been compared.
fn check_clones(CloneRounds { rounds, failures }: &CloneRounds) -> Finding {
    let name = "clones have the expected records";
    let observed = Observed(*rounds as usize, "clone");
    match rounds {
        0 => check(name, observed, false, failures.join("\n")),
        _ => expect_empty_with(name, observed, format!("{rounds} rounds"), failures),
    }
}

fn check_pins(observations: &Observations) -> Finding {
    let name = "all pins are released";
    match &observations.pins {
        Some(pins) => expect_empty(name, each_transfer(&observations.transfers), pins),
        None => expect_empty(name, Observed(0, "healthy cluster to ask"), &[]),
    }
}

fn each_transfer(transfers: &[Transfer]) -> Observed {
    Observed(transfers.len(), "transfer")
}

/// Checks that the last acknowledged write of a key is readable at the end, unless a write of
/// unknown outcome replaced it.
fn check_lost(load: &LoadResult) -> Finding {
    let mut newest: BTreeMap<&[u8], (Index, Option<&Bytes>)> = BTreeMap::new();
    let mut unknown: BTreeSet<(&[u8], Option<&Bytes>)> = BTreeSet::new();
    for operation in &load.history.operations {
        let Effect::Write(batch) = &operation.effect else { continue };
        for write in &batch.writes {
            let value = match &write.action {
                Action::Put { value, .. } => Some(value),
                _ => None,
            };
            match operation.ended.as_ref().map(|(_, outcome)| outcome) {
                Some(Outcome::Applied(index, _)) => {
                    let last = newest.entry(&write.key).or_insert((*index, value));
                    if *index > last.0 {
                        *last = (*index, value);
                    }
                }
                Some(Outcome::Unknown) | None => {
                    unknown.insert((&write.key, value));
                }
                _ => {}
            }
        }
    }
    // A key that could not be read is not counted as lost.
    let read = newest.iter().filter(|(key, _)| load.final_values.contains_key(**key));
    let observed = Observed(read.clone().count(), "acknowledged write that could be read");
    let lost = read.filter_map(|(key, (version, value))| {
        describe_loss(key, *version, *value, &load.final_values, &unknown)
    });
    let lost: Vec<String> = lost.collect();
    let summary = format!("{} keys, {} lost", newest.len(), lost.len());
    expect_empty_with("no acknowledged write is lost", observed, summary, &lost)
}

/// Returns a message if the last acknowledged write of a key is lost.
fn describe_loss(
    key: &[u8],
    version: Index,
    value: Option<&Bytes>,
    final_values: &FinalValues,
    unknown: &BTreeSet<(&[u8], Option<&Bytes>)>,
) -> Option<String> {
    let found = final_values.get(key).and_then(Option::as_ref);
    let is_kept = match found {
        None => value.is_none() || unknown.contains(&(key, None)),
        Some((at, seen)) => {
            (*at == version && value == Some(seen))
                || (*at > version && unknown.contains(&(key, Some(seen))))
        }
    };
    let name = String::from_utf8_lossy(key);
    let at = found.map(|(at, _)| at);
    (!is_kept).then(|| format!("{name}: acknowledged at {version}, found {at:?}"))
}

fn check_linearizable(history: &History, responses: Observed) -> Finding {
    let name = "operations are linearizable";
    let operations = history.operations.len();
    let keys: BTreeSet<&[u8]> = history.operations.iter().flat_map(keys_of).collect();
    match linearizable::check(history) {
        Ok(undecided) => {
            let ok = 100 * undecided <= UNDECIDED_PERCENT_MAX * keys.len() as u64;
            let keys = keys.len();
            let detail = format!("{operations} operations, {keys} keys, {undecided} undecided");
            check(name, responses, ok, detail)
        }
        Err(error) => {
            check(name, responses, false, format!("{error:#}").chars().take(4_000).collect())
        }
    }
}

fn keys_of(operation: &ratoon_history::Operation) -> Vec<&[u8]> {
    match &operation.effect {
        Effect::Get(key) => vec![key],
        Effect::Write(batch) => batch.writes.iter().map(|write| &write.key[..]).collect(),
    }
}

/// Checks that a write that began after another was acknowledged has a higher log index, whatever
/// the keys.
fn check_order(history: &History) -> Finding {
    let mut ends: Vec<(u64, Index)> = Vec::new();
    for operation in &history.operations {
        if let Some((at, Outcome::Applied(index, _))) = &operation.ended {
            ends.push((*at, *index));
        }
    }
    ends.sort_unstable();
    let mut reached = 0;
    let mut next = 0;
    let mut wrong = Vec::new();
    for operation in &history.operations {
        while let Some((_, index)) = ends.get(next).filter(|(at, _)| *at < operation.called_us) {
            reached = reached.max(*index);
            next += 1;
        }
        if let Some((_, Outcome::Applied(index, _))) = &operation.ended
            && *index <= reached
        {
            wrong.push(format!("index {reached} was acknowledged before {operation:?} began"));
        }
    }
    let entries: BTreeSet<Index> = ends.iter().map(|(_, index)| *index).collect();
    let summary = format!("{} acknowledged writes in {} entries", ends.len(), entries.len());
    let observed = Observed(ends.len(), "acknowledged write");
    expect_empty_with("log order matches real-time order", observed, summary, &wrong)
}

fn check_digests(rounds: &[Vec<NodeDigest>]) -> Finding {
    let is_equal = |round: &&Vec<NodeDigest>| {
        round.iter().all(|node| !node.digest.is_empty() && node.digest == round[0].digest)
    };
    let unequal: Vec<String> =
        rounds.iter().filter(|round| !is_equal(round)).map(|round| format!("{round:?}")).collect();
    let most = rounds.iter().map(Vec::len).max().unwrap_or(0);
    let summary = format!("compared {} times, up to {most} nodes", rounds.len());
    let observed = Observed(rounds.len(), "comparison");
    match most {
        0 | 1 => check(DIGESTS, observed, false, summary),
        _ => expect_empty_with(DIGESTS, observed, summary, &unequal),
    }
}

fn check_dataset(dataset: &DatasetCheck) -> Finding {
    let summary = format!("{} records, {} wrong", dataset.written, dataset.wrong.len());
    let observed = Observed(dataset.written as usize, "record");
    match dataset.written {
        0 => check(DATASET, observed, false, summary),
        _ => expect_empty_with(DATASET, observed, summary, &dataset.wrong),
    }
}

/// Checks that every transfer has finished, unless the scenario abandoned it or the receiver no
/// longer needs it. After a failed transfer, the receiver must have a later transfer that was
/// installed, abandoned or no longer needed.
fn check_ended(transfers: &[Transfer]) -> Finding {
    let mut wrong = Vec::new();
    for transfer in transfers {
        let is_followed = transfers.iter().any(|other| {
            other.receiver == transfer.receiver
                && other.began_seconds > transfer.began_seconds
                && (other.is_installed() || other.is_abandoned || other.is_forgotten)
        });
        if transfer.is_live() {
            wrong.push(format!("not ended: {transfer:?}"));
        } else if has_failed(transfer) && !is_followed {
            wrong.push(format!("failed, and no transfer followed: {transfer:?}"));
        }
    }
    let count =
        |of: fn(&Transfer) -> bool| transfers.iter().filter(|transfer| of(transfer)).count();
    let summary = format!(
        "{} transfers: {} installed, {} superseded, {} failed, {} no longer needed, {} abandoned by \
         the scenario, {} not ended",
        transfers.len(),
        count(Transfer::is_installed),
        count(|it| it.is_final() && !it.is_installed() && !has_failed(it)),
        count(has_failed),
        count(|it| !it.is_final() && it.is_forgotten),
        count(|it| !it.is_final() && it.is_abandoned && !it.is_forgotten),
        count(Transfer::is_live),
    );
    expect_empty_with("every transfer ended", each_transfer(transfers), summary, &wrong)
}

fn has_failed(transfer: &Transfer) -> bool {
    transfer.is_final() && !transfer.failure.is_empty()
}

/// The pulls of each receiver, oldest first, in groups. A group ends with the first pull whose
/// snapshot is installed. The receiver resets its counters only between groups.
fn chains(transfers: &[Transfer]) -> Vec<Vec<&Transfer>> {
    let mut of_receivers: BTreeMap<u64, Vec<Vec<&Transfer>>> = BTreeMap::new();
    for transfer in transfers {
        let chains = of_receivers.entry(transfer.receiver).or_default();
        match chains.last_mut() {
            Some(chain) if chain.last().is_some_and(|last| !last.is_installed()) => {
                chain.push(transfer);
            }
            _ => chains.push(vec![transfer]),
        }
    }
    of_receivers.into_values().flatten().collect()
}

/// Checks the bytes that were sent again. After a fault, a source may send one chunk per stream
/// again, and after a power loss also the bytes that were not synced. This is checked twice: with
/// the payload that passed the proxies, and with the receiver's counters.
fn check_resent(transfers: &[Transfer], dataset_bytes: u64) -> Finding {
    let mut wrong = Vec::new();
    let mut passed = 0;
    let mut wanted = 0;
    let mut exact = 0;
    for chain in chains(transfers) {
        let sum = |of: fn(&Transfer) -> u64| chain.iter().map(|transfer| of(transfer)).sum::<u64>();
        let faults = sum(|it| it.faults);
        // On a busy machine a connection may time out without a fault, which has the effect of a
        // cut.
        let resumes = chain.iter().map(|it| it.resumes).max().unwrap_or(0);
        let timeouts = resumes.saturating_sub(faults);
        // An idle member takes the last key ranges over from a slow one, which costs as much.
        let take_overs = u64::from(chain.iter().any(|it| it.is_by_ranges));
        let cuts = faults + take_overs + timeouts.min(TIMEOUTS_MAX + faults);
        let bound = RESENT_BYTES_MAX * cuts + BITMAP_BYTES_INTERVAL * sum(|it| it.power_losses);
        let payload = sum(|it| it.payload_bytes);
        let total = sum(|it| it.total_bytes);
        let received = chain.iter().map(|it| it.received_bytes).max().unwrap_or(0);
        // QUIC resends the datagrams that the operating system dropped at a full socket. They
        // passed the proxies and did not arrive.
        let overflowed = sum(|it| it.overflowed_datagrams) * u64::from(BULK_DATAGRAM_BYTES_MAX);
        let overflowed = overflowed.min(payload.saturating_sub(received));
        let over = payload.saturating_sub(total + overflowed);
        let figures = || {
            format!(
                "node {}: {payload} bytes passed the proxies for a snapshot of {total}, {overflowed} \
                 of them were dropped at a full socket: {over} too many, allowed {bound} for {cuts} \
                 faults",
                chain[0].node
            )
        };
        if chain.iter().any(|it| it.resent_bytes > bound) {
            wrong.push(format!("by the receiver's counters: {:?}", chain.last()));
        }
        if chain.iter().any(|it| it.has_other_payload) {
            continue;
        }
        passed += payload;
        wanted += total;
        exact += 1;
        if over > bound + total / WIRE_OVERHEAD_DIVISOR + WIRE_OVERHEAD_BYTES {
            wrong.push(figures());
        }
        // The receiver counts chunks before compression, which can shrink all but the dataset.
        let compressible: u64 =
            chain.iter().map(|it| it.total_bytes.saturating_sub(dataset_bytes)).sum();
        if payload + payload / WIRE_OVERHEAD_DIVISOR + WIRE_OVERHEAD_BYTES + compressible < received
        {
            wrong.push(format!("{}, but the receiver counted {received}", figures()));
        }
    }
    let mut summary = format!(
        "the receivers counted {} resent in {} resumes",
        shown(transfers.iter().map(|it| it.resent_bytes).sum()),
        transfers.iter().map(|it| it.resumes).sum::<u64>(),
    );
    if exact > 0 {
        summary += &format!(
            "; {} passed the proxies for snapshots of {}, in {exact} pulls over links without \
             random loss",
            shown(passed),
            shown(wanted),
        );
    }
    expect_empty_with("resent bytes are bounded", each_transfer(transfers), summary, &wrong)
}

/// Checks that a receiver has discarded only what it pulled of snapshots that were not installed.
fn check_discarded(transfers: &[Transfer]) -> Finding {
    let mut wrong = Vec::new();
    let mut total = 0;
    for chain in chains(transfers) {
        let mut others = 0;
        let mut known = 0;
        for transfer in chain {
            let discarded = transfer.discarded_bytes;
            let own = if transfer.is_installed() { 0 } else { transfer.total_bytes };
            if discarded > others + own {
                let pulled = others + own;
                wrong.push(format!(
                    "more than {pulled} bytes of uninstalled snapshots: {transfer:?}"
                ));
            }
            others += own;
            known = discarded.max(known);
        }
        total += known;
    }
    let summary = format!("{} discarded in {} transfers", shown(total), transfers.len());
    let name = "discarded bytes are accounted for";
    expect_empty_with(name, each_transfer(transfers), summary, &wrong)
}

fn check_most(name: &str, observations: &Observations, of: fn(&Peak) -> u64) -> Finding {
    let most = observations.peaks.values().map(of).max().unwrap_or(0);
    let bound = of(&observations.bounds);
    let ok = most > 0 && most <= bound;
    let detail = format!("at most {} on one node, allowed {}", shown(most), shown(bound));
    check(name, Observed(observations.peaks.len(), "node"), ok, detail)
}

/// The times at which writes were acknowledged, sorted.
pub fn acknowledgements(history: &History) -> Vec<u64> {
    let times = history.operations.iter().filter_map(|operation| match &operation.ended {
        Some((at, Outcome::Applied(..))) => Some(*at),
        _ => None,
    });
    let mut times: Vec<u64> = times.collect();
    times.sort_unstable();
    times
}

/// Checks that writes are acknowledged during every long fault that leaves a quorum.
fn check_progress(history: &History, faults: &[Fault]) -> Finding {
    let acknowledged = acknowledgements(history);
    let mut checked = 0;
    let mut wrong = Vec::new();
    for fault in faults.iter().filter(|fault| fault.quorum == Quorum::Kept) {
        let ended_us = fault.ended_us.unwrap_or(fault.began_us);
        if ended_us - fault.began_us < PROGRESS_FAULT_US_MIN {
            continue;
        }
        checked += 1;
        let first = acknowledged.partition_point(|at| *at < fault.began_us + PROGRESS_DELAY_US);
        if acknowledged.get(first).is_none_or(|at| *at > ended_us) {
            let from = seconds(fault.began_us);
            let to = seconds(ended_us);
            wrong.push(format!("{} from {from:.1} s to {to:.1} s, {}", fault.kind, fault.detail));
        }
    }
    let summary =
        format!("{checked} long faults that left a quorum, {} without any write", wrong.len());
    let observed = Observed(checked, "fault that lasted 8 s and surely left a quorum");
    expect_empty_with(PROGRESS, observed, summary, &wrong)
}

/// Checks that no step of an upgrade stops the writes for longer than the loss of the leader does.
/// Returns `None` if the run has no upgrade.
pub fn check_upgrade_pauses(history: &History, faults: &[Fault]) -> Option<Finding> {
    let acknowledged = acknowledgements(history);
    let longest_pause_us = |kinds: &[Kind]| {
        let chosen = faults.iter().filter(|fault| kinds.iter().any(|kind| kind.name == fault.kind));
        let pauses = chosen.flat_map(|fault| {
            let over_us = fault.recovered_us.unwrap_or(u64::MAX);
            let overlaps = move |pair: &&[u64]| pair[1] >= fault.began_us && pair[0] <= over_us;
            acknowledged.windows(2).filter(overlaps).map(|pair| pair[1] - pair[0])
        });
        pauses.max()
    };
    let upgrade_us = longest_pause_us(&[kind::NEW_RELEASE, kind::FINALIZE])?;
    let election_us = longest_pause_us(&[kind::KILL_LEADER]).unwrap_or(0);
    let [upgrade, election] = [upgrade_us, election_us].map(seconds);
    let detail = format!(
        "at most {upgrade:.2} s without a write; {election:.2} s after a kill of the leader"
    );
    let observed = Observed(acknowledged.len(), "acknowledged write");
    Some(check(
        "an upgrade pauses less than an election",
        observed,
        upgrade_us <= election_us,
        detail,
    ))
}

/// Checks that every fault hit what its kind must hit. Otherwise the run proves less than it
/// reports.
fn check_faults_hit(faults: &[Fault]) -> Finding {
    let has_missed = |fault: &&Fault| match fault.must_hit {
        MustHit::Datagrams => fault.dropped_datagrams == 0,
        MustHit::Processes => fault.stopped == 0,
        MustHit::Nothing => false,
    };
    let missed: Vec<String> =
        faults.iter().filter(has_missed).map(|it| format!("{}: {}", it.kind, it.detail)).collect();
    let sum = |of: fn(&Fault) -> u64| faults.iter().map(of).sum::<u64>();
    let summary = format!(
        "{} datagrams dropped and {} processes stopped in {} faults",
        sum(|it| it.dropped_datagrams),
        sum(|it| it.stopped),
        faults.len()
    );
    expect_empty_with(
        "every fault had an effect",
        Observed(faults.len(), "fault"),
        summary,
        &missed,
    )
}

/// Checks that some writes have an unknown outcome if there was no quorum for long. Otherwise the
/// run would not test writes that the cluster applies after their client has given up.
fn check_unknown_outcomes(history: &History, faults: &[Fault]) -> Option<Finding> {
    let lost: Vec<(u64, u64)> = faults
        .iter()
        .filter(|fault| fault.quorum == Quorum::Lost)
        .map(|fault| (fault.began_us, fault.ended_us.unwrap_or(fault.began_us)))
        .filter(|(from, to)| to - from >= QUORUM_LOST_US_MIN)
        .collect();
    let is_unknown = |operation: &&ratoon_history::Operation| {
        matches!(operation.effect, Effect::Write(_))
            && operation.ended.as_ref().is_none_or(|(_, it)| *it == Outcome::Unknown)
    };
    let unknown = history.operations.iter().filter(is_unknown).count();
    let summary = format!("{unknown} writes of unknown outcome, {} long quorum losses", lost.len());
    let observed = Observed(lost.len(), "long quorum loss");
    (!lost.is_empty())
        .then(|| check("quorum loss causes unknown outcomes", observed, unknown > 0, summary))
}

fn check_minimum(observations: &Observations) -> Vec<Finding> {
    let Minimum { writes, faults, installed, resumes_of_one } = observations.minimum;
    let ended = observations.transfers.iter().filter(|transfer| transfer.is_installed()).count();
    let resumes = observations.transfers.iter().map(|transfer| transfer.resumes).max().unwrap_or(0);
    let at_least = |name: &str, found: u64, required: u64| {
        let detail = format!("{found}, required {required}");
        let observed = Observed(found as usize, "such event");
        (required > 0).then(|| check(name, observed, found >= required, detail))
    };
    let checks = [
        at_least("enough writes", observations.acknowledged, writes),
        at_least("enough faults", observations.faults.len() as u64, faults as u64),
        at_least("enough transfers", ended as u64, installed as u64),
        at_least("enough resumes of one transfer", resumes, resumes_of_one),
    ];
    checks.into_iter().flatten().collect()
}
