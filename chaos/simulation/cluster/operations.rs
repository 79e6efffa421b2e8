//! The requests of the operator that a node serves with `ratoon_core::admin`: the counterpart of the
//! server's API, without cryptography.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::FutureExt;
use ratoon_core::admin::{self, Credentials, Enrollment, NewToken};
use ratoon_core::host::{Host, Priority};
use ratoon_model::types::{
    Addresses, Command, Failure, FeatureLevels, Grants, Issued, Keyring, MembershipChange, Name,
    NodeId, RegisteredClient, Request, Validity,
};

use super::boot::FOUNDER;
use super::clients::{Caller, Response};
use super::{Cluster, keys};
use crate::world::{Effect, Environment, NodeHost};

/// The key hash of the operator and of the guest.
pub const KEY_HASH: [u8; 32] = [7; 32];
const TOKEN_TTL_MS: u64 = 3 * 24 * 3_600_000;

#[derive(Clone, Debug)]
pub enum Operation {
    /// The operator becomes an administrator.
    Register,
    CreateToken {
        number: u64,
        learner: bool,
    },
    /// Enrolls a node. A node takes its newest keyring for this operation and the next, so it
    /// hardly ever proposes outdated keys. The state must refuse them anyway, so `old` replaces
    /// that keyring.
    Enroll {
        number: u64,
        addresses: Addresses,
        levels: FeatureLevels,
        old: Option<Arc<Keyring>>,
    },
    Rotate {
        old: Option<Arc<Keyring>>,
    },
    Change(Name, MembershipChange),
    Remove {
        node: NodeId,
        force: bool,
    },
    /// The node had authenticated the guest as an administrator before the operator dropped it.
    ChangeByDroppedGuest(MembershipChange),
    Transfer(NodeId),
    SetPriority(NodeId, i32),
    FinalizeUpgrade,
}

/// Returns the name of the operator's client. The random commands never change this client or the
/// guest.
pub fn operator_name() -> Name {
    Name::of_local_administrator(FOUNDER)
}

/// A client whose permissions are granted and revoked again.
pub fn guest_name() -> Name {
    Name::parse("client", "guest").expect("the constant is a name")
}

impl Cluster {
    /// Called when a running node receives an operation, on a new connection.
    pub(super) fn start_operation(
        &mut self,
        node: NodeId,
        attempt: u64,
        operation: Operation,
    ) -> Result<()> {
        let host = self.ready_host(node);
        if !self.shake_hands(node, &host.as_host())? {
            self.respond(Caller::Operator, attempt, Response::NeverSent);
            return Ok(());
        }
        self.machine_mut(node).alive().api.attempt = Some(attempt);
        let own = host.clone();
        let environment = self.environment.clone();
        let serving = async move {
            let result = serve(&own.as_host(), &environment, operation).await;
            let response = result.unwrap_or_else(|failure| Response::Answer(Err(failure)));
            own.push(Effect::Respond(attempt, response));
        };
        host.start(Priority::Normal, serving.boxed());
        Ok(())
    }

    /// Checks the certificate of a node's API. Returns false if the node cannot issue one.
    fn shake_hands(&mut self, node: NodeId, host: &Arc<dyn Host>) -> Result<bool> {
        let mut is_new = false;
        let process = self.machine_mut(node).alive();
        let presented = process.api.certificate.current(host, |keyring, now| {
            is_new = true;
            Ok(Issued::new(keyring, now))
        });
        // Only a removed node fails.
        let Ok(issued) = presented else { return Ok(false) };
        let is_renewed = std::mem::replace(&mut process.api.has_issued, true) && is_new;
        self.figures.certificates_renewed += u64::from(is_renewed);
        let is_current = issued.rotations == host.live().register().keyring.rotations
            && issued.expires_at > host.now().unix
            && issued.expires_at > host.local_time().unix;
        ensure!(is_current, "node {node} presents an outdated certificate: {issued:?}");
        Ok(true)
    }

    /// The host of a running node, for a call outside of its tasks.
    fn ready_host(&self, node: NodeId) -> Arc<NodeHost> {
        self.prepare_poll(node).expect("a suspended node receives nothing");
        self.host(node).expect("the node runs")
    }
}

async fn serve(
    host: &Arc<dyn Host>,
    environment: &Environment,
    operation: Operation,
) -> Result<Response, Failure> {
    match operation {
        Operation::Register => {
            admin::register_administrator(host, || Ok((operator_name(), KEY_HASH))).await?;
        }
        Operation::CreateToken { number, learner } => {
            let client = authorize(host, &operator_name()).await?;
            let secret_hash = keys::key(number);
            let ttl_ms = TOKEN_TTL_MS;
            let token = NewToken {
                secret_hash,
                ttl: Duration::from_millis(ttl_ms),
                learner,
                host: String::new(),
            };
            admin::create_token(host, &client, None, token).await?;
        }
        Operation::Enroll { number, addresses, levels, old } => {
            let secret_hash = keys::key(number);
            let key_hash = keys::key(number);
            let enrollment = Enrollment {
                secret_hash,
                key_hash,
                addresses,
                is_from_other_machine: true,
                levels,
            };
            let enrolled = admin::enroll(host, enrollment, |newest| {
                Ok(keys::join_keys(host.id(), old.as_deref().unwrap_or(newest), number))
            })
            .await?;
            environment.lock().figures.enrollments_repeated += u64::from(enrolled.is_repeated);
            let sponsor = host.id();
            let register = host.live().register();
            return Ok(Response::Enrolled { node: enrolled.node, sponsor, register });
        }
        Operation::Rotate { old } => {
            let client = authorize(host, &operator_name()).await?;
            admin::rotate_authority(
                host,
                &client,
                None,
                Duration::ZERO,
                |newest, grace_ends_at| {
                    let rotated = old.as_deref().unwrap_or(newest).rotated(grace_ends_at);
                    Ok(keys::with_new_authority(rotated))
                },
            )
            .await?;
        }
        Operation::Change(name, change) => {
            let client = authorize(host, &name).await?;
            admin::change_membership(host, &client, change).await?;
        }
        Operation::Remove { node, force } => {
            let client = authorize(host, &operator_name()).await?;
            admin::remove_node(host, &client, node, force).await?;
        }
        Operation::ChangeByDroppedGuest(change) => {
            let name = guest_name();
            let grants = Grants::admin();
            let guest = RegisteredClient::new(name, KEY_HASH, grants);
            admin::change_membership(host, &guest, change).await?;
        }
        Operation::Transfer(to) => {
            authorize(host, &operator_name()).await?;
            admin::transfer_leader(host, to).await?;
        }
        Operation::SetPriority(node, priority) => {
            let client = Some(authorize(host, &operator_name()).await?.principal());
            let command = Command::set_priority(node, priority);
            host.propose(Request { session: None, client, command }).await?;
        }
        Operation::FinalizeUpgrade => {
            let client = authorize(host, &operator_name()).await?;
            let level = admin::finalize_upgrade(host, &client).await?.level;
            return Ok(Response::Finalized { level });
        }
    }
    Ok(Response::Done)
}

/// Admits only an administrator.
async fn authorize(host: &Arc<dyn Host>, name: &Name) -> Result<Arc<RegisteredClient>, Failure> {
    let credentials = Credentials { name, key_hash: &KEY_HASH, validity: Validity::Valid };
    let client = admin::authenticate(host, credentials, || false).await?;
    if let Err(denial) = client.require_admin() {
        admin::confirm_denial(host, &client).await?;
        return Err(denial);
    }
    Ok(client)
}
