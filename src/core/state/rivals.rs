//! Split-brain protection: a cluster that has detected a rival takeover refuses writes.
//! `recovery/rivals.rs` explains how they detect each other.
//!
//! No command lifts the refusal: only the next takeover does.

use super::apply::Execution;
use super::audit::Audit;
use super::error::RequestError;
use crate::limits::RIVALS_MAX;
use crate::proto::internal::v1::TakeOver;
use crate::proto::v1::{CreateTagRequest, DropTagRequest};
use crate::types::{Code, Command, Failure, FileCommand, Index, Keyring, Name};

impl TakeOver {
    /// Whether `RecordRival` would record this epoch.
    pub fn is_new_rival(&self, epoch: Index) -> bool {
        let can_record = self.lineage.is_some() && self.rivals.len() < RIVALS_MAX;
        can_record && !self.includes(epoch) && !self.rivals.contains(&epoch)
    }
}

impl Keyring {
    /// The epochs of the other takeovers that this cluster has detected.
    pub fn rivals(&self) -> &[Index] {
        self.take_over.as_ref().map_or(&[], |take_over| &take_over.rivals)
    }

    /// Fails if the cluster has detected another takeover.
    pub fn require_no_rival(&self) -> Result<(), Failure> {
        if self.rivals().is_empty() {
            return Ok(());
        }
        let rivals: Vec<String> = self.rivals().iter().map(Index::to_string).collect();
        let message = format!(
            "the cluster was taken over twice, so it refuses writes: this side has epoch {}, and has met {}",
            self.epoch(),
            rivals.join(", ")
        );
        Err(Failure::new(Code::ReadOnly, message)
            .hint("an operator must choose one side: see `ratoon status`"))
    }
}

/// Whether a cluster executes the command although it has a rival. A command that is not listed is refused.
pub(super) fn runs_despite_rivals(command: &Command) -> bool {
    use Command::*;
    match command {
        // The operator reads and saves both sides.
        OpenSession(_) | SetSlot(_) | Backup(_) => true,
        CreateTag(CreateTagRequest { tag, .. }) | DropTag(DropTagRequest { tag, .. }) => {
            Name::parse("tag", tag).is_ok_and(|tag| tag.is_temporary_tag())
        }
        // The operator may need a new profile, or lock out an attacker.
        CreateClient(_) | UpdateClient(_) | DropClient(_) | CreateAccessToken(_)
        | RevokeAccessToken(_) | RotateAuthority(_) => true,
        // The nodes keep the data safe.
        CreateToken(_) | RevokeToken(_) | RedeemToken(_) | UpdateNode(_) | SetPin(_)
        | ReleasePin(_) | StepClock(_) | ComputeDigest(_) | Scrub(_) | RecordRival(_) => true,
        // Jobs may still report. Garbage collection is paused, because nobody can extend a clone or
        // a history now.
        ReplicationProgress(_) | ReportReplicationFailure(_) => true,
        File(file) => match &file.kind {
            Some(FileCommand::Add(add)) => !add.replaces.is_empty(),
            Some(FileCommand::Hold(_) | FileCommand::Sweep(_)) => true,
            _ => false,
        },
        _ => false,
    }
}

impl Execution<'_> {
    /// Records another takeover by its epoch.
    pub fn record_rival(&mut self, epoch: Index) -> Result<(), RequestError> {
        let mut keyring = Keyring::clone(&self.state.register.keyring);
        match &mut keyring.take_over {
            Some(take_over) if take_over.is_new_rival(epoch) => take_over.rivals.push(epoch),
            _ => return Ok(()),
        }
        self.put_keyring(keyring)?;
        self.starts_work = true;
        Ok(self.audit(Audit::access("meet rival", format!("epoch {epoch}")))?)
    }
}
