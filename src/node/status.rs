//! Status of this node and of its cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use ratoon_api::parse::milliseconds;
use ratoon_core::features::files;
use ratoon_core::replica::{self, LiveState};
use ratoon_core::store::read;
use ratoon_model::proto::internal::v1::StatusCall;
use ratoon_model::proto::v1;
use ratoon_model::storage::{Generations, StateStorage};
use ratoon_model::types::{ConfState, FeatureLevel, Index, Node, NodeId, Role, UnixTime};
use ratoon_raft::Condition;

use super::shared::{Published, Shared};
use super::{Handle, calls, process};

/// How often each node asks the receivers of transfers for their progress.
const TRANSFER_POLL: Duration = Duration::from_secs(2);
/// Polling interval while the entry that requests a digest is being replicated to this node.
const DIGEST_POLL: Duration = Duration::from_millis(20);
/// Number of polls before the digest fails, after 30 s in total.
const DIGEST_POLLS_MAX: usize = 1500;

pub(super) fn local(shared: &Arc<Shared>) -> v1::NodeStatus {
    let status = observed(shared);
    v1::NodeStatus {
        conditions: Handle { shared: shared.clone() }.host().conditions(&status),
        ..status
    }
}

pub(super) fn answer(shared: &Arc<Shared>, call: StatusCall) -> v1::NodeStatus {
    let mut status = local(shared);
    if call.events {
        status.events = shared.jobs.conditions.events().list();
    }
    status
}

/// Returns the status of this node without the health conditions, which are derived from it.
pub(super) fn observed(shared: &Shared) -> v1::NodeStatus {
    let published = shared.published.borrow().clone();
    let memory = process::memory();
    let refill_reason = shared.live.health.lock().refill_reason.clone();
    let (requests, clients) = shared.requests.recent();
    let state_bytes =
        shared.live.current().and_then(|(_, db)| db.approximate_bytes().ok()).unwrap_or(0);

    v1::NodeStatus {
        id: shared.id().0,
        addresses: Some(shared.addresses.published()),
        unconfirmed_addresses: shared.addresses.candidate(),
        reachable: true,
        role: role_to_proto(published.raft_status.role).into(),
        term: published.raft_status.term.0,
        first_index: published.first_index,
        last_index: published.last_index,
        commit_index: published.commit_index,
        applied_index: published.applied_index,
        flushed_index: published.flushed_index,
        log_bytes: published.log_bytes,
        state_bytes,
        matched_index: 0,
        uptime_ms: milliseconds(shared.clock.uptime()),
        version: shared.live.release.version.to_owned(),
        supported_levels: Some(shared.live.release.levels),
        feature_level: feature_level(shared),
        transfers: transfers(shared),
        elections: published.raft_status.elections,
        resident_bytes: memory.resident_bytes,
        resident_peak_bytes: memory.resident_peak_bytes,
        pins: pins(shared),
        // Only displayed: operations that need disk space check it themselves.
        free_bytes: shared.storage.data.free_bytes().unwrap_or(0),
        spare_disk_bytes: published.spare_disk_bytes,
        data_age_ms: data_age_ms(shared),
        clock_unconfirmed_ms: milliseconds(clock_unconfirmed(shared)),
        clock_ahead_ms: published.clock_ahead_ms,
        ca_rotations: shared.keyring.borrow().rotations,
        integrity: Some(v1::Integrity {
            suspect_packs: shared.pack_notes().suspect_count(),
            ..shared.live.health.status()
        }),
        refill_reason,
        has_torn_tail: shared.storage.data.has_torn_tail(),
        refused_copies: shared.peers.refused_copies().collect(),
        channels: shared.channels.status(),
        pack_bytes: pack_bytes(shared),
        jobs: shared.jobs.board.status(shared.clock.now()),
        conditions: Vec::new(),
        events: Vec::new(),
        leader: published.raft_status.leader.map_or(0, |leader| leader.0),
        voters: published.raft_status.conf_state.voters.clone(),
        silent_members: published.silent_members.iter().map(|node| node.0).collect(),
        sync_ms: published.sync_latency.map(milliseconds),
        commit_ms: shared.timeline.commit_time(Instant::now()).map(|time| time.as_millis() as u64),
        clients,
        requests,
        request_panics: ratoon_api::panics::contained(),
        memory_bytes_max: shared.options.memory.bytes_max,
        http_url: shared.options.http_url.clone(),
        certificates: shared
            .certificates
            .lock()
            .iter()
            .filter_map(|served| served.validity())
            .collect(),
    }
}

fn transfers(shared: &Shared) -> Vec<v1::Transfer> {
    if let Ok(view) = shared.live.admitted_view() {
        // The job for packs reports a state that cannot be read.
        let _noted = files::update_join(
            &mut shared.pack_notes().join.lock(),
            &*view,
            shared.id(),
            shared.clock.now(),
        );
    }
    let mut transfers = shared.snapshots.transfers();
    for transfer in &mut transfers {
        shared.pack_notes().join.lock().add_to(shared.clock.now(), transfer);
    }
    transfers
}

pub(super) fn feature_level(shared: &Shared) -> FeatureLevel {
    let Some((_, db)) = shared.live.current() else { return 0 };
    // The status shows the corruption if the state cannot be read.
    read::feature_level(&*db.view()).unwrap_or(0)
}

fn pack_bytes(shared: &Shared) -> u64 {
    let Some((_, db)) = shared.live.current() else { return 0 };
    // The status shows the corruption if the state cannot be read.
    files::storage(&*db.view()).map_or(0, |storage| storage.bytes)
}

fn clock_unconfirmed(shared: &Shared) -> Duration {
    let Some((_, db)) = shared.live.current() else { return Duration::ZERO };
    // The status shows the corruption if the state cannot be read.
    read::clock_unconfirmed(&*db.view()).unwrap_or(Duration::ZERO)
}

/// See `Handle::data_age_ms`.
pub(super) fn data_age_ms(shared: &Shared) -> Option<u64> {
    let (_, db) = shared.live.current()?;
    let caught_up_at = shared.published.borrow().caught_up_at;
    let last_commit_at = match caught_up_at {
        Some(_) => UnixTime::ZERO,
        None => read::time(&*db.view()).ok()?.unix,
    };
    Some(milliseconds(replica::data_age(caught_up_at, last_commit_at, shared.clock.now())))
}

/// Returns the pins in the state; empty if the state cannot be read.
fn pins(shared: &Shared) -> Vec<v1::Pin> {
    let Some((_, db)) = shared.live.current() else { return Vec::new() };
    let now = shared.commit_clock.now(shared.clock.now());
    let pins = read::pins(&*db.view()).unwrap_or_default();
    pins.into_iter()
        .map(|pin| v1::Pin {
            receiver: pin.receiver.0,
            index: pin.index,
            snapshot_id: pin.snapshot.map_or_else(String::new, |(id, _)| id.to_string()),
            source: pin.snapshot.map_or(0, |(_, source)| source.0),
            age_ms: milliseconds(now.monotonic - pin.renewed_at),
        })
        .collect()
}

/// Status of all nodes that respond, and the known addresses of the others.
pub(super) async fn cluster(
    shared: &Arc<Shared>,
    request: v1::StatusRequest,
) -> v1::StatusResponse {
    let call = StatusCall { events: request.events };
    let published = shared.published.borrow().clone();
    let mut statuses = vec![answer(shared, call)];

    if !request.local {
        let mut others = shared.nodes.borrow().clone();
        if others.is_empty() && shared.live.health.condition() == Condition::Frozen {
            others.clone_from(&shared.options.seeds);
        }
        others.retain(|node| node.id != shared.id());

        let answers = others
            .iter()
            .map(|node| async move { (node, calls::status_of(shared, node.id, call).await) });
        for (node, answer) in join_all(answers).await {
            let mut status = answer.unwrap_or_else(|_| unreachable_status(node, &published));
            if status.role() == v1::NodeRole::Enrolled {
                // A new node learns that it is a member only from its first snapshot.
                let role = role_of(node.id, &published.raft_status.conf_state, None);
                status.set_role(role_to_proto(role));
            }
            shared.seen_transfers.lock().complete(shared.clock.now(), &mut status);
            statuses.push(status);
        }

        fill_matched(shared, &published, &mut statuses).await;
        fill_awaited_packs(&others, &mut statuses);
    }

    statuses.sort_by_key(|status| status.id);
    let events = statuses
        .iter_mut()
        .flat_map(|status| std::mem::take(&mut status.events))
        .filter(|event| !request.local || event.node == shared.id().0);

    let status = v1::StatusResponse {
        events: ratoon_core::conditions::merge_events(events.collect()),
        cluster_id: shared.identity.cluster().to_string(),
        leader: published.raft_status.leader.map_or(0, |leader| leader.0),
        nodes: statuses,
        ..Default::default()
    };
    v1::StatusResponse { conditions: ratoon_core::conditions::of_cluster(&status), ..status }
}

/// Remembers the progress of other nodes, so that `cluster` can show it when they stop responding.
pub(super) async fn follow_transfers(shared: Arc<Shared>) {
    loop {
        tokio::time::sleep(TRANSFER_POLL).await;
        let Some((_, db)) = shared.live.current() else { continue };
        // The status shows the corruption if the state cannot be read.
        let pins = read::pins(&*db.view()).unwrap_or_default();
        drop(db);
        let mut receivers = shared.seen_transfers.lock().receivers(&shared.nodes.borrow(), &pins);
        receivers.retain(|node| *node != shared.id());
        let answers = join_all(
            receivers
                .into_iter()
                .map(|node| calls::status_of(&shared, node, StatusCall::default())),
        );
        for mut status in answers.await.into_iter().flatten() {
            shared.seen_transfers.lock().complete(shared.clock.now(), &mut status);
        }
    }
}

/// Sets the matched index of each node. Only the leader knows its followers' progress; any other
/// node sets only its own, and 0 for the rest.
async fn fill_matched(shared: &Shared, published: &Published, statuses: &mut [v1::NodeStatus]) {
    let matched: BTreeMap<u64, Index> =
        published.matched.iter().map(|(node, index)| (node.0, *index)).collect();
    for status in statuses {
        status.matched_index = match matched.get(&status.id) {
            Some(index) => *index,
            None if status.id == shared.id().0 => status.last_index,
            None => 0,
        };
    }
}

/// Adds the size of the packs to the transfers of new nodes. Until a new node has installed its
/// first snapshot, it does not count the packs that will follow.
fn fill_awaited_packs(nodes: &[Node], statuses: &mut [v1::NodeStatus]) {
    let lacks_packs = |id| nodes.iter().any(|node| node.id.0 == id && node.lacks_packs);
    let newest = statuses.iter().max_by_key(|status| status.applied_index);
    let pack_bytes = newest.map_or(0, |status| status.pack_bytes);
    let new_nodes =
        statuses.iter_mut().filter(|status| status.applied_index == 0 || lacks_packs(status.id));
    for transfer in new_nodes.flat_map(|status| &mut status.transfers) {
        if transfer.finished_unix_ms == 0 && transfer.pack_bytes == 0 {
            replica::add_awaited_packs(transfer, pack_bytes);
        }
    }
}

fn unreachable_status(node: &Node, published: &Published) -> v1::NodeStatus {
    v1::NodeStatus {
        id: node.id.0,
        addresses: Some(node.addresses.clone()),
        reachable: false,
        role: role_to_proto(role_of(node.id, &published.raft_status.conf_state, None)).into(),
        ..v1::NodeStatus::default()
    }
}

/// All enrolled nodes with their roles. Unlike `cluster`, it calls none of them.
pub(super) fn nodes(shared: &Shared) -> Vec<v1::Node> {
    let Published { raft_status, silent_members, .. } = shared.published.borrow().clone();
    let is_reachable = |node| {
        node == shared.id() || (shared.peers.is_connected(node) && !silent_members.contains(&node))
    };
    let nodes = shared.nodes.borrow().clone();
    nodes
        .iter()
        .map(|node| v1::Node {
            id: node.id.0,
            addresses: Some(node.addresses.clone()),
            role: role_to_proto(role_of(node.id, &raft_status.conf_state, raft_status.leader))
                .into(),
            priority: node.priority,
            reachable: is_reachable(node.id),
        })
        .collect()
}

/// Waits for this node's content digest at `index`.
pub(super) async fn local_digest(shared: &Shared, index: Index) -> v1::NodeDigest {
    let mut answer = v1::NodeDigest { id: shared.id().0, ..v1::NodeDigest::default() };
    for _ in 0..DIGEST_POLLS_MAX {
        if let Err(failure) = shared.live.health.condition().admit_client() {
            return v1::NodeDigest { error: failure.message, ..answer };
        }
        // Read first: the view is kept before a later applied index is published.
        let is_past = shared.published.borrow().applied_index > index;
        match shared.digests.compute(&shared.live.health, index).await {
            Some(Ok(digest)) => {
                answer.digest = bytes::Bytes::copy_from_slice(&digest.digest.0);
                answer.records = digest.records;
                answer.bytes = digest.bytes;
                return answer;
            }
            Some(Err(error)) => {
                answer.error = error;
                return answer;
            }
            None if is_past => {
                answer.error = format!("the state is already past index {index}");
                return answer;
            }
            None => tokio::time::sleep(DIGEST_POLL).await,
        }
    }
    answer.error = format!("the state did not reach index {index} in time");
    answer
}

fn role_of(node: NodeId, conf_state: &ConfState, leader: Option<NodeId>) -> Role {
    if leader == Some(node) {
        Role::Leader
    } else if conf_state.voters.contains(&node.0) {
        Role::Follower
    } else if conf_state.contains(node) {
        Role::Learner
    } else {
        Role::Enrolled
    }
}

pub(super) fn role_to_proto(role: Role) -> v1::NodeRole {
    match role {
        Role::Enrolled => v1::NodeRole::Enrolled,
        Role::Learner => v1::NodeRole::Learner,
        Role::Follower => v1::NodeRole::Follower,
        Role::Candidate => v1::NodeRole::Candidate,
        Role::Leader => v1::NodeRole::Leader,
    }
}
