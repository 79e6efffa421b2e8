//! The audit log: which client has changed what, at which index. It covers everything except the
//! writes of single records. Every node has the same rows.
//!
//! The audit log has several parts, each with a size limit. A full part evicts the oldest entry of
//! the client that has the most entries in it. So a client that floods it displaces only its own
//! entries, and the entries of clients that have even more.

use std::fmt::Display;

use ratoon_model::types::{Index, Scope, escape};

use super::Transaction;
use crate::error::StateError;
use crate::stored::{AuditEntry, AuditShare};
use crate::table::Table;
use crate::tables::{ACCESS_AUDIT, AUDIT_SHARES, CLONE_AUDIT, DATA_AUDIT};

/// Entries in each part of the audit log. A new entry beyond this evicts an old entry.
pub const AUDIT_ENTRIES_MAX: u64 = 100_000;

/// The line that a command adds to the audit log if it succeeds.
pub struct Audit {
    pub part: AuditPart,
    pub action: &'static str,
    pub object: String,
    /// Whether the command adds no line if a node has sent it in its own name.
    pub is_routine_for_nodes: bool,
    /// The collection or namespace that the command changes. If that is a disposable clone, the
    /// line goes to the part of the audit log for clones.
    pub subject: Option<Scope>,
}

impl Audit {
    /// A change of data by a client.
    pub fn data(action: &'static str, object: impl Display) -> Audit {
        Audit { part: AuditPart::Data, ..Audit::access(action, object) }.routine_for_nodes()
    }

    /// The creation of a clone by a client.
    pub fn new_clone(action: &'static str, object: impl Display) -> Audit {
        Audit { part: AuditPart::Clones, ..Audit::data(action, object) }
    }

    /// Names the only collection or namespace that the command changes.
    pub fn within(self, scope: impl Into<Scope>) -> Audit {
        Audit { subject: Some(scope.into()), ..self }
    }

    /// A change of access to the data, by a client or by a node.
    pub fn access(action: &'static str, object: impl Display) -> Audit {
        Audit {
            part: AuditPart::Access,
            action,
            object: object.to_string(),
            is_routine_for_nodes: false,
            subject: None,
        }
    }

    pub fn routine_for_nodes(self) -> Audit {
        Audit { is_routine_for_nodes: true, ..self }
    }
}

/// A range of keys as logs name it.
pub fn shown_range(start: &[u8], end: &[u8]) -> String {
    format!("from {:?} to {:?}", shortened(start), shortened(end))
}

pub fn shortened(key: &[u8]) -> String {
    const SHOWN_BYTES_MAX: usize = 64;
    if key.len() > SHOWN_BYTES_MAX { escape(&key[..SHOWN_BYTES_MAX]) + "..." } else { escape(key) }
}

/// Adds a line. The rules of a command usually name it; its effect calls this if only some
/// executions are worth a line.
pub fn audit(tx: &mut Transaction<'_>, audit: Audit) -> Result<(), StateError> {
    let Audit { part, action, object, is_routine_for_nodes, .. } = audit;
    let client = tx.client_name().to_owned();
    if client.is_empty() && is_routine_for_nodes {
        return Ok(());
    }
    let counters = &mut tx.state.counters;
    if counters.audited[part as usize] < AUDIT_ENTRIES_MAX {
        counters.audited[part as usize] += 1;
    } else {
        evict_from_largest_share(tx, part)?;
    }
    let key = ([part.tag()], client.clone());
    let share = AUDIT_SHARES.get(tx, &key)?.unwrap_or(AuditShare { entries: 0, from: tx.index() });
    AUDIT_SHARES.put(tx, &key, &AuditShare { entries: share.entries + 1, ..share });
    let entry = AuditEntry { unix_time: tx.time().unix, client, action: action.to_owned(), object };
    part.table().put(tx, &tx.index(), &entry);
    Ok(())
}

fn evict_from_largest_share(tx: &mut Transaction<'_>, part: AuditPart) -> Result<(), StateError> {
    let shares = AUDIT_SHARES.of(&[part.tag()]).all(tx)?;
    let largest = shares.into_iter().max_by_key(|(_, share)| share.entries);
    let Some((client, share)) = largest else { return Ok(()) };
    let oldest = first_audit_entry(tx, part, &client, share.from)?;
    part.table().delete(tx, &oldest);
    let key = ([part.tag()], client);
    match share.entries.saturating_sub(1) {
        0 => AUDIT_SHARES.delete(tx, &key),
        entries => AUDIT_SHARES.put(tx, &key, &AuditShare { entries, from: oldest + 1 }),
    }
    Ok(())
}

fn first_audit_entry(
    tx: &Transaction<'_>,
    part: AuditPart,
    client: &str,
    from: Index,
) -> Result<Index, StateError> {
    for row in part.table().scan().starting_at(&from).rows(tx) {
        let (index, entry) = row?;
        if entry.client == client {
            return Ok(index);
        }
    }
    Err(StateError::corrupt("the entries of the audit are miscounted"))
}

/// A part of the audit log. Each part has its own limit, so that the owner of a namespace cannot
/// displace changes of access.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum AuditPart {
    /// Namespaces, collections, tags and ranges.
    Data,
    /// Clients, tokens, nodes, the certificate authority and the clock.
    Access,
    /// The creation of clones, and what happens to those that are disposable.
    Clones,
}

impl AuditPart {
    pub const ALL: [AuditPart; 3] = [AuditPart::Data, AuditPart::Access, AuditPart::Clones];

    pub fn table(self) -> &'static Table<Index, AuditEntry> {
        match self {
            AuditPart::Data => &DATA_AUDIT,
            AuditPart::Access => &ACCESS_AUDIT,
            AuditPart::Clones => &CLONE_AUDIT,
        }
    }

    fn tag(self) -> u8 {
        self.table().scan().range.start[0]
    }
}
