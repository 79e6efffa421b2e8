//! The commands that make replicas compare their states.

use ratoon_model::proto::internal::v1 as internal;
use ratoon_store::commands::cluster::describe_scrub;
use ratoon_store::commands::known;
use ratoon_store::transaction::audit::{self, Audit, AuditPart};
use ratoon_store::transaction::plan::{Planned, Rules};

use super::state;

/// Changes nothing, but fixes the index at which replicas compute a content digest.
pub fn compute_digest(_: internal::ComputeDigest) -> Planned<()> {
    Ok(Rules::operator().call(|tx| {
        tx.digest_due = true;
        Ok(())
    }))
}

pub fn scrub(message: internal::ScrubCommand) -> Planned<()> {
    let command = known(message.kind)?;
    Ok(Rules::operator().call(move |tx| {
        let is_event = state::scrub_command(tx, &command)?;
        if is_event && let Some((action, object)) = describe_scrub(&command) {
            // An operator must not be able to displace changes of access.
            audit::audit(tx, Audit { part: AuditPart::Data, ..Audit::access(action, object) })?;
        }
        Ok(())
    }))
}
