//! Authenticates clients. A node accepts a client that is in its local register. Before it rejects
//! a client, the node catches up with the leader, because a lagging register may not contain that
//! client yet.

use std::sync::Arc;
use std::time::Duration;

use ratoon_access::enrollment::{Attempt, Redemption};
use ratoon_jobs::host::Host;
use ratoon_model::proto::internal::v1::UpdateClient;
use ratoon_model::types::{
    BackupCommand, BearerToken, Code, Command, Consistency, Failure, FileCommand, Grants, Name,
    RegisteredClient, Validity,
};
use ratoon_replica::not_ready;

use super::within;

const DENIAL_DELAY_MAX: Duration = Duration::from_secs(2);

/// What a certificate says about the client that has its private key.
#[derive(Clone, Copy)]
pub struct Credentials<'a> {
    pub name: &'a Name,
    pub key_hash: &'a [u8; 32],
    pub validity: Validity,
}

/// Returns the enabled client that has this name and key. `has_new_administrator` says whether a
/// new administrator is waiting for `register_administrator` on this machine.
pub async fn authenticate(
    host: &Arc<dyn Host>,
    credentials: Credentials<'_>,
    has_new_administrator: impl FnOnce() -> bool,
) -> Result<Arc<RegisteredClient>, Failure> {
    let Credentials { name, key_hash, validity } = credentials;
    if let Ok(client) = host.register().client(name, key_hash) {
        return Ok(client);
    }
    host.condition().admit_client()?;
    host.generation().ok_or_else(not_ready)?;
    if *name == Name::of_local_administrator(host.id()) && has_new_administrator() {
        let message = "this node is registering a new administrator";
        return Err(Failure::new(Code::NotReady, message).hint("try again in a moment"));
    }
    let register = host.register();
    let is_known = register.clients.get(name).is_some_and(|client| client.key == *key_hash);
    if validity == Validity::Outdated && !is_known {
        // Anyone can make a certificate like this, so rejecting it must cause no work, and must not
        // reveal which names exist.
        let message = format!("the cluster has no client {name} with this key");
        return Err(Failure::new(Code::Unauthenticated, message)
            .hint("ask an administrator of the cluster"));
    }
    host.catch_up().await?;
    host.register().client(name, key_hash)
}

/// The enabled client that has this access token.
pub async fn authenticate_bearer(
    host: &Arc<dyn Host>,
    token: &BearerToken,
) -> Result<RegisteredClient, Failure> {
    if let Ok(client) = host.register().bearer(token, host.now()) {
        return Ok(client);
    }
    host.generation().ok_or_else(not_ready)?;
    within(host, DENIAL_DELAY_MAX, host.catch_up()).await.unwrap_or_else(|| {
        let message = "this node cannot verify the access token without a leader";
        Err(Failure::new(Code::Unavailable, message))
    })?;
    host.register().bearer(token, host.now())
}

/// Refuses a command that would give access beyond the life of the caller's access token. Such
/// access cannot end with the token: a node has joined by then, or a backup has all secrets.
pub fn refuse_lasting_access(caller: &RegisteredClient, command: &Command) -> Result<(), Failure> {
    if caller.token_id().is_none() {
        return Ok(());
    }
    let action = match command {
        Command::CreateClient(_) => "create a client",
        Command::UpdateClient(update) if update.key.is_some() => "give a client a key",
        Command::UpdateClient(update) if update.grants.is_some() => "change the grants of a client",
        Command::UpdateClient(update) if update.disabled == Some(false) => "enable a client",
        Command::CreateToken(_) => "create a join token",
        Command::File(file) if matches!(file.kind, Some(FileCommand::SetS3Key(_))) => {
            "create an S3 key"
        }
        Command::Backup(backup) => match &backup.kind {
            Some(BackupCommand::Set(set)) if !set.key.is_empty() => "set the key of a backup",
            _ => return Ok(()),
        },
        Command::SetRemote(_) => "change a remote",
        _ => return Ok(()),
    };
    let message = format!("an access token cannot {action}, because that would outlast it");
    Err(Failure::new(Code::PermissionDenied, message).hint("use the profile of an administrator"))
}

/// Rechecks a denied request after catching up with the leader. Fails with a retryable error if the
/// request was denied only because this node was lagging.
pub async fn confirm_denial(
    host: &Arc<dyn Host>,
    client: &RegisteredClient,
) -> Result<(), Failure> {
    host.generation().ok_or_else(not_ready)?;
    // Without a leader, the state of this node decides.
    let _caught_up = within(host, DENIAL_DELAY_MAX, host.catch_up()).await;
    host.register().confirm_denial(client, host.now())
}

/// Makes a client an enabled administrator with a key, on the authority of this node. `read` returns its
/// name and the hash of its key.
pub async fn register_administrator(
    host: &Arc<dyn Host>,
    read: impl FnOnce() -> Result<(Name, [u8; 32]), Failure>,
) -> Result<Name, Failure> {
    // The command depends on the register, which is stale after a restart.
    host.catch_up().await?;
    let (name, key) = read()?;
    let command = match host.register().clients.get(&name) {
        None => Command::create_client(name.clone(), key, Grants::admin()),
        // An attacker with a stolen administrator's key may have taken the name to prevent this.
        Some(_) => {
            Command::update_client(name.clone(), Some(key), Some(Grants::admin()), Some(false))
        }
    };
    match host.commit(command).await {
        Err(failure) if matches!(failure.code, Code::AlreadyExists | Code::ClientNotFound) => {
            Err(Failure::new(Code::Unavailable, "the client has changed"))
        }
        result => result.map(|_| name),
    }
}

/// Registers the key of a client that has an enrollment token. Anyone may ask, so neither an invalid
/// token nor a retry costs a log entry.
pub async fn enroll_client(host: &Arc<dyn Host>, redemption: Redemption) -> Result<(), Failure> {
    let state = host.view(Consistency::Linearizable).await?;
    if redemption.check(&*state.view, state.now)? == Attempt::Repeated {
        return Ok(());
    }
    drop(state);

    let update = UpdateClient {
        name: redemption.client.to_string(),
        key: Some(redemption.key.to_vec().into()),
        redeemed_token: Some(redemption.token.to_vec().into()),
        ..Default::default()
    };
    host.commit(Command::from(update)).await.map(drop)
}
