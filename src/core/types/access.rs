//! The clients of a cluster, and what each of them may do.

use super::{
    ChangeCommand, CloneCollection, Code, CollectionCommand, Command, Failure, FileCommand, Grants,
    LinkAction, LinkCommand, Name, NamespaceCommand, RetentionCommand, Right,
};
use crate::limits::SLOT_BYTES_DEFAULT;

/// A program or person that may use the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RegisteredClient {
    /// As in its certificate.
    pub name: Name,
    /// BLAKE3 of the public key in its certificate (SubjectPublicKeyInfo, DER). The cluster accepts no
    /// other key for this name.
    pub key: [u8; 32],
    /// What it may do while it is not disabled.
    pub grants: Grants,
    /// The cluster refuses all its requests.
    pub disabled: bool,
}

/// The client that sent a command, as a log entry names it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Principal {
    pub name: Name,
    /// The beginning of the key's hash. The node that received the command has compared the whole hash;
    /// this part shows whether the key was replaced since.
    pub key: [u8; 8],
}

impl RegisteredClient {
    /// This client as the sender of a command.
    pub fn principal(&self) -> Principal {
        Principal { name: self.name.clone(), key: std::array::from_fn(|at| self.key[at]) }
    }

    /// The client that a new cluster begins with: the administrator `admin`.
    pub fn first(key: [u8; 32]) -> RegisteredClient {
        let name = Name::parse("client", "admin").expect("the constant is a name");
        RegisteredClient { name, key, grants: Grants::admin(), disabled: false }
    }

    /// Whether the client can give rights to others.
    pub fn is_administrator(&self) -> bool {
        self.grants.admin && !self.disabled
    }

    /// Fails if the client is disabled, or if the hash of its key does not begin with `key`.
    pub fn require_key<const N: usize>(&self, key: &[u8; N]) -> Result<(), Failure> {
        match (self.key.starts_with(key), self.disabled) {
            (false, _) => Err(self.unauthenticated("has another key now")),
            (true, true) => Err(self.unauthenticated("is disabled")),
            (true, false) => Ok(()),
        }
    }

    fn unauthenticated(&self, problem: &str) -> Failure {
        Failure::new(Code::Unauthenticated, format!("the client {} {problem}", self.name))
            .hint("ask an administrator of the cluster")
    }

    /// Fails if the client does not have this right in the namespace. Whether the namespace exists
    /// makes no difference.
    pub fn require(&self, namespace: &Name, right: Right) -> Result<(), Failure> {
        match self.has(namespace, right) {
            true => Ok(()),
            false => Err(self.lacks(&format!("{namespace}={}", right.as_str()))),
        }
    }

    /// Whether the client has this right in the namespace.
    pub fn has(&self, namespace: &Name, right: Right) -> bool {
        self.grants.admin
            || self.grants.namespaces.get(namespace).is_some_and(|held| *held >= right)
    }

    /// Fails if the client is not an administrator.
    pub fn require_admin(&self) -> Result<(), Failure> {
        match self.grants.admin {
            true => Ok(()),
            false => Err(self.lacks("admin")),
        }
    }

    /// Fails if the client may not operate the cluster.
    pub fn require_operate(&self) -> Result<(), Failure> {
        match self.grants.admin || self.grants.operate {
            true => Ok(()),
            false => Err(self.lacks("operate")),
        }
    }

    fn lacks(&self, grant: &str) -> Failure {
        let message = format!("the client {} lacks the grant {grant}", self.name);
        Failure::new(Code::PermissionDenied, message)
    }

    /// Fails if the client may not execute a command. Some commands concern further objects, which
    /// only the state knows: it checks those itself.
    pub fn permit(&self, command: &Command) -> Result<(), Failure> {
        match command {
            Command::Write(batch) => {
                let mut last = None;
                for namespace in batch.writes.iter().map(|write| &write.collection.namespace) {
                    if last.replace(namespace) != Some(namespace) {
                        self.require(namespace, Right::Write)?;
                    }
                }
                Ok(())
            }
            Command::DeleteRange(range) => self.require(&range.collection.namespace, Right::Own),
            Command::Namespace(command) => match command {
                NamespaceCommand::Create(name) | NamespaceCommand::Drop(name) => {
                    self.require(name, Right::Own)
                }
                NamespaceCommand::Clone { source, target, moment: _ } => {
                    self.require(source, Right::Read)?;
                    self.require(target, Right::Own)
                }
            },
            Command::Collection(command) => self.permit_collection_command(command),
            Command::Retention(command) => match command {
                RetentionCommand::CreateTag(tag) => {
                    self.require(&tag.collection.namespace, Right::Own)
                }
                RetentionCommand::DropTag { collection, tag: _ } => {
                    self.require(&collection.namespace, Right::Own)
                }
                RetentionCommand::OpenLease(lease) => {
                    self.require(&lease.collection.namespace, Right::Read)
                }
                // The state checks who has opened the lease.
                RetentionCommand::RenewLease { .. } | RetentionCommand::CloseLease(_) => Ok(()),
            },
            Command::Change(command) => self.permit_change_command(command),
            Command::Link(scope, command) => match command {
                // A remote has rights in another cluster, which the owner of a namespace may lack.
                LinkCommand::Start(options) if !options.remote.is_empty() => self.require_admin(),
                LinkCommand::Change(
                    LinkAction::Promote | LinkAction::ForcePromote | LinkAction::CancelPromotion,
                )
                | LinkCommand::Fail { .. } => self.require_admin(),
                _ => self.require(&scope.namespace, Right::Own),
            },
            Command::File(command) => self.permit_file_command(command),
            Command::OpenSession => Ok(()),
            Command::ComputeDigest | Command::Scrub(_) => self.require_operate(),
            Command::Collect(_)
            | Command::Backup(_)
            | Command::SetRemote { .. }
            | Command::ResumeRemote(_)
            | Command::Client(_)
            | Command::CreateToken { .. }
            | Command::RevokeToken(_)
            | Command::RedeemToken { .. }
            | Command::RotateAuthority(_)
            | Command::SetNodeAddresses { .. }
            | Command::AddLearner(_)
            | Command::PromoteNode(_)
            | Command::RemoveNode(_)
            | Command::SetPin { .. }
            | Command::ReleasePin(_)
            | Command::StepClock { .. } => self.require_admin(),
        }
    }

    fn permit_file_command(&self, command: &FileCommand) -> Result<(), Failure> {
        match command {
            FileCommand::Add(add) => {
                self.require(&Name::parse("namespace", &add.namespace)?, Right::Write)
            }
            FileCommand::DropBucket(it) => {
                self.require(&Name::parse("namespace", &it.namespace)?, Right::Own)
            }
            _ => self.require_admin(),
        }
    }

    fn permit_change_command(&self, command: &ChangeCommand) -> Result<(), Failure> {
        match command {
            ChangeCommand::SetSlot(slot) => {
                let is_costly = slot.lag_ms_max > 0 || slot.bytes_max > SLOT_BYTES_DEFAULT;
                self.require(
                    &slot.scope.namespace,
                    if is_costly { Right::Own } else { Right::Read },
                )
            }
            ChangeCommand::DropSlot { namespace, .. } => self.require(namespace, Right::Read),
            ChangeCommand::Merge { clone: name, .. }
            | ChangeCommand::Reset { collection: name, .. } => {
                self.require(&name.namespace, Right::Own)
            }
        }
    }

    fn permit_collection_command(&self, command: &CollectionCommand) -> Result<(), Failure> {
        match command {
            CollectionCommand::Create { name, .. }
            | CollectionCommand::Configure { name, .. }
            | CollectionCommand::Drop { name, .. }
            | CollectionCommand::Undrop { name, .. }
            | CollectionCommand::Truncate(name)
            | CollectionCommand::Materialize { name, .. } => {
                self.require(&name.namespace, Right::Own)
            }
            CollectionCommand::Rename { from, to } => {
                self.require(&from.namespace, Right::Own)?;
                self.require(&to.namespace, Right::Own)
            }
            CollectionCommand::Clone(CloneCollection { source, target, .. }) => {
                self.require(&source.namespace, Right::Read)?;
                self.require(&target.namespace, Right::Own)
            }
        }
    }
}

/// A change of the registered clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClientCommand {
    /// Repeating it has no effect.
    Create {
        /// Must be free, unless the client exists with the same key and grants.
        name: Name,
        /// See [`RegisteredClient::key`].
        key: [u8; 32],
        /// What the client may do.
        grants: Grants,
    },
    /// Changes what is not None.
    Update {
        /// An existing client.
        name: Name,
        /// The old key is refused from then on.
        key: Option<[u8; 32]>,
        /// Replaces all grants.
        grants: Option<Grants>,
        /// Whether the cluster refuses its requests.
        disabled: Option<bool>,
    },
    /// Removes a client. Another one may then have the name.
    Drop(Name),
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_right_includes_lesser_ones_in_its_namespace_only() {
        let name = |text: &str| Name::parse("name", text).unwrap();
        let grants = Grants::parse(&["prod=write"]).unwrap();
        let client = RegisteredClient { name: name("app"), key: [0; 32], grants, disabled: false };
        assert!(client.has(&name("prod"), Right::Read) && client.has(&name("prod"), Right::Write));
        assert!(!client.has(&name("prod"), Right::Own) && !client.has(&name("lab"), Right::Read));
        let failure = client.require(&name("lab"), Right::Read).unwrap_err();
        assert_eq!(failure.code, Code::PermissionDenied);
        assert_eq!(failure.message, "the client app lacks the grant lab=read");
        assert!(client.require_admin().is_err() && client.require_operate().is_err());
    }
}
