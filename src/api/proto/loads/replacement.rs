//! The limits of a replacing import. The cluster checks them for an atomic import. The client
//! checks them for an import in plain batches, and for a dry run.

use crate::proto::invalid;
use crate::types::{Code, Failure, validate_key};
use crate::v1::Replacement;
use crate::v1::replacement::RemovedMax;

const MILLION: u32 = 1_000_000;

/// What a replacement does to the records with its prefix.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Removals {
    /// The number of records before the replacement.
    pub existing: u64,
    pub removed: u64,
}

impl RemovedMax {
    /// No limit, for an input that is known to be complete.
    pub const ALL: RemovedMax = RemovedMax::PartsPerMillion(MILLION);
}

impl Replacement {
    /// Limits the removals to a tenth, unless the caller has set a limit or accepts even an empty
    /// input: most inputs look complete when they are truncated. Call it before the request is
    /// proposed, because in the Raft log a replacement without a limit has none.
    pub fn set_default_limit(&mut self) {
        if self.removed_max.is_none() && !self.allow_empty {
            self.removed_max = Some(RemovedMax::PartsPerMillion(MILLION / 10));
        }
    }

    pub fn validate(&self) -> Result<(), Failure> {
        if !self.prefix.is_empty() {
            validate_key(&self.prefix)?;
        }
        match self.removed_max {
            Some(RemovedMax::PartsPerMillion(parts)) if parts > MILLION => {
                Err(invalid("the limit of removals is above 100%"))
            }
            _ => Ok(()),
        }
    }

    /// Fails for a key outside the prefix.
    pub fn check_key(&self, key: &[u8]) -> Result<(), Failure> {
        if !key.starts_with(&self.prefix) {
            return Err(invalid("the input has a key without the prefix that it replaces"));
        }
        Ok(())
    }

    /// Fails with [`Code::EmptyInput`] if the input has no records, unless the replacement allows
    /// that.
    pub fn check_input(&self, records: u64) -> Result<(), Failure> {
        if records == 0 && !self.allow_empty {
            let message =
                "the input has no records, so it would remove everything that it replaces";
            return Err(Failure::new(Code::EmptyInput, message));
        }
        Ok(())
    }

    /// Fails with [`Code::TooManyRemoved`] if the replacement would remove more records than its
    /// limit permits.
    pub fn check_removals(&self, Removals { existing, removed }: Removals) -> Result<(), Failure> {
        let limit = match self.removed_max {
            None => return Ok(()),
            Some(RemovedMax::Records(records)) => records,
            Some(RemovedMax::PartsPerMillion(parts)) => {
                existing.saturating_mul(parts.into()) / u64::from(MILLION)
            }
        };
        if removed > limit {
            let message =
                format!("{removed} of {existing} records would be removed, the limit is {limit}");
            return Err(Failure::new(Code::TooManyRemoved, message));
        }
        Ok(())
    }
}
