//! The audit: which client has changed what, at which index. It covers everything except the writes of
//! single records. Every node has the same rows.

use crate::codec::stored::AuditEntry;
use crate::limits::AUDIT_ENTRIES_MAX;
use crate::types::{
    BackupCommand, ChangeCommand, ClientCommand, CollectionCommand, Command, Digest, FileCommand,
    LinkAction, LinkCommand, NamespaceCommand, Reply, RetentionCommand, Scope, ScrubCommand,
    TokenId, escape,
};

use super::apply::Execution;
use super::error::StateError;
use super::key::{AuditPart, Key};
use super::rows;

impl Execution<'_> {
    /// Adds an entry for an executed command. Routine commands get none.
    pub fn audit(&mut self, command: &Command, reply: &Reply) -> Result<(), StateError> {
        let Some((action, object)) = describe(command, reply) else { return Ok(()) };
        let client = self.client_name().to_owned();
        let part = match command {
            Command::Namespace(_)
            | Command::Collection(_)
            | Command::Retention(_)
            | Command::Change(_)
            | Command::Link(..)
            | Command::DeleteRange(_) => AuditPart::Data,
            // An operator must not be able to displace changes of access.
            Command::Scrub(_) => AuditPart::Data,
            Command::File(it) if matches!(**it, FileCommand::DropBucket(_)) => AuditPart::Data,
            _ => AuditPart::Access,
        };
        // Commands of nodes are routine, unless they give access.
        let is_routine = matches!(command, Command::PromoteNode(_) | Command::StepClock { .. });
        let is_event = matches!(command, Command::Scrub(_));
        if client.is_empty() && !is_event && (is_routine || part == AuditPart::Data) {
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

/// What a command does, and to what; None for routine commands and writes of records.
fn describe(command: &Command, reply: &Reply) -> Option<(&'static str, String)> {
    Some(match command {
        Command::Namespace(command) => match command {
            NamespaceCommand::Create(name) => ("create namespace", name.to_string()),
            NamespaceCommand::Drop(name) => ("drop namespace", name.to_string()),
            NamespaceCommand::Clone { source, target, .. } => {
                ("clone namespace", format!("{source} to {target}"))
            }
        },
        Command::Collection(command) => describe_collection_command(command),
        Command::Change(command) => describe_change_command(command)?,
        Command::Link(scope, command) => describe_link_command(scope, command)?,
        Command::File(command) => match &**command {
            FileCommand::SetStore(it) => {
                ("set file store", format!("{} to {:?}", it.namespace, it.url))
            }
            FileCommand::SetS3Key(key) => ("create s3 key", key.client.clone()),
            FileCommand::DropBucket(it) => ("drop namespace", it.namespace.clone()),
            FileCommand::Add(_) | FileCommand::Hold(_) | FileCommand::Sweep(_) => return None,
        },
        Command::Backup(command) => match &**command {
            BackupCommand::Set(set) => ("set backup", format!("{} ({:?})", set.url, set.action())),
            BackupCommand::Start(_) | BackupCommand::Report(_) => return None,
        },
        Command::Scrub(it) => describe_scrub_command(it).filter(|_| *reply == Reply::Started)?,
        Command::SetRemote { name, remote, .. } => (
            if remote.endpoints.is_empty() { "drop remote" } else { "set remote" },
            name.to_string(),
        ),
        Command::ResumeRemote(name) => ("resume remote", name.to_string()),
        Command::Retention(RetentionCommand::CreateTag(tag)) => {
            ("create tag", format!("{}@{}", tag.collection, tag.tag))
        }
        Command::Retention(RetentionCommand::DropTag { collection, tag }) => {
            ("drop tag", format!("{collection}@{tag}"))
        }
        Command::DeleteRange(range) => {
            let (start, end) = (shortened(&range.start), shortened(&range.end));
            ("delete range", format!("{} from {start:?} to {end:?}", range.collection))
        }
        Command::Client(command) => describe_client_command(command),
        Command::CreateToken { secret_hash, .. } => {
            ("create token", TokenId::of(secret_hash).to_string())
        }
        Command::RevokeToken(id) => ("revoke token", id.to_string()),
        Command::RedeemToken { secret_hash, .. } => match reply {
            Reply::Node(node) => {
                ("join node", format!("{node} with token {}", TokenId::of(secret_hash)))
            }
            _ => return None,
        },
        Command::RotateAuthority(keyring) => {
            ("rotate ca", Digest::of(&keyring.ca_certificate).to_string())
        }
        Command::PromoteNode(node) => ("promote node", node.to_string()),
        Command::RemoveNode(node) => ("remove node", node.to_string()),
        Command::StepClock { is_confirmed: true, .. } => ("confirm clock", String::new()),
        Command::StepClock { .. }
        | Command::Retention(_)
        | Command::Collect(_)
        | Command::Write(_)
        | Command::OpenSession
        | Command::SetNodeAddresses { .. }
        | Command::AddLearner(_)
        | Command::SetPin { .. }
        | Command::ReleasePin(_)
        | Command::ComputeDigest => return None,
    })
}

fn describe_collection_command(command: &CollectionCommand) -> (&'static str, String) {
    match command {
        CollectionCommand::Create { name, .. } => ("create collection", name.to_string()),
        CollectionCommand::Configure { name, .. } => ("configure collection", name.to_string()),
        CollectionCommand::Rename { from, to } => ("rename collection", format!("{from} to {to}")),
        CollectionCommand::Drop { name, .. } => ("drop collection", name.to_string()),
        CollectionCommand::Undrop { name, .. } => ("undrop collection", name.to_string()),
        CollectionCommand::Truncate(name) => ("truncate collection", name.to_string()),
        CollectionCommand::Clone(clone) => {
            ("clone collection", format!("{} to {}", clone.source, clone.target))
        }
        CollectionCommand::Materialize { name, .. } => ("materialize collection", name.to_string()),
    }
}

fn describe_client_command(command: &ClientCommand) -> (&'static str, String) {
    match command {
        ClientCommand::Create { name, grants, .. } => {
            ("create client", format!("{name} with {grants}"))
        }
        ClientCommand::Update { name, key, grants, disabled } => {
            let grants = grants.as_ref().map(|grants| format!(" with {grants}"));
            let key = key.map_or("", |_| " with a new key");
            let disabled = match disabled {
                Some(true) => " disabled",
                Some(false) => " enabled",
                None => "",
            };
            let changes = format!("{}{key}{disabled}", grants.unwrap_or_default());
            ("update client", format!("{name}{changes}"))
        }
        ClientCommand::Drop(name) => ("drop client", name.to_string()),
    }
}

fn describe_change_command(command: &ChangeCommand) -> Option<(&'static str, String)> {
    Some(match command {
        ChangeCommand::SetSlot(_) => return None,
        ChangeCommand::DropSlot { namespace, name } => ("drop slot", format!("{namespace}/{name}")),
        ChangeCommand::Merge { clone, .. } => ("merge clone", clone.to_string()),
        ChangeCommand::Reset { collection, .. } => ("reset collection", collection.to_string()),
    })
}

fn describe_link_command(scope: &Scope, command: &LinkCommand) -> Option<(&'static str, String)> {
    let action = match command {
        LinkCommand::Start(options) if options.remote.is_empty() => "receive push",
        LinkCommand::Start(options) => {
            let action = if options.mirror { "create mirror" } else { "fetch" };
            return Some((action, format!("{}:{} to {scope}", options.remote, options.source)));
        }
        LinkCommand::Change(LinkAction::Promote) => "promote mirror",
        LinkCommand::Change(LinkAction::ForcePromote) => "promote mirror by force",
        LinkCommand::Change(LinkAction::CancelPromotion) => "cancel promotion",
        LinkCommand::Change(LinkAction::Drop) => "drop link",
        LinkCommand::Change(LinkAction::Fence) | LinkCommand::Fence { .. } => "fence",
        LinkCommand::StartUpload => "receive push",
        LinkCommand::EndUpload(_)
        | LinkCommand::Change(_)
        | LinkCommand::Progress { .. }
        | LinkCommand::Receive { .. }
        | LinkCommand::Fail { .. } => {
            return None;
        }
    };
    Some((action, scope.to_string()))
}

fn describe_scrub_command(command: &ScrubCommand) -> Option<(&'static str, String)> {
    let scope =
        |collection: &str| if collection.is_empty() { "all data" } else { collection }.to_owned();
    Some(match command {
        ScrubCommand::Start(request) => ("start scrub", scope(&request.collection)),
        ScrubCommand::Advance(progress) => {
            let scrub = progress.scrub.as_ref()?;
            ("end scrub", format!("{}: {}", scope(&scrub.collection), scrub.outcome()))
        }
        ScrubCommand::Repair(it) => {
            ("repair node", format!("{} {}: {}", it.node, it.event, it.reason))
        }
    })
}

fn shortened(key: &[u8]) -> String {
    const SHOWN_BYTES_MAX: usize = 64;
    match key.len() > SHOWN_BYTES_MAX {
        true => escape(&key[..SHOWN_BYTES_MAX]) + "...",
        false => escape(key),
    }
}
