//! The report of a run, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;

use hdrhistogram::Histogram;
use ratoon_harness::measure::shown;
use serde::{Deserialize, Serialize};

use super::checks::{Check, acknowledgements};
use super::course::Course;
use super::monitor::Transfer;
use super::picture;
use super::timeline::{Event, Fault};
use ratoon_history::{Effect, History, Outcome};

/// The row of operations during which there was no fault.
const NO_FAULT: &str = "(no fault)";
/// The highest latency that is recorded. Longer latencies are recorded as this value.
const LATENCY_US_MAX: u64 = 120_000_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Passed,
    /// A check failed.
    #[default]
    Failed,
    /// The workload met no fault. All checks passed.
    Incomplete,
}

/// Something that the verdict does not cover.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Unchecked {
    /// What is not covered. It may be the name of a check, which is then left out.
    pub what: String,
    pub why: String,
}

impl Unchecked {
    pub fn new(what: impl Into<String>, why: impl Into<String>) -> Unchecked {
        Unchecked { what: what.into(), why: why.into() }
    }
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub scenario: String,
    pub about: String,
    /// The seed, which determines every random choice.
    pub seed: u64,
    /// From the start of the load to the end of the checks.
    pub seconds: f64,
    pub verdict: Verdict,
    pub checks: Vec<Check>,
    pub unchecked: Vec<Unchecked>,
    /// Latencies by the kind of fault during which they were measured.
    pub latencies: Vec<Latencies>,
    /// Recovery times by the kind of fault.
    pub recoveries: Vec<Recovery>,
    pub totals: Totals,
    pub transfers: Vec<Transfer>,
    pub faults: Vec<Fault>,
    pub events: Vec<Event>,
    pub course: Course,
    /// The directory of data and logs, if they were kept.
    pub files: Option<PathBuf>,
}

/// Latencies of the operations that overlapped with faults of one kind.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Latencies {
    /// The kind of fault, or `(no fault)`.
    pub during: String,
    pub puts: Quantiles,
    pub gets: Quantiles,
    /// Operations that were not executed, or whose outcome is unknown.
    pub unanswered: u64,
}

#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Quantiles {
    pub count: u64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
}

/// Recovery times after the faults of one kind.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Recovery {
    pub kind: String,
    pub count: usize,
    /// From the end of a fault to the next acknowledged write.
    pub first_write: Quantiles,
    /// From the end of a fault until the cluster had recovered: all nodes healthy, or the pull
    /// making progress.
    pub healthy: Quantiles,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Totals {
    pub operations: usize,
    /// Operations that were not executed, or whose outcome is unknown.
    pub unanswered: usize,
    pub acknowledged: u64,
    /// Writes of unknown outcome.
    pub unknown: usize,
    /// Bytes that the proxies forwarded.
    pub proxied_bytes: u64,
    /// Datagrams that the proxies dropped on purpose.
    pub dropped_datagrams: u64,
    /// Elections since the start of a node; the maximum over all nodes.
    pub elections: u64,
}

fn quantiles(histogram: &Histogram<u64>) -> Quantiles {
    let ms = |us: u64| us as f64 / 1e3;
    Quantiles {
        count: histogram.len(),
        p50_ms: ms(histogram.value_at_quantile(0.5)),
        p99_ms: ms(histogram.value_at_quantile(0.99)),
        max_ms: ms(histogram.max()),
    }
}

fn empty() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("the bounds are constant and valid")
}

/// Latencies during one kind of fault.
struct Phase {
    puts: Histogram<u64>,
    gets: Histogram<u64>,
    unanswered: u64,
}

/// Latencies by the kind of fault during which they were measured.
pub fn latencies(history: &History, faults: &[Fault]) -> Vec<Latencies> {
    let mut phases: BTreeMap<&str, Phase> = BTreeMap::new();
    for operation in &history.operations {
        let Some((ended_us, outcome)) = &operation.ended else { continue };
        let overlaps = |fault: &&Fault| {
            fault.began_us <= *ended_us && fault.ended_us.is_none_or(|at| at >= operation.called_us)
        };
        let mut kinds: Vec<&str> =
            faults.iter().filter(overlaps).map(|fault| fault.kind.as_str()).collect();
        kinds.sort_unstable();
        kinds.dedup();
        if kinds.is_empty() {
            kinds.push(NO_FAULT);
        }
        for kind in kinds {
            let phase = phases.entry(kind).or_insert_with(|| Phase {
                puts: empty(),
                gets: empty(),
                unanswered: 0,
            });
            let took_us = (ended_us - operation.called_us).max(1);
            match (&operation.effect, outcome) {
                (_, Outcome::NotDone | Outcome::Unknown) => phase.unanswered += 1,
                (Effect::Get(_), _) => phase.gets.saturating_record(took_us),
                (Effect::Write(_), _) => phase.puts.saturating_record(took_us),
            }
        }
    }
    let summarize = |(during, phase): (&str, Phase)| Latencies {
        during: during.to_owned(),
        puts: quantiles(&phase.puts),
        gets: quantiles(&phase.gets),
        unanswered: phase.unanswered,
    };
    phases.into_iter().map(summarize).collect()
}

/// Recovery times by the kind of fault.
pub fn recoveries(history: &History, faults: &[Fault]) -> Vec<Recovery> {
    let acknowledged = acknowledgements(history);
    let mut kinds: BTreeMap<&str, (usize, Histogram<u64>, Histogram<u64>)> = BTreeMap::new();
    for fault in faults {
        let Some(ended_us) = fault.ended_us else { continue };
        let entry = kinds.entry(&fault.kind).or_insert_with(|| (0, empty(), empty()));
        entry.0 += 1;
        let next = acknowledged.partition_point(|at| *at < ended_us);
        if let Some(at) = acknowledged.get(next) {
            entry.1.saturating_record((at - ended_us).max(1));
        }
        if let Some(at) = fault.recovered_us {
            entry.2.saturating_record(at.saturating_sub(ended_us).max(1));
        }
    }
    let summarize = |(kind, (count, first, healthy)): (&str, _)| Recovery {
        kind: kind.to_owned(),
        count,
        first_write: quantiles(&first),
        healthy: quantiles(&healthy),
    };
    kinds.into_iter().map(summarize).collect()
}

impl Report {
    /// The human-readable report, without the events.
    pub fn text(&self) -> String {
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = self.write_text(&mut text);
        text
    }

    /// Returns only the checks that have failed, and the verdict.
    pub fn failures(&self) -> String {
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = self.write_checks(&mut text, |check| !check.ok);
        text
    }

    /// Returns a summary for users: what has happened in one line, the failed checks, what was not
    /// checked, and the verdict.
    pub fn summary(&self) -> String {
        let Totals { operations, unanswered, acknowledged, .. } = self.totals;
        let passed = self.checks.iter().filter(|check| check.ok).count();
        format!(
            "faults: {}; operations of the test clients: {operations}, with {acknowledged} acknowledged writes \
             and {unanswered} unanswered\n\
             {passed} of {} checks passed{}\n{}",
            self.faults.len(),
            self.checks.len(),
            match self.verdict {
                Verdict::Passed =>
                    ": no acknowledged write was lost, and all operations were linearizable",
                Verdict::Failed | Verdict::Incomplete => "",
            },
            self.failures(),
        )
    }

    /// The time series of the run, as SVG.
    pub fn picture(&self) -> String {
        let title = if self.about.is_empty() { &self.scenario } else { &self.about };
        picture::draw(title, &self.course, &self.faults)
    }

    fn write_text(&self, text: &mut String) -> std::fmt::Result {
        if self.latencies.is_empty() {
            return self.write_checks(text, |_| true);
        }

        writeln!(text, "\nlatencies, milliseconds")?;
        writeln!(
            text,
            "{:<36} {:>8} {:>8} {:>8} {:>9} {:>8} {:>8} {:>8} {:>9} {:>10}",
            "during", "puts", "p50", "p99", "max", "gets", "p50", "p99", "max", "unanswered"
        )?;
        for of in &self.latencies {
            let row = |q: &Quantiles| {
                format!("{:>8} {:>8.1} {:>8.1} {:>9.1}", q.count, q.p50_ms, q.p99_ms, q.max_ms)
            };
            let puts = row(&of.puts);
            let gets = row(&of.gets);
            writeln!(text, "{:<36} {puts} {gets} {:>10}", of.during, of.unanswered)?;
        }
        writeln!(
            text,
            "\nafter faults, seconds until the next acknowledged write; until recovery"
        )?;
        for of in &self.recoveries {
            let row = |q: &Quantiles| {
                format!("median {:.1}, most {:.1} (of {})", q.p50_ms / 1e3, q.max_ms / 1e3, q.count)
            };
            let first = row(&of.first_write);
            let healthy = row(&of.healthy);
            writeln!(text, "{:<36} {:>4} faults  {first}; {healthy}", of.kind, of.count)?;
        }
        let totals = &self.totals;
        writeln!(
            text,
            "\n{} operations, {} unanswered; {} writes acknowledged, {} of unknown outcome; proxies: \
             {} forwarded, {} datagrams dropped; {} elections\n",
            totals.operations,
            totals.unanswered,
            totals.acknowledged,
            totals.unknown,
            shown(totals.proxied_bytes),
            totals.dropped_datagrams,
            totals.elections
        )?;
        self.write_checks(text, |_| true)
    }

    fn write_checks(&self, text: &mut String, is_shown: fn(&&Check) -> bool) -> std::fmt::Result {
        for check in self.checks.iter().filter(is_shown) {
            let mark = if check.ok { "ok    " } else { "BROKEN" };
            let colon = if check.detail.is_empty() { "" } else { ": " };
            writeln!(text, "{mark} {}{colon}{}", check.name, check.detail)?;
        }
        for Unchecked { what, why } in &self.unchecked {
            writeln!(text, "not checked: {what} ({why})")?;
        }
        if let Some(files) = &self.files {
            writeln!(text, "data and logs are kept in {}", files.display())?;
        }
        write!(text, "{} after {:.0} s", self.verdict_text(), self.seconds)
    }

    /// Returns the verdict as text, with the names of the failed checks.
    pub(super) fn verdict_text(&self) -> String {
        let broken = self.checks.iter().filter(|check| !check.ok);
        let names: Vec<&str> = broken.map(|check| check.name.as_str()).collect();
        match self.verdict {
            Verdict::Passed => "passed".to_owned(),
            Verdict::Incomplete => "incomplete".to_owned(),
            Verdict::Failed => format!("FAILED: {}", names.join(", ")),
        }
    }

    pub fn verdict_of(checks: &[Check]) -> Verdict {
        if checks.iter().all(|check| check.ok) { Verdict::Passed } else { Verdict::Failed }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn fault(kind: &str, began_us: u64, ended_us: u64, recovered_us: u64) -> Fault {
        Fault {
            kind: kind.to_owned(),
            detail: String::new(),
            began_us,
            ended_us: Some(ended_us),
            recovered_us: Some(recovered_us),
            quorum: Default::default(),
            must_hit: Default::default(),
            dropped_datagrams: 0,
            stopped: 0,
        }
    }

    fn get(history: &mut History, called: u64, ended: u64, outcome: Outcome) {
        let id = history.begin(called, Effect::Get(b"k".to_vec()));
        history.end(id, ended, outcome);
    }

    #[test]
    fn an_operation_counts_for_every_fault_that_it_overlaps() {
        let mut history = History::default();
        get(&mut history, 1_000, 2_000, Outcome::Read(0, None));
        get(&mut history, 9_000, 21_000, Outcome::Read(0, None));
        get(&mut history, 15_000, 16_000, Outcome::NotDone);
        let faults = [fault("cut", 10_000, 20_000, 30_000), fault("kill", 20_500, 22_000, 23_000)];
        let found = latencies(&history, &faults);
        let of = |during: &str| found.iter().find(|it| it.during == during).unwrap().clone();
        assert_eq!(
            (of(NO_FAULT).gets.count, of("cut").gets.count, of("kill").gets.count),
            (1, 1, 1)
        );
        assert_eq!((of("cut").unanswered, of("kill").unanswered), (1, 0));
        assert!((11.9..12.1).contains(&of("kill").gets.p99_ms));
    }

    #[test]
    fn recovery_is_measured_from_the_end_of_a_fault() {
        let mut history = History::default();
        for at in [5_000, 26_000] {
            let existed = Vec::new();
            let id = history.begin(at - 1, Effect::Get(b"k".to_vec()));
            history.end(id, at, Outcome::Applied(1, existed));
        }
        let found = recoveries(&history, &[fault("cut", 1_000, 20_000, 50_000)]);
        assert_eq!(found[0].count, 1);
        assert!((5.9..6.1).contains(&found[0].first_write.max_ms));
        assert!((29.9..30.1).contains(&found[0].healthy.max_ms));
    }
}
