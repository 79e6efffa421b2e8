//! Stops the nodes of an old epoch that return after a takeover.
//!
//! They trust neither the new nodes nor the new certificate authority. So the new leader keeps
//! sending a *notice* to their addresses, which proves that its sender knows their cluster secret.
//! The node that has such an address now may also be a new node, or a node of a rival
//! (`jobs/host/epochs.rs`). Such nodes respond with their lineage.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use ratoon_api::backoff::Backoff;
use ratoon_jobs::host::epochs::{own_take_over, record_rivals};
use ratoon_jobs::host::{Host, Job, JobStep};
use ratoon_model::limits::{NODES_MAX, NOTICES_MAX};
use ratoon_model::proto::internal::v1::{Authority, TakeOver};
use ratoon_model::proto::v1::{
    AnnounceTakeOverRequest, AnnounceTakeOverResponse, Lineage, TakeOverNotice,
};
use ratoon_model::types::{Code, Failure, Index, Keyring, UnixTime, add_new};
use ratoon_store::read;

const PAUSE: Duration = Duration::from_secs(1);
/// How long after a takeover the notices are sent. A node that returns later is still refused, but
/// no longer stopped.
const ANNOUNCED: Duration = Duration::from_hours(90 * 24);

fn proof(secret: &[u8], epoch: Index) -> blake3::Hash {
    let key = blake3::derive_key("ratoon 2026-12 notice of a take-over", secret);
    blake3::keyed_hash(&key, &epoch.to_be_bytes())
}

/// Builds the record of a takeover, which the keyring of the new epoch keeps. `authorities` are the
/// authorities that the old nodes may have, the newest first. The nodes of still earlier epochs go
/// on getting their notices.
pub fn take_over(epoch: Index, now: UnixTime, authorities: &[Authority]) -> TakeOver {
    let mut new = TakeOver { epoch, unix_ms: now.as_millis(), ..TakeOver::default() };
    for Authority { keyring, secret, endpoints } in authorities {
        let Keyring { ca_certificate, take_over, .. } = keyring.clone().unwrap_or_default();
        let proof = proof(secret, epoch).as_bytes().to_vec().into();
        let own = TakeOverNotice { epoch, proof, ca_certificate };
        let earlier = take_over.unwrap_or_default();
        add_new(&mut new.notices, [own].into_iter().chain(earlier.notices), NOTICES_MAX);
        add_new(&mut new.endpoints, endpoints.iter().cloned().chain(earlier.endpoints), NODES_MAX);
    }
    new
}

/// Handles the announcement of a takeover, which anyone may send. A node that neither stops nor
/// exchanges lineages fails with `unauthenticated`.
pub async fn answer_announcement(
    host: &Arc<dyn Host>,
    request: AnnounceTakeOverRequest,
) -> Result<AnnounceTakeOverResponse, Failure> {
    let refusal = match accept_notice(host, &request.notices) {
        Ok(endpoints) => return Ok(AnnounceTakeOverResponse { endpoints, lineage: None }),
        Err(refusal) => refusal,
    };
    let own = host.register().keyring.take_over.clone();
    let Some((own, sender)) = own.zip(request.lineage) else { return Err(refusal) };
    if own.verifies(&sender) {
        // The sender must get the response even if this fails, and it calls again later.
        let _recorded = record_rivals(host, &sender.epochs).await;
    }
    Ok(AnnounceTakeOverResponse { endpoints: Vec::new(), lineage: own.lineage })
}

/// Stops this node permanently if one of the notices is about its epoch. Returns the API addresses
/// of the nodes that it knows, of which the sender may not have heard.
///
/// Only the current secret counts. With an earlier secret, the thief of a disk could stop the
/// cluster even after a rotation.
pub fn accept_notice(
    host: &Arc<dyn Host>,
    notices: &[TakeOverNotice],
) -> Result<Vec<String>, Failure> {
    let keyring = host.register().keyring.clone();
    let secret = host.cluster_secret(&keyring)?;
    let is_valid = |notice: &&TakeOverNotice| {
        notice.epoch > keyring.epoch() && proof(&secret, notice.epoch) == notice.proof[..]
    };
    let Some(notice) = notices.iter().take(NOTICES_MAX).find(is_valid) else {
        let message = "this is no proof that another cluster has taken over";
        return Err(Failure::new(Code::Unauthenticated, message));
    };
    // A node without a readable state must stop, too.
    let nodes = host.state().ok().and_then(|view| read::nodes(&*view).ok()).unwrap_or_default();
    host.end_replaced(notice.epoch);
    Ok(nodes.into_iter().map(|node| node.addresses.api).collect())
}

/// The leader's job that sends the notices.
pub struct Announcer {
    host: Arc<dyn Host>,
    /// Addresses that old nodes have named.
    learned: BTreeSet<String>,
}

impl Announcer {
    pub fn new(host: Arc<dyn Host>) -> Announcer {
        Announcer { host, learned: BTreeSet::new() }
    }

    async fn call(
        &self,
        endpoint: &str,
        own: &TakeOver,
    ) -> Result<AnnounceTakeOverResponse, Failure> {
        let request =
            AnnounceTakeOverRequest { notices: own.notices.clone(), lineage: own.lineage.clone() };
        self.host.announce(endpoint, request).await
    }

    /// Handles the lineage with which another takeover has responded, and records that takeover as
    /// a rival if its proof is valid. A rival without a valid proof stops no writes, but fails this
    /// job, so that a health condition shows it.
    async fn meet(&self, endpoint: &str, other: &Lineage) -> Result<(), Failure> {
        let own = own_take_over(&self.host);
        if own.verifies(other) {
            return record_rivals(&self.host, &other.epochs).await;
        }
        match other.epochs.first() {
            Some(&epoch) if !own.includes(epoch) => {
                let message = format!(
                    "{endpoint} claims to be another takeover of this cluster, of epoch {epoch}; \
                     both may accept writes"
                );
                Err(Failure::new(Code::Diverged, message).hint("stop one of them"))
            }
            _ => Ok(()),
        }
    }
}

#[async_trait]
impl Job for Announcer {
    /// Sends the notices to all addresses. An address that has responded is called again, because
    /// another old node may get that address next.
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let host = &self.host;
        let take_over = own_take_over(host);
        if host.now().unix > UnixTime::from_millis(take_over.unix_ms) + ANNOUNCED {
            return Ok(JobStep::Finished);
        }
        let mut endpoints: BTreeSet<&String> =
            take_over.endpoints.iter().chain(&self.learned).collect();
        // The addresses of the other members stay, because an old node may start at one of them.
        if let Some(own) = read::nodes(&*host.state()?)?.iter().find(|node| node.id == host.id()) {
            endpoints.remove(&own.addresses.api);
        }
        let answers =
            join_all(endpoints.iter().map(|endpoint| self.call(endpoint, &take_over))).await;
        let mut named = Vec::new();
        let mut result = Ok(());
        for (endpoint, answer) in endpoints.iter().zip(answers) {
            // No response is the normal case: the node is gone.
            let Ok(answer) = answer else { continue };
            if let Some(lineage) = &answer.lineage {
                result = result.and(self.meet(endpoint, lineage).await);
            } else {
                slog::warn!(host.logger(), "stopped a node from before the takeover"; "address" => endpoint);
                named.extend(answer.endpoints);
            }
        }
        self.learned.extend(named.into_iter().take(NODES_MAX.saturating_sub(self.learned.len())));
        result.map(|()| JobStep::Idle { pause: PAUSE })
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(PAUSE, PAUSE)
    }
}
