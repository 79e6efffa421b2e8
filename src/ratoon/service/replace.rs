//! Replaces the stopped node of a data directory by a new one.
//!
//! | step | after a crash |
//! |---|---|
//! | check the directory and the cluster | nothing has changed |
//! | record the `Replacement` | the record names the old node, even once its identity is moved |
//! | remove the old node from the cluster | the removal is idempotent |
//! | move its files, and record that | the rest is moved |
//! | record a join token, and join | the cluster accepts the same token and key again |
//! | remove the record | |
//!
//! The removal comes first, so that the cluster never has an extra voter, and so that a refusal
//! leaves the files where they are.

use std::path::Path;
use std::time::Duration;

use ratoon_client::Client;
use ratoon_model::proto::v1;
use ratoon_model::storage::StorageError;
use ratoon_model::types::{ClusterId, Code, Failure, JoinToken, NodeId, Retry};
use ratoon_net::{Identity, NetError};
use ratoon_storage::DataDir;
use ratoon_storage::set_aside::{self, Replacement};

use super::failure::{of_net, of_storage};
use super::owner::require_owner;
use crate::config::{Config, FILE_NAME};

const NO_QUORUM: &str =
    "start the other nodes; after a permanent quorum loss, use `ratoon cluster recover`";

pub struct Replaced {
    pub old: NodeId,
    pub new: NodeId,
    pub is_learner: bool,
}

/// What a data directory contains.
#[derive(Clone, Default)]
struct Found {
    /// The cluster and node of the directory; `None` if the identity is missing or corrupt.
    identity: Option<(ClusterId, NodeId)>,
    has_state: bool,
    record: Option<Replacement>,
    /// The files of the node that the operator has named were set aside here.
    has_files_of_named: bool,
}

#[derive(PartialEq, Debug)]
enum Work {
    Begin(NodeId),
    Resume(Replacement),
    /// An earlier run has replaced the named node.
    Done {
        old: NodeId,
        new: NodeId,
    },
}

/// Replaces the node in `config.data`. `named` is the id of the old node, if the operator has given
/// it. `join` enrolls the directory as a new node.
pub async fn replace(
    config: &Config,
    client: &Client,
    named: Option<NodeId>,
    join: impl AsyncFn(JoinToken) -> Result<NodeId, Failure>,
) -> Result<Replaced, Failure> {
    require_owner(&config.data)?;
    // A refusal must not leave a new directory behind, and no node runs without this file.
    let locked = if config.data.join("LOCK").exists() { Some(lock(config)?) } else { None };
    let found = Found::read(&config.data, named)?;
    let work = found.decide(named)?;
    let status = client.status(false).await.map_err(with_recovery_hint)?;
    let cluster: ClusterId = status
        .cluster_id
        .parse()
        .map_err(|problem: String| Failure::new(Code::Internal, problem))?;
    found.require_cluster(cluster)?;
    let is_learner = |id: NodeId| {
        status.nodes.iter().any(|node| node.id == id.0 && node.role() == v1::NodeRole::Learner)
    };
    let mut record = match work {
        Work::Done { old, new } => return Ok(Replaced { old, new, is_learner: false }),
        Work::Resume(record) => record,
        Work::Begin(old) => {
            let is_learner = is_learner(old);
            Replacement { cluster, old, is_learner, are_files_moved: false, token: None }
        }
    };
    require_replaceable(&status, record.old)?;

    let is_new_directory = !config.data.exists();
    let data = locked.map_or_else(|| lock(config), Ok)?;
    if !record.are_files_moved
        && let Err(failure) = retire(&data, client, &mut record).await
    {
        if is_new_directory && failure.retry == Retry::Never {
            // The refusal matters more than a directory that is left.
            let _removed = std::fs::remove_dir_all(&config.data);
        }
        return Err(failure);
    }
    set_aside::reuse_packs(&data, record.old).map_err(of_storage)?;
    // A join takes the lock itself.
    drop(data);
    let new = enroll(config, client, &mut record, join).await?;
    Replacement::remove(&lock(config)?).map_err(of_storage)?;
    Ok(Replaced { old: record.old, new, is_learner: record.is_learner })
}

/// Removes the old node from the cluster and from the directory.
async fn retire(data: &DataDir, client: &Client, record: &mut Replacement) -> Result<(), Failure> {
    record.save(data).map_err(of_storage)?;
    if let Err(failure) = client.remove_node(record.old).await {
        // After a refusal, the old node must still be able to start.
        if failure.retry == Retry::Never {
            Replacement::remove(data).map_err(of_storage)?;
        }
        return Err(with_force_hint(failure, record.old));
    }
    set_aside::move_node(data, record.old, FILE_NAME).map_err(of_storage)?;
    record.are_files_moved = true;
    record.save(data).map_err(of_storage)
}

async fn enroll(
    config: &Config,
    client: &Client,
    record: &mut Replacement,
    join: impl AsyncFn(JoinToken) -> Result<NodeId, Failure>,
) -> Result<NodeId, Failure> {
    if let Some(token) = &record.token {
        match join(token.parse()?).await {
            // The join token has expired, or was revoked. Another one follows.
            Err(failure) if is_token_useless(failure.code) => {}
            joined => return joined,
        }
    }
    let token = client.create_token(Duration::ZERO, record.is_learner, "").await?.token;
    record.token = Some(token.clone());
    record.save(&lock(config)?).map_err(of_storage)?;
    join(token.parse()?).await
}

/// Whether a failed join needs a new join token. That includes `WrongCluster`: after a rotation of
/// the CA, the cluster no longer has the fingerprint in the token.
fn is_token_useless(code: Code) -> bool {
    matches!(code, Code::TokenExpired | Code::TokenUnknown | Code::WrongCluster)
}

fn lock(config: &Config) -> Result<DataDir, Failure> {
    DataDir::open(&config.data).map_err(|error| match error {
        StorageError::InUse { .. } => of_storage(error).hint("stop the node before you replace it"),
        other => of_storage(other),
    })
}

/// Fails if the node runs, or if the others cannot commit its removal.
fn require_replaceable(status: &v1::StatusResponse, old: NodeId) -> Result<(), Failure> {
    let reachable: Vec<&v1::NodeStatus> =
        status.nodes.iter().filter(|node| node.reachable).collect();
    if let Some(node) = reachable.iter().find(|node| node.id == old.0) {
        let api = node.addresses.as_ref().map_or("", |addresses| &addresses.api);
        let message = format!("node {old} is running at {api}; nothing was changed");
        return Err(Failure::new(Code::MembershipRefused, message)
            .hint("check the id with `ratoon status`; if it is right, stop that node first"));
    }
    let newest = reachable.iter().max_by_key(|node| node.applied_index);
    let voters = newest.map_or(&[][..], |node| &node.voters);
    let running = reachable.iter().filter(|node| voters.contains(&node.id)).count();
    if 2 * running <= voters.len() {
        let message = format!(
            "the cluster has no quorum without node {old}: {running} of {} voters can be reached",
            voters.len()
        );
        return Err(Failure::new(Code::NoQuorum, message).hint(NO_QUORUM));
    }
    Ok(())
}

/// Adds a hint at `ratoon cluster recover` if no node responds, because this node may have been the only
/// one.
fn with_recovery_hint(failure: Failure) -> Failure {
    if failure.retry == Retry::Never { failure } else { failure.hint(NO_QUORUM) }
}

/// Extends the hint of a refused removal, which may recommend `--force`: only `node remove` has
/// that flag.
fn with_force_hint(refusal: Failure, old: NodeId) -> Failure {
    if refusal.code != Code::MembershipRefused {
        return refusal;
    }
    let hint = format!("{}; for that, first run `ratoon node remove {old} --force`", refusal.hint);
    refusal.hint(hint)
}

impl Found {
    fn read(path: &Path, named: Option<NodeId>) -> Result<Found, Failure> {
        let data = DataDir::unlocked(path);
        let identity = match Identity::load(&data.identity()) {
            Ok(identity) => Some((identity.cluster(), identity.node())),
            Err(NetError::IdentityMissing { .. } | NetError::IdentityCorrupt { .. }) => None,
            Err(error) => return Err(of_net(error)),
        };
        let record = Replacement::load(&data).map_err(|error| match error {
            StorageError::Corrupt { .. } => {
                of_storage(error).hint("delete this file, and try again")
            }
            other => of_storage(other),
        })?;
        Ok(Found {
            identity,
            has_state: path.join("state/CURRENT").exists(),
            record,
            has_files_of_named: named.is_some_and(|old| set_aside::directory(path, old).exists()),
        })
    }

    fn decide(&self, named: Option<NodeId>) -> Result<Work, Failure> {
        let present = self.identity.map(|(_, node)| node);
        let mismatch = |named: NodeId, actual: NodeId| {
            let message = format!("the directory belongs to node {actual}, not to node {named}");
            Failure::new(Code::InvalidArgument, message).hint("omit the id, or correct --data")
        };

        // A record remains if the command was killed at its very end. Once the new node has run, or
        // is named itself, the operator wants another replacement.
        let is_outdated = |record: &Replacement| {
            if record.are_files_moved {
                self.has_state || (named.is_some() && named == present)
            } else {
                present.is_some_and(|present| present != record.old)
            }
        };
        if let Some(record) = self.record.as_ref().filter(|record| !is_outdated(record)) {
            return match named.filter(|named| *named != record.old) {
                Some(other) => Err(mismatch(other, record.old)),
                None => Ok(Work::Resume(record.clone())),
            };
        }

        match (named, present) {
            (Some(old), Some(new)) if old != new && self.has_files_of_named => {
                Ok(Work::Done { old, new })
            }
            (Some(named), Some(present)) if named != present => Err(mismatch(named, present)),
            (Some(old), _) | (None, Some(old)) => Ok(Work::Begin(old)),
            (None, None) => {
                let message = "the directory does not say which node it had";
                Err(Failure::new(Code::InvalidArgument, message).hint(
                    "name the id that `ratoon status` shows as unreachable: `ratoon node replace ID`; \
                     on an empty disk, add the address flags of `ratoon init`",
                ))
            }
        }
    }

    fn require_cluster(&self, cluster: ClusterId) -> Result<(), Failure> {
        let recorded = self.record.as_ref().map(|record| record.cluster);
        match self.identity.map(|(own, _)| own).or(recorded) {
            Some(own) if own != cluster => {
                let message =
                    format!("the directory is of cluster {own}, the profile of cluster {cluster}");
                Err(Failure::new(Code::WrongCluster, message).hint("correct --profile or --data"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId([1; 16]);
    const OLD: NodeId = NodeId(3);
    const NEW: NodeId = NodeId(4);

    fn record(are_files_moved: bool) -> Replacement {
        Replacement { cluster: CLUSTER, old: OLD, is_learner: false, are_files_moved, token: None }
    }

    fn found(node: Option<NodeId>, record: Option<Replacement>) -> Found {
        Found { identity: node.map(|node| (CLUSTER, node)), record, ..Found::default() }
    }

    #[test]
    fn the_old_id_comes_from_the_directory_or_from_the_operator_and_they_must_agree() {
        assert_eq!(found(Some(OLD), None).decide(None), Ok(Work::Begin(OLD)));
        assert_eq!(found(None, None).decide(Some(OLD)), Ok(Work::Begin(OLD)));
        assert!(found(None, None).decide(None).is_err());
        assert!(found(Some(OLD), None).decide(Some(NEW)).is_err());
        assert!(found(None, Some(record(true))).decide(Some(NodeId(1))).is_err());
    }

    #[test]
    fn a_run_after_any_step_continues_and_does_not_replace_the_new_node() {
        for (node, is_moved) in [(Some(OLD), false), (None, false), (None, true), (Some(NEW), true)]
        {
            for named in [None, Some(OLD)] {
                let work = found(node, Some(record(is_moved))).decide(named);
                assert_eq!(work, Ok(Work::Resume(record(is_moved))));
            }
        }
        let ended = Found { has_files_of_named: true, ..found(Some(NEW), None) };
        assert_eq!(ended.decide(Some(OLD)), Ok(Work::Done { old: OLD, new: NEW }));
    }

    #[test]
    fn a_record_that_was_left_behind_does_not_prevent_the_next_replacement() {
        let has_run = Found { has_state: true, ..found(Some(NEW), Some(record(true))) };
        assert_eq!(has_run.decide(None), Ok(Work::Begin(NEW)));
    }

    #[test]
    fn only_a_stopped_node_is_replaced_and_only_while_a_quorum_of_all_voters_runs() {
        let refusal = |voters: &[u64], running: &[u64]| {
            let node = |id: &u64| v1::NodeStatus {
                id: *id,
                reachable: true,
                voters: voters.to_vec(),
                ..Default::default()
            };
            let nodes = running.iter().map(node).collect();
            let status = v1::StatusResponse { nodes, ..Default::default() };
            require_replaceable(&status, OLD).err().map(|failure| failure.code)
        };
        assert_eq!(refusal(&[1, 2, 3], &[1, 2]), None);
        assert_eq!(refusal(&[1], &[1]), None, "the old node is a learner");
        assert_eq!(refusal(&[1, 2, 3], &[1, 2, 3]), Some(Code::MembershipRefused));
        assert_eq!(refusal(&[1, 3], &[1]), Some(Code::NoQuorum));
        assert_eq!(refusal(&[1, 2, 3], &[1, 9]), Some(Code::NoQuorum), "a learner has no vote");
    }
}
