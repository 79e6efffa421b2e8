//! The expected result of a merge or a restore of one collection. Records may expire, and clients may
//! write to the target meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use bytes::Bytes;
use ratoon_model::types::{Code, Index, OnConflict};

use super::oracle::Records;
use crate::workloads::three_way::three_way;

pub struct Merge {
    pub began_index: Index,
    theirs: Records,
    kind: Kind,
    /// Keys without an expectation: one of their records expires, or a restore skips them.
    unknown: BTreeSet<Bytes>,
    /// Whether the merge may fail. A conflict that a later write removes may still fail it.
    may_conflict: bool,
}

pub enum Kind {
    /// A merge. Its base is `None` if the oracle has not seen it.
    Merge {
        clone: u64,
        base: Option<Records>,
        on_conflict: OnConflict,
    },
    Restore,
    /// A load (atomic import). The branches workload checks its result; here, only its atomicity is
    /// checked.
    Load,
}

/// The expected result for each key; `None` if the key is a conflict.
type Expected = BTreeMap<Bytes, Option<Option<(Bytes, bool)>>>;

impl Merge {
    pub fn new(began_index: Index, theirs: Records, kind: Kind) -> Merge {
        Merge { began_index, theirs, kind, unknown: BTreeSet::new(), may_conflict: false }
    }

    /// Expects nothing for these keys.
    pub fn ignoring(self, unknown: BTreeSet<Bytes>) -> Merge {
        Merge { unknown, ..self }
    }

    /// Records the target's content. Call it before each entry of the merge.
    pub fn observe(&mut self, ours: &Records) {
        let base = match &self.kind {
            Kind::Merge { base, .. } => base.as_ref(),
            Kind::Load => {
                self.may_conflict = true;
                return;
            }
            Kind::Restore => Some(ours),
        };
        let all = ours.iter().chain(&self.theirs).chain(base.into_iter().flatten());
        self.unknown.extend(all.filter(|(_, (_, expires))| *expires).map(|(key, _)| key.clone()));
        self.may_conflict |= base.is_none()
            || !self.unknown.is_empty()
            || self.expected(ours).values().any(Option::is_none);
    }

    fn expected(&self, ours: &Records) -> Expected {
        let (base, side) = match &self.kind {
            Kind::Merge { base: None, .. } | Kind::Load => return Expected::new(),
            Kind::Merge { base: Some(base), on_conflict, .. } => (base, *on_conflict),
            Kind::Restore => (ours, OnConflict::Theirs),
        };
        let sides = [base, ours, &self.theirs];
        let keys =
            sides.into_iter().flat_map(Records::keys).filter(|key| !self.unknown.contains(*key));
        keys.map(|key| (key.clone(), three_way(sides.map(|side| side.get(key).cloned()), side)))
            .collect()
    }

    pub fn check_failure(&self, code: Code) -> Result<()> {
        ensure!(
            code != Code::MergeConflict || self.may_conflict,
            "a merge reports a false conflict"
        );
        Ok(())
    }

    /// Checks the result, given the target before and after the last entry. Returns the clone with
    /// its next base.
    pub fn check_result(self, ours: &Records, merged: &Records) -> Result<Option<(u64, Records)>> {
        for (key, expected) in self.expected(ours) {
            ensure!(expected.is_some(), "a merge misses a conflict");
            ensure!(
                expected == Some(merged.get(&key).cloned()),
                "a merge must end with {expected:?} for {key:?}, not {merged:?}"
            );
        }
        Ok(match self.kind {
            Kind::Merge { clone, .. } => Some((clone, self.theirs)),
            Kind::Restore | Kind::Load => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(value: &'static str) -> Records {
        [("k".into(), (value.into(), false))].into()
    }

    #[test]
    fn a_merge_must_not_overwrite_a_write_that_came_after_its_beginning() {
        let kind =
            Kind::Merge { clone: 1, base: Some(records("base")), on_conflict: OnConflict::Refuse };
        let mut merge = Merge::new(1, records("theirs"), kind);
        merge.observe(&records("base"));
        assert!(merge.check_failure(Code::MergeConflict).is_err());
        merge.observe(&records("late"));
        assert!(merge.check_failure(Code::MergeConflict).is_ok());
        assert!(merge.check_result(&records("late"), &records("theirs")).is_err());
    }
}
