//! The clients of the model, and their rights.

use ratoon_core::types::{
    ClientCommand, CloneCollection, Code, CollectionCommand, Command, Name, NamespaceCommand,
    RegisteredClient, Reply, RetentionCommand, Right,
};

use super::reference::Reference;

/// The namespaces that a command concerns, with the right that it needs in each. None: the command is
/// for administrators.
fn needs(command: &Command) -> Option<Vec<(&Name, Right)>> {
    use CollectionCommand as Of;
    Some(match command {
        Command::Write(batch) => {
            let namespaces = batch.writes.iter().map(|write| &write.collection.namespace);
            namespaces.map(|name| (name, Right::Write)).collect()
        }
        Command::DeleteRange(range) => vec![(&range.collection.namespace, Right::Own)],
        Command::Namespace(NamespaceCommand::Create(name) | NamespaceCommand::Drop(name)) => {
            vec![(name, Right::Own)]
        }
        Command::Namespace(NamespaceCommand::Clone { source, target, .. }) => {
            vec![(source, Right::Read), (target, Right::Own)]
        }
        Command::Collection(
            Of::Create { name, .. }
            | Of::Configure { name, .. }
            | Of::Drop { name, .. }
            | Of::Undrop { name, .. }
            | Of::Truncate(name)
            | Of::Materialize { name, .. },
        ) => vec![(&name.namespace, Right::Own)],
        Command::Collection(Of::Rename { from, to }) => {
            vec![(&from.namespace, Right::Own), (&to.namespace, Right::Own)]
        }
        Command::Collection(Of::Clone(CloneCollection { source, target, .. })) => {
            vec![(&source.namespace, Right::Read), (&target.namespace, Right::Own)]
        }
        Command::Retention(RetentionCommand::CreateTag(tag)) => {
            vec![(&tag.collection.namespace, Right::Own)]
        }
        Command::Retention(RetentionCommand::DropTag { collection, .. }) => {
            vec![(&collection.namespace, Right::Own)]
        }
        Command::Retention(RetentionCommand::OpenLease(lease)) => {
            vec![(&lease.collection.namespace, Right::Read)]
        }
        Command::Retention(_) | Command::OpenSession => Vec::new(),
        _ => return None,
    })
}

impl Reference {
    /// Whether a client may execute a command now.
    pub(super) fn authorize(&self, client: &Name, command: &Command) -> Result<(), Code> {
        let client = self.clients.get(client).ok_or(Code::ClientNotFound)?;
        if client.disabled {
            return Err(Code::Unauthenticated);
        }
        let may = match (needs(command), command) {
            _ if client.grants.admin => true,
            (Some(needs), _) => needs.iter().all(|(namespace, right)| {
                client.grants.namespaces.get(*namespace).is_some_and(|held| held >= right)
            }),
            (None, Command::ComputeDigest) => client.grants.operate,
            (None, _) => false,
        };
        if may { Ok(()) } else { Err(Code::PermissionDenied) }
    }

    /// Whether the lease exists, and the client may change it.
    pub(super) fn owns(&self, client: Option<&Name>, lease: u64) -> bool {
        let is_admin = client.is_none_or(|client| self.clients[client].grants.admin);
        let owner = self.leases.get(&lease).map(|lease| lease.client.as_ref());
        owner.is_some_and(|owner| is_admin || owner == client)
    }

    pub(super) fn client_command(&mut self, command: &ClientCommand) -> Result<Reply, Code> {
        let mut changed = self.clients.clone();
        match command {
            ClientCommand::Create { name, key, grants } => {
                let grants = grants.clone();
                let client =
                    RegisteredClient { name: name.clone(), key: *key, grants, disabled: false };
                if changed.insert(name.clone(), client.clone()).is_some_and(|known| known != client)
                {
                    return Err(Code::AlreadyExists);
                }
            }
            ClientCommand::Update { name, key, grants, disabled } => {
                let client = changed.get_mut(name).ok_or(Code::ClientNotFound)?;
                key.iter().for_each(|key| client.key = *key);
                grants.iter().for_each(|grants| client.grants = grants.clone());
                disabled.iter().for_each(|disabled| client.disabled = *disabled);
            }
            ClientCommand::Drop(name) => {
                changed.remove(name).ok_or(Code::ClientNotFound)?;
            }
        }
        if !changed.values().any(|client| client.grants.admin && !client.disabled) {
            return Err(Code::InvalidArgument);
        }
        self.leases.retain(|_, lease| lease.client.iter().all(|name| changed.contains_key(name)));
        self.sessions.retain(|_, it| it.client.iter().all(|name| changed.contains_key(name)));
        self.clients = changed;
        Ok(Reply::Done)
    }
}
