//! The audit: which client has changed what, at which index. It covers everything except the writes of
//! single records. Every node has the same rows.

use std::fmt::Display;

use crate::codec::stored::AuditEntry;
use crate::limits::AUDIT_ENTRIES_MAX;
use crate::types::Reply;

use super::apply::Execution;
use super::error::StateError;
use super::key::{AuditPart, Key};
use super::rows;

/// The line that a command adds to the audit if it succeeds.
pub struct Audit {
    pub part: AuditPart,
    pub action: &'static str,
    pub object: Describe,
    /// The command adds no line if a node has sent it in its own name.
    pub is_routine_for_nodes: bool,
}

/// Names what the command has changed. None: this reply adds no line.
type Describe = Box<dyn FnOnce(&Reply) -> Option<String> + Send>;

impl Audit {
    /// A change of data by a client.
    pub fn data(action: &'static str, object: impl Display) -> Audit {
        Audit { part: AuditPart::Data, ..Audit::access(action, object) }.routine_for_nodes()
    }

    /// A change of who can reach the data, by a client or by a node.
    pub fn access(action: &'static str, object: impl Display) -> Audit {
        let object = object.to_string();
        Audit::by_reply(AuditPart::Access, action, |_| Some(object))
    }

    pub fn by_reply(
        part: AuditPart,
        action: &'static str,
        object: impl FnOnce(&Reply) -> Option<String> + Send + 'static,
    ) -> Audit {
        Audit { part, action, object: Box::new(object), is_routine_for_nodes: false }
    }

    pub fn routine_for_nodes(self) -> Audit {
        Audit { is_routine_for_nodes: true, ..self }
    }
}

impl Execution<'_> {
    /// Adds the line of an executed command, if it has one.
    pub fn audit(&mut self, audit: Option<Audit>, reply: &Reply) -> Result<(), StateError> {
        let Some(Audit { part, action, object, is_routine_for_nodes }) = audit else {
            return Ok(());
        };
        let Some(object) = object(reply) else { return Ok(()) };
        let client = self.client_name().to_owned();
        if client.is_empty() && is_routine_for_nodes {
            return Ok(());
        }
        match self.state.counters.audited[part as usize] >= AUDIT_ENTRIES_MAX {
            true => {
                if let Some((oldest, _)) = rows::audit(part).first(&self.transaction)? {
                    self.transaction.delete(&Key::Audit(part, oldest));
                }
            }
            false => self.state.counters.audited[part as usize] += 1,
        }
        let entry =
            AuditEntry { unix_ms: self.time().unix_ms, client, action: action.to_owned(), object };
        self.transaction.put(&Key::Audit(part, self.index()), &entry);
        Ok(())
    }
}
