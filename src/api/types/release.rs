//! Releases and feature levels. docs/compatibility.md explains them.
//!
//! A cluster has one *feature level*, which says what its entries write. Each release supports a range of levels.

use std::fmt;

use super::{Code, Failure};

pub use crate::v1::FeatureLevels;

/// The formats and the behaviour that all nodes of a cluster have agreed on.
pub type FeatureLevel = u32;

/// The level of 0.5, and the lowest at which a node runs. Older data is migrated to it.
pub const FIRST_LEVEL: FeatureLevel = 4;

/// The level of 0.6.
pub const NEWEST_LEVEL: FeatureLevel = 5;

/// The level to which tests upgrade. No real release supports it.
pub const TEST_LEVEL: FeatureLevel = NEWEST_LEVEL + 1;

/// A behaviour that a cluster has only from some level on, because the nodes of earlier releases
/// would apply it differently.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Capability {
    /// The log records the processes that write outside the cluster, so that a copy is recognised.
    Incarnations,
    /// An access token records the token with which it was made.
    TokenParents,
    /// A grant that names a namespace ends with it.
    GrantsEndWithNamespace,
    /// The old versions that a clone keeps count for its own namespace.
    ClonesPayForHistory,
    /// A mirror that a writer feeds has a history of 30 days, even if it is no archive.
    FedMirrorsKeepHistory,
    /// A version records that an increment wrote it.
    MarkedIncrements,
    /// A step of the time of day hides records from writes as from reads, and never deletes anything.
    ExpiryByTimeOfDay,
    /// The range deletions of a layer have an index, so that it can have many.
    IndexedRangeDeletions,
    /// The entries in the log of a collection say where its oldest one is.
    FloorOfLog,
    /// Large values are in blob files, and so snapshots have such files.
    ValuesApart,
    /// Every entry writes the row of the counters, even if they are unchanged. Only for tests.
    CountersInEveryEntry,
}

impl Capability {
    /// Whether a cluster at `level` has it. Nothing else selects a behaviour by the level.
    pub fn is_in(self, level: FeatureLevel) -> bool {
        let since = match self {
            Capability::Incarnations => 5,
            Capability::TokenParents => 5,
            Capability::GrantsEndWithNamespace => 5,
            Capability::ClonesPayForHistory => 5,
            Capability::FedMirrorsKeepHistory => 5,
            Capability::MarkedIncrements => 5,
            Capability::ExpiryByTimeOfDay => 5,
            Capability::IndexedRangeDeletions => 5,
            Capability::FloorOfLog => 5,
            Capability::ValuesApart => 5,
            Capability::CountersInEveryEntry => TEST_LEVEL,
        };
        level >= since
    }
}

/// A version of the binary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Release {
    /// Like `0.5.0`.
    pub version: &'static str,
    /// The levels at which it can run a node, and restore a backup.
    pub levels: FeatureLevels,
}

impl Release {
    /// The release of this build. The test binary `ratoon-faulty` plays the next release.
    pub const THIS: Release = Release {
        version: env!("CARGO_PKG_VERSION"),
        levels: FeatureLevels {
            lowest: FIRST_LEVEL,
            highest: if cfg!(feature = "faults") { TEST_LEVEL } else { NEWEST_LEVEL },
        },
    };

    /// The release to which the simulation and unit tests upgrade.
    pub const NEXT: Release = Release {
        version: "next",
        levels: FeatureLevels { lowest: FIRST_LEVEL, highest: TEST_LEVEL },
    };

    /// Fails with [`Code::Incompatible`] unless it supports the level of `subject`, like "the backup".
    pub fn require(&self, subject: impl fmt::Display, level: FeatureLevel) -> Result<(), Failure> {
        self.levels.require(format_args!("ratoon {}", self.version), subject, level)
    }
}

impl FeatureLevels {
    /// Whether `level` is in this range.
    pub fn contains(&self, level: FeatureLevel) -> bool {
        (self.lowest..=self.highest).contains(&level)
    }

    /// Like [`Release::require`], for a `program` of which only the levels are known.
    pub fn require(
        &self,
        program: impl fmt::Display,
        subject: impl fmt::Display,
        level: FeatureLevel,
    ) -> Result<(), Failure> {
        if self.contains(level) {
            return Ok(());
        }
        let hint = if level > self.highest {
            format!(
                "use a newer release, which supports level {level}; after `ratoon cluster upgrade \
                 --finalize`, an older one can only restore an earlier backup"
            )
        } else {
            format!(
                "use an older release, which supports level {level}, and run `ratoon cluster upgrade \
                 --finalize` with it first"
            )
        };
        let message = format!("{subject} has feature level {level}, but {program} supports {self}");
        Err(Failure::new(Code::Incompatible, message).hint(hint))
    }
}

/// Like "level 4", or "levels 4 to 5".
impl fmt::Display for FeatureLevels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            FeatureLevels { lowest, highest } if lowest == highest => write!(f, "level {lowest}"),
            FeatureLevels { lowest, highest } => write!(f, "levels {lowest} to {highest}"),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_level_outside_the_range_is_refused_with_the_way_out() {
        let release = Release { version: "7.0.0", levels: FeatureLevels { lowest: 6, highest: 7 } };
        let require = |level| release.require("the backup", level);
        assert_eq!([require(6), require(7)], [Ok(()), Ok(())]);
        let too_new = require(8).unwrap_err();
        assert_eq!(
            too_new.message,
            "the backup has feature level 8, but ratoon 7.0.0 supports levels 6 to 7"
        );
        assert!(too_new.hint.starts_with("use a newer release"));
        assert!(require(5).unwrap_err().hint.starts_with("use an older release"));
    }
}
