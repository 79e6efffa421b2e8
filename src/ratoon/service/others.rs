//! Guards against split brain. Before a takeover, it looks for other instances of the cluster: old
//! nodes, and other takeovers. An unreachable node never counts as stopped.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

use futures::future::join_all;
use ratoon_core::FEATURES;
use ratoon_core::features::recovery::{self, lost_time};
use ratoon_core::features::{backups, files};
use ratoon_core::host::epochs;
use ratoon_core::store::read;
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::{Authority, TakeOver};
use ratoon_model::proto::v1::{AnnounceTakeOverRequest, TakeOverNotice};
use ratoon_model::types::{ClusterId, Code, Failure, Index, LostTime, Risk, UnixTime};
use ratoon_node::announce;
use ratoon_storage::objects::Store;
use tokio::net::TcpStream;
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);
const RECENT: Duration = Duration::from_hours(24);

/// What is at the API address of each old node.
pub(super) struct OldNodes(Vec<(String, Presence)>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// The machine refuses connections, or belongs to another cluster.
    Gone,
    /// A lost machine looks like this, but so does one behind a network partition.
    Unreachable,
    /// Something accepts connections and does not respond, like an overloaded node.
    Silent,
    Running,
}

/// The epochs of the takeovers that a state does not descend from.
pub(super) struct OtherTakeOvers {
    /// Takeovers that the cluster has met. It waits for the operator to choose a side.
    rivals: BTreeSet<Index>,
    /// Takeovers that only the object stores show.
    unknown: BTreeSet<Index>,
}

impl OldNodes {
    /// Finds out what is at the address of each old node. Changes nothing at the nodes.
    pub async fn probe(cluster: ClusterId, authorities: &[Authority]) -> OldNodes {
        let mut old = recovery::take_over(0, UnixTime::ZERO, authorities);
        for notice in &mut old.notices {
            notice.proof.clear();
        }
        let found =
            join_all(old.endpoints.iter().map(|at| presence(cluster, at, &old.notices))).await;
        OldNodes(old.endpoints.into_iter().zip(found).collect())
    }

    /// Fails if an old node may still be running. It could have a quorum, or more data than the
    /// state that takes over.
    pub fn require_stopped(&self) -> Result<(), Failure> {
        let running = self.described(&[Presence::Running, Presence::Silent]);
        if running.is_empty() {
            return Ok(());
        }
        let message = format!("the cluster still has nodes that run, at {}", running.join(", "));
        Err(Failure::new(Code::MembershipRefused, message).hint(
            "a takeover stops them permanently, and loses what only they have: stop them first, or \
             pass --force; for a drill, omit --take-over",
        ))
    }

    fn described(&self, wanted: &[Presence]) -> Vec<String> {
        let describe = |(endpoint, presence): &(String, Presence)| {
            let state = match presence {
                Presence::Gone => "gone",
                Presence::Unreachable => "unreachable",
                Presence::Silent => "accepts connections, but does not answer",
                Presence::Running => "answers",
            };
            format!("{endpoint} ({state})")
        };
        self.0.iter().filter(|(_, presence)| wanted.contains(presence)).map(describe).collect()
    }
}

async fn presence(cluster: ClusterId, endpoint: &str, notices: &[TakeOverNotice]) -> Presence {
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(endpoint)).await {
        Ok(Ok(_connected)) => {}
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return Presence::Gone,
        Ok(Err(_)) | Err(_) => return Presence::Unreachable,
    }
    let request = AnnounceTakeOverRequest { notices: notices.to_vec(), lineage: None };
    match announce(cluster, endpoint, request).await.map_err(|failure| failure.code) {
        Ok(_) | Err(Code::Unauthenticated) => Presence::Running,
        Err(Code::WrongCluster) => Presence::Gone,
        Err(_) => Presence::Silent,
    }
}

impl OtherTakeOvers {
    pub async fn find(view: &dyn View, newest: &Authority) -> Result<OtherTakeOvers, Failure> {
        let (cluster, _) = read::cluster(view)?;
        let mut places = Vec::new();
        for url in files::stores(view)?.used {
            places.push((files::packs_url(&url, cluster), epochs::EPOCHS.to_owned()));
        }
        for backup in backups::list(view, read::time(view)?)? {
            places.push((backup.url, epochs::epochs_of_backup(cluster)));
        }
        let list = async |(url, directory): (String, String)| {
            epochs::marked_epochs(&Store::open(&url)?, &directory).await
        };
        let listings = places.into_iter().map(|place| timeout(LISTING_TIMEOUT, list(place)));
        let mut unknown = BTreeSet::new();
        for listing in join_all(listings).await {
            // A takeover that is missed here is not replaced, so the new cluster meets it as a rival.
            let Ok(Ok(epochs)) = listing else { continue };
            unknown.extend(epochs);
        }
        let last = newest.take_over();
        unknown.retain(|epoch| !last.includes(*epoch) && !last.rivals.contains(epoch));
        Ok(OtherTakeOvers { rivals: last.rivals.into_iter().collect(), unknown })
    }

    /// Counts the takeover that has written a backup as another takeover, if it was recent.
    ///
    /// A successor writes to the backup immediately. So a second operator who restores that backup
    /// during the same incident descends from the first operator's takeover, and would unknowingly
    /// stop that cluster.
    pub fn add_if_recent(&mut self, of_backup: &TakeOver, now: UnixTime) {
        if of_backup.epoch > 0 && now < UnixTime::from_millis(of_backup.unix_ms) + RECENT {
            self.unknown.insert(of_backup.epoch);
        }
    }

    pub fn require_known(&self) -> Result<(), Failure> {
        let Some(epoch) = self.unknown.last() else { return Ok(()) };
        let message = format!(
            "another cluster has taken over already, in epoch {epoch}, and this would stop it"
        );
        Err(Failure::new(Code::MembershipRefused, message)
            .hint("recover a node of that cluster, or pass --force to give up its writes"))
    }

    pub fn epochs(&self) -> BTreeSet<Index> {
        &self.rivals | &self.unknown
    }
}

/// Collects everything that the operator must check after a takeover from this state.
pub(super) fn survey(
    view: &dyn View,
    nodes: &OldNodes,
    others: &OtherTakeOvers,
) -> Result<LostTime, Failure> {
    let mut lost_time = lost_time::survey(view, FEATURES)?;
    for node in nodes.described(&[Presence::Running, Presence::Silent, Presence::Unreachable]) {
        lost_time.add(Risk::OldNodes, node);
    }
    for epoch in others.epochs() {
        lost_time.add(Risk::OtherTakeOvers, format!("epoch {epoch}"));
    }
    Ok(lost_time)
}
