//! Split-brain protection: a cluster refuses writes once it has met a rival takeover, or has found
//! itself to be a copy. `jobs/host/markers` explains how it finds out.
//!
//! No command lifts the refusal: only the next takeover does.

use ratoon_model::proto::internal::v1::Fork;
use ratoon_model::proto::v1::{CreateTagRequest, DropTagRequest};
use ratoon_model::types::{Command, FileCommand, Index, Keyring, Name};

use super::keyring;
use crate::error::RequestError;
use crate::stored::AtIndex;
use crate::tables::DISMISSED_COPIES;
use crate::transaction::Transaction;
use crate::transaction::audit::{self, Audit};

/// Whether a cluster executes the command although it has a rival. A command that is not listed is refused.
pub(crate) fn runs_despite_rivals(command: &Command) -> bool {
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
        // The other side must learn of this one.
        AdvanceIncarnation(_) | RecordFork(_) => true,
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

/// Records another takeover by its epoch.
pub fn record_rival(tx: &mut Transaction<'_>, epoch: Index) -> Result<(), RequestError> {
    let mut keyring = Keyring::clone(&tx.state.register.keyring);
    match &mut keyring.take_over {
        Some(take_over) if take_over.is_new_rival(epoch) => take_over.rivals.push(epoch),
        _ => return Ok(()),
    }
    keyring::put_keyring(tx, keyring)?;
    tx.starts_work = true;
    Ok(audit::audit(tx, Audit::access("meet rival", format!("epoch {epoch}")))?)
}

/// Records that the cluster is a copy. Only the first evidence is kept.
pub fn record_fork(tx: &mut Transaction<'_>, fork: Fork) -> Result<(), RequestError> {
    if tx.state.register.keyring.fork.is_some() {
        return Ok(());
    }
    let audit = Audit::access("stop as a copy", &fork.url);
    let keyring = Keyring { fork: Some(fork), ..Keyring::clone(&tx.state.register.keyring) };
    keyring::put_keyring(tx, keyring)?;
    Ok(audit::audit(tx, audit)?)
}

/// Records that the objects of a copy need not be kept.
pub fn dismiss_copy(tx: &mut Transaction<'_>, incarnation: u64) {
    let dismissal = AtIndex { index: tx.index() };
    DISMISSED_COPIES.put(tx, &incarnation, &dismissal);
}
