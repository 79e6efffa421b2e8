//! Join tokens, and the enrollment of new nodes. Any node with a state can do both.

use std::sync::Arc;
use std::time::Duration;

use ratoon_jobs::host::Host;
use ratoon_model::proto::internal::v1::{RedeemToken, RedeemTokenResponse};
use ratoon_model::types::{
    Addresses, Code, Command, Consistency, Digest, Failure, FeatureLevels, JoinKeys, Keyring,
    MembershipChange, Node, NodeId, Principal, RegisteredClient, Request, SessionSequence,
    UnixTime,
};
use ratoon_raft::{ClientRequest, Route};
use ratoon_replica::{StateView, refuse_loopback};
use ratoon_store::cluster::tokens;
use ratoon_store::read;

use super::upgrade::ask_release;
use super::{issuing_keyring, refuse_lasting_access};

/// The lifetime of a join token from `readmit`. It is short, because the machine that has asked for
/// the token uses it immediately.
const READMISSION_TTL: Duration = Duration::from_mins(1);
/// A node counts as lost after this many failed calls.
const PROBES: usize = 2;
const PROBE_PAUSE: Duration = Duration::from_secs(1);

pub struct NewToken {
    pub secret_hash: [u8; 32],
    pub ttl: Duration,
    /// The node stays a learner.
    pub learner: bool,
    /// The only host that the node may advertise; empty if it may advertise any host.
    pub host: String,
}

/// What the creator of a join token gets besides its secret.
pub struct TokenFacts {
    pub ca_fingerprint: [u8; 32],
    pub expires_at: UnixTime,
}

/// The request of a joining machine.
pub struct Enrollment {
    pub secret_hash: [u8; 32],
    pub key_hash: [u8; 32],
    pub addresses: Addresses,
    pub is_from_other_machine: bool,
    /// The feature levels that its release supports.
    pub levels: FeatureLevels,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Enrolled {
    pub node: NodeId,
    /// The machine had joined already, and retries because the response was lost.
    pub is_repeated: bool,
}

pub async fn create_token(
    host: &Arc<dyn Host>,
    client: &RegisteredClient,
    session: Option<SessionSequence>,
    token: NewToken,
) -> Result<TokenFacts, Failure> {
    refuse_lasting_access(client, &Command::CreateToken(Default::default()))?;
    commit_token(host, Some(client.principal()), session, token).await
}

/// Creates a join token for a machine that has the bootstrap secret and no data. If an existing
/// node has the machine's address, the machine has lost that node's data, including its record of
/// Raft votes. That node is therefore removed first.
pub async fn readmit(
    host: &Arc<dyn Host>,
    api_address: &str,
    secret_hash: [u8; 32],
) -> Result<TokenFacts, Failure> {
    let view = host.view(Consistency::Linearizable).await?.view;
    let nodes = read::nodes(&*view)?;
    let voters = read::conf_state(&*view)?.voters;
    drop(view);
    let mut learner = false;
    for old in nodes.iter().filter(|node| node.addresses.api == api_address) {
        remove_lost(host, old).await?;
        // It may have joined as a learner, and have been promoted by hand.
        learner = old.learner && !voters.contains(&old.id.0);
    }
    let token = NewToken { secret_hash, ttl: READMISSION_TTL, learner, host: String::new() };
    commit_token(host, None, None, token).await
}

async fn remove_lost(host: &Arc<dyn Host>, old: &Node) -> Result<(), Failure> {
    if is_running(host, old.id).await {
        let message = format!("node {} still runs, and advertises {}", old.id, old.addresses.api);
        return Err(Failure::new(Code::MembershipRefused, message)
            .hint("give each machine its own advertise.api"));
    }
    ratoon_files::require_removable(&*host.state()?, old.id)?;
    let removal = ClientRequest::Membership(MembershipChange::Remove(old.id), None);
    host.request(removal, Route::AnyLeader).await?;
    slog::warn!(host.logger(), "removed a node whose machine has returned without data";
        "removed" => old.id.0, "address" => &old.addresses.api);
    Ok(())
}

/// Probes whether a node is running, up to `PROBES` times. One failed call proves nothing: the node
/// may be busy, or its connection may have just broken.
async fn is_running(host: &Arc<dyn Host>, node: NodeId) -> bool {
    for _ in 0..PROBES {
        match ask_release(host, node).await {
            Ok(_) | Err(Failure { code: Code::Overloaded, .. }) => return true,
            Err(_) => host.sleep(PROBE_PAUSE).await,
        }
    }
    false
}

async fn commit_token(
    host: &Arc<dyn Host>,
    client: Option<Principal>,
    session: Option<SessionSequence>,
    token: NewToken,
) -> Result<TokenFacts, Failure> {
    let command = Command::create_token(token.secret_hash, token.ttl, token.learner, token.host);
    // Afterwards this node knows the authority that the token must name.
    host.commit(Request { session, client, command }).await?;
    Ok(TokenFacts {
        ca_fingerprint: Digest::of(&host.register().keyring.ca_certificate).0,
        expires_at: host.now().after(token.ttl).unix,
    })
}

/// Redeems a join token. Afterwards the register of this node contains the new node. `join_keys`
/// encrypts the cluster secret of a keyring for the new node.
pub async fn enroll(
    host: &Arc<dyn Host>,
    enrollment: Enrollment,
    join_keys: impl FnOnce(&Keyring) -> Result<JoinKeys, Failure>,
) -> Result<Enrolled, Failure> {
    if let Some(node) = check_token(host, &enrollment).await? {
        return Ok(Enrolled { node, is_repeated: true });
    }
    let Enrollment { secret_hash, addresses, is_from_other_machine, levels, .. } = enrollment;
    if is_from_other_machine {
        // From now on the cluster extends over several machines.
        refuse_loopback("the new node", &addresses)?;
        for node in read::nodes(&*host.state()?)? {
            refuse_loopback(&format!("node {}", node.id), &node.addresses)?;
        }
    }
    let redeem = RedeemToken {
        secret_hash: secret_hash.to_vec().into(),
        addresses: Some(addresses),
        keys: Some(join_keys(&*issuing_keyring(host)?)?),
        levels: Some(levels),
    };
    let response = host.commit(Command::from(redeem)).await?.response;
    let RedeemTokenResponse { node } = response.decode()?;
    Ok(Enrolled { node: NodeId(node), is_repeated: false })
}

/// Validates a join token before anything is proposed. Anonymous clients may ask to join, so
/// neither an invalid join token nor a retry may cost a log entry.
async fn check_token(
    host: &Arc<dyn Host>,
    enrollment: &Enrollment,
) -> Result<Option<NodeId>, Failure> {
    let Enrollment { secret_hash, key_hash, addresses, .. } = enrollment;
    let check = |state: StateView| {
        tokens::check_token(&*state.view, secret_hash, addresses, key_hash, state.now)
    };
    if let Ok(None) = check(host.view(Consistency::Stale { min_index: 0 }).await?) {
        return Ok(None);
    }
    // This node may lag behind: the newest state decides.
    Ok(check(host.view(Consistency::Linearizable).await?)?)
}
