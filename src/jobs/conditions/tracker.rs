//! Turns findings into health conditions, with debouncing so that brief disturbances are not
//! reported.
//!
//! | a finding | becomes |
//! |---|---|
//! | is new, or has made progress | pending |
//! | is pending, and has lasted for the grace period of its code | a condition |
//! | is absent | forgotten; a measurement that varies must first be absent for a while |
//! | is absent only because its rule cannot see it at present | an *undecided* condition, if it was one |
//!
//! An undecided condition stays in all lists, so that its alert does not resolve.

use std::collections::BTreeMap;
use std::time::Duration;

use ratoon_model::proto::v1::HealthCondition;
use ratoon_model::types::{ConditionCode, Instant};

use super::{Finding, advice};

const LINGER: Duration = Duration::from_secs(12);

#[derive(PartialEq, Debug)]
pub(super) enum Change {
    Began(HealthCondition),
    Ended(HealthCondition),
}

#[derive(Default)]
pub(super) struct Tracker(BTreeMap<(ConditionCode, String), Tracked>);

struct Tracked {
    finding: Finding,
    first_seen: Instant,
    last_seen: Instant,
    is_condition: bool,
    is_undecided: bool,
}

impl Tracked {
    fn age(&self, now: Instant) -> Duration {
        let known = self.finding.age.saturating_add(now - self.last_seen);
        known.max(now - self.first_seen)
    }

    fn condition(&self, now: Instant) -> HealthCondition {
        let mut condition = self.finding.condition(self.age(now));
        if self.is_undecided {
            condition.message.insert_str(0, "last known: ");
            advice::UNDECIDED.clone_into(&mut condition.advice);
        }
        condition
    }

    fn has_ended(&self, now: Instant, linger: Duration, found: Option<&Finding>) -> bool {
        use ConditionCode::{ChannelLossy, CommitsSlow, DiskSlow};
        match found {
            Some(found) => found.progress != self.finding.progress,
            None if self.is_undecided => false,
            None if matches!(self.finding.code, ChannelLossy | CommitsSlow | DiskSlow) => {
                self.last_seen + linger <= now
            }
            None => true,
        }
    }
}

impl Tracker {
    /// Updates the tracked findings, and returns which conditions have changed. `findings` must be
    /// everything that is true now. If several have the same code and subject, the last counts.
    /// `is_undecided` says whether an earlier finding may still be true although it is absent.
    pub fn update(
        &mut self,
        now: Instant,
        delay_max: Duration,
        findings: Vec<Finding>,
        is_undecided: impl Fn(&Finding) -> bool,
    ) -> Vec<Change> {
        let found: BTreeMap<_, _> = findings
            .into_iter()
            .map(|finding| ((finding.code, finding.subject.clone()), finding))
            .collect();

        for ((code, subject), tracked) in &mut self.0 {
            let is_found = |code: &ConditionCode| found.contains_key(&(*code, subject.clone()));
            tracked.is_undecided = tracked.is_condition
                && !is_found(code)
                && (hidden_by(*code).iter().any(is_found) || is_undecided(&tracked.finding));
        }

        let linger = LINGER.min(delay_max);
        let ended =
            self.0.extract_if(.., |key, tracked| tracked.has_ended(now, linger, found.get(key)));
        let ended = ended.filter(|(_, tracked)| tracked.is_condition);
        let mut changes: Vec<Change> =
            ended.map(|(_, tracked)| Change::Ended(tracked.condition(now))).collect();

        for (key, finding) in found {
            let (first_seen, was_condition) = self
                .0
                .get(&key)
                .map_or((now, false), |known| (known.first_seen, known.is_condition));
            let mut tracked = Tracked {
                finding,
                first_seen,
                last_seen: now,
                is_condition: was_condition,
                is_undecided: false,
            };
            if !was_condition && tracked.age(now) >= tracked.finding.code.grace().min(delay_max) {
                tracked.is_condition = true;
                changes.push(Change::Began(tracked.condition(now)));
            }
            self.0.insert(key, tracked);
        }
        changes
    }

    pub fn conditions(&self, now: Instant) -> impl Iterator<Item = HealthCondition> {
        self.0
            .values()
            .filter(|tracked| tracked.is_condition)
            .map(move |tracked| tracked.condition(now))
    }
}

/// The codes that the rules report instead of `code`, if both are true of one subject.
fn hidden_by(code: ConditionCode) -> &'static [ConditionCode] {
    use ConditionCode::*;
    match code {
        DiskFilling => &[DiskFull],
        ClockUnconfirmed => &[ClockJumped],
        CertificateExpiring => &[CertificateExpired],
        StateCorrupt => &[RepairFailing],
        BackupLate => &[BackupFailing],
        WatchLost => &[MirrorBehind],
        MirrorDisconnected => &[CopyFailed],
        MirrorEmpty => &[MirrorFailing, MirrorDiverged],
        MirrorFailing => &[MirrorDisconnected, MirrorDiverged, CopyFailed],
        MirrorLagging => &[MirrorDisconnected, MirrorFailing, MirrorDiverged, CopyFailed],
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One character for each second: `x` is the finding, a digit is the finding with this progress,
    /// `.` is none, and `?` is none while the rule cannot see it. In the result, `B` and `E` are the
    /// beginning and the end of a condition.
    fn changes(finding: &Finding, seconds: &str) -> String {
        let mut tracker = Tracker::default();
        let step = |(second, sign): (u64, char)| {
            let progress = sign.to_digit(10).unwrap_or(0).into();
            let found = sign.is_alphanumeric().then(|| finding.clone().unless_changing(progress));
            match tracker.update(
                Instant::from_millis(second * 1_000),
                Duration::MAX,
                Vec::from_iter(found),
                |_| sign == '?',
            )[..]
            {
                [] => '.',
                [Change::Began(_)] => 'B',
                [Change::Ended(_)] => 'E',
                _ => '?',
            }
        };
        (0..).zip(seconds.chars()).map(step).collect()
    }

    fn finding(code: ConditionCode) -> Finding {
        Finding::new(code, "node 1", String::new())
    }

    #[test]
    fn a_finding_must_last_for_its_grace_and_is_then_reported_once() {
        assert_eq!(
            changes(&finding(ConditionCode::NoLeader), "xxxx.xxxxxxxx.."),
            "..........B..E."
        );
    }

    #[test]
    fn progress_begins_the_grace_again_and_ends_a_condition() {
        assert_eq!(changes(&finding(ConditionCode::NoLeader), "1112222222333"), "........B.E..");
    }

    #[test]
    fn a_restart_does_not_hide_what_is_known_to_be_old() {
        assert_eq!(
            changes(
                &finding(ConditionCode::MirrorDisconnected).aged(Duration::from_secs(30)),
                "x."
            ),
            "BE"
        );
    }

    #[test]
    fn a_varying_measurement_neither_flaps_nor_counts_when_it_is_a_single_peak() {
        let slow = finding(ConditionCode::DiskSlow);
        assert_eq!(changes(&slow, "x...x.....x..x............."), "..........B..............E.");
        assert_eq!(changes(&slow, "xx..............."), ".................");
    }

    #[test]
    fn what_cannot_be_seen_neither_begins_nor_ends() {
        let finding = finding(ConditionCode::NoLeader);
        assert_eq!(changes(&finding, "xxxxxx???x??."), ".....B......E");
        assert_eq!(changes(&finding, "xxx???x."), "........");
    }

    #[test]
    fn a_condition_that_a_worse_one_hides_ends_with_that_one() {
        let mut tracker = Tracker::default();
        tracker.update(
            Instant::ZERO,
            Duration::MAX,
            vec![finding(ConditionCode::DiskFilling)],
            |_| false,
        );

        let changes = tracker.update(
            Instant::from_millis(1),
            Duration::MAX,
            vec![finding(ConditionCode::DiskFull)],
            |_| false,
        );
        assert!(matches!(changes[..], [Change::Began(_)]), "{changes:?}");
        let advised: Vec<_> =
            tracker.conditions(Instant::from_millis(1)).map(|condition| condition.advice).collect();
        assert_eq!(advised, [ConditionCode::DiskFull.advice(), advice::UNDECIDED]);

        let changes = tracker.update(Instant::from_millis(2), Duration::MAX, Vec::new(), |_| false);
        assert!(matches!(changes[..], [Change::Ended(_), Change::Ended(_)]), "{changes:?}");
    }
}
