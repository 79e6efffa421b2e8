//! A restore to an earlier point keeps the revocations of a later one.
//!
//! The usual reason for such a restore is a stolen key, and the later point has its revocation.
//!
//! | what was taken away | stays away because |
//! |---|---|
//! | clients, keys, grants, tokens, S3 keys | `features/access/revocations.rs` revokes them again |
//! | backup destinations | they are forgotten again: a thief may have their key |
//! | remotes | they are suspended, because mirrors may still name them |
//! | nodes, join tokens | every restore ends them |
//! | the certificate authority | every restore succeeds the one in the newest manifest |

use std::collections::BTreeMap;

use ratoon_access::revocations::LaterAccess;
use ratoon_backups::messages::BackupRow;
use ratoon_backups::tables::BACKUPS;
use ratoon_mirrors::tables::REMOTES;
use ratoon_model::kv::{Batch, View};
use ratoon_model::proto::v1::Remote;
use ratoon_model::types::{Name, Register};
use ratoon_store::tables::COUNTERS;
use ratoon_store::transaction::overlay::Overlay;
use ratoon_store::transaction::{Transaction, hooks};
use ratoon_store::{RequestError, State};

use crate::FEATURES;

/// Whom a later state trusts.
pub struct Trusted {
    pub access: LaterAccess,
    backups: BTreeMap<String, BackupRow>,
    remotes: BTreeMap<Name, Remote>,
}

impl Trusted {
    pub fn read(view: &dyn View) -> Result<Trusted, RequestError> {
        let register = Register::clone(State::load(view, FEATURES)?.register());
        Ok(Trusted {
            access: LaterAccess::read(view, register)?,
            backups: BACKUPS.scan().all(view)?.into_iter().collect(),
            remotes: REMOTES.scan().all(view)?.into_iter().collect(),
        })
    }

    /// The writes that end the trust of a restored state in anyone else. They belong to no entry, so
    /// a new epoch must follow them.
    pub fn impose(&self, view: &dyn View) -> Result<Batch, RequestError> {
        let mut batch = Batch::default();
        let mut state = State::load(view, FEATURES)?;
        let applied = state.applied();
        self.revoke(&mut Transaction::at(&mut state, Overlay::new(view, &mut batch), applied))?;
        Ok(batch)
    }

    fn revoke(&self, tx: &mut Transaction<'_>) -> Result<(), RequestError> {
        self.access.impose(tx)?;
        for (url, row) in BACKUPS.scan().all(tx)? {
            if self.backups.get(&url).is_none_or(|later| later.key != row.key) {
                BACKUPS.delete(tx, &url);
            }
        }
        for (name, remote) in REMOTES.scan().all(tx)? {
            if self.remotes.get(&name).is_none_or(|later| later.key_pem != remote.key_pem) {
                REMOTES.put(tx, &name, &Remote { is_suspended: true, ..remote });
            }
        }

        // The locks and watches of revoked clients have ended, too.
        let may_overdraw = true;
        hooks::settle(tx, may_overdraw)?;
        COUNTERS.put(&mut tx.rows, &(), &tx.state.counters);
        Ok(())
    }
}
