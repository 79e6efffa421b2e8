//! Serves the connections of receivers, for all Raft groups of a process.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use ratoon_snapshot_io::Logger;
use ratoon_snapshot_io::runtime::{SenderHandle, Session};
use ratoon_snapshot_io::transport::framing::{
    read_array, read_frame_up_to, truncated, write_frame,
};
use ratoon_snapshot_proto::limits::REQUEST_BYTES_MAX;
use ratoon_snapshot_proto::{PullRequest, PullResponse, RefusalReason, wire};
use tokio::select;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::tickets::{GREETING_BYTES, Greeting};
use super::{Group, Transfers};
use crate::config::hash;
use crate::transport::{Connection, Connector, SendStream, Stream};
use crate::{ClusterId, Config, Limiter, SnapshotId};

/// The connections that have shown no ticket yet. A further one replaces the oldest. Those with a ticket
/// need no limit, because each receiver has only one. Each can fill 16 MiB of the transport's buffers.
const STRANGERS_MAX: usize = 16;

type Groups = Mutex<BTreeMap<ClusterId, Weak<Group>>>;

/// What the groups of a process share.
pub(super) struct Host {
    pub connector: Arc<dyn Connector>,
    pub groups: Arc<Groups>,
    pub sending: Limiter,
    pub receiving: Limiter,
    sender: SenderHandle,
    /// Closes the connection of each stranger, the oldest first.
    strangers: Mutex<VecDeque<Weak<dyn Connection>>>,
}

/// A receiver that has shown its ticket.
#[derive(Clone)]
struct Admitted {
    identity: (ClusterId, u64),
    session: Session,
    groups: Arc<Groups>,
    /// Cancelled when its group stops.
    stopping: CancellationToken,
}

impl Host {
    pub fn start(config: &Config, connector: Arc<dyn Connector>) -> Host {
        let groups = Arc::<Groups>::default();
        let known = groups.clone();
        let find = move |id| Some(owner(&known, id)?.snapshots.catalog().clone());
        Host {
            connector,
            groups,
            sending: config.sending.clone(),
            receiving: config.receiving.clone(),
            sender: SenderHandle::start_for_many(find, config.sending.clone(), Logger::default()),
            strangers: Mutex::default(),
        }
    }

    fn note_stranger(&self, connection: &Arc<dyn Connection>) {
        let mut strangers = self.strangers.lock();
        strangers.retain(|stranger| stranger.strong_count() > 0);
        strangers.push_back(Arc::downgrade(connection));
        if strangers.len() > STRANGERS_MAX
            && let Some(oldest) = strangers.pop_front().and_then(|oldest| oldest.upgrade())
        {
            oldest.close("too many connections have shown no ticket");
        }
    }

    /// Serves the first request with a valid ticket, and refuses those before it.
    async fn admit(&self, connection: &Arc<dyn Connection>) -> io::Result<Admitted> {
        loop {
            let (mut send, mut receive) = connection.accept().await?;
            let greeting =
                read_array::<GREETING_BYTES>(&mut *receive).await?.ok_or_else(truncated)?;
            let refusal = match Greeting::decode(&greeting).map(|it| self.check(&it, connection)) {
                Ok(Some(admitted)) => {
                    // Only a request closes the receiver's other connection, so until then this one
                    // counts as that of a stranger.
                    let request = read_frame_up_to(&mut *receive, REQUEST_BYTES_MAX).await?;
                    admitted.serve(send, request).await;
                    let own = Arc::downgrade(connection);
                    self.strangers.lock().retain(|stranger| !stranger.ptr_eq(&own));
                    return Ok(admitted);
                }
                Ok(None) => PullResponse::Refused {
                    reason: RefusalReason::UnknownSnapshot,
                    message: "it does not serve this group, or has made the offer to another node"
                        .to_owned(),
                },
                Err(message) => PullResponse::Refused { reason: RefusalReason::Malformed, message },
            };
            // Otherwise the receiver may fail to write its request, and never read the refusal.
            let _request = read_frame_up_to(&mut *receive, REQUEST_BYTES_MAX).await;
            write_frame(&mut *send, &wire::encode_pull_response(&refusal)).await?;
            send.finish().await?;
        }
    }

    fn check(&self, greeting: &Greeting, connection: &Arc<dyn Connection>) -> Option<Admitted> {
        let Greeting { cluster, node, .. } = *greeting;
        let weak = self.groups.lock().get(&cluster)?.clone();
        let group = weak.upgrade().filter(|group| group.secret.admits(greeting))?;

        // To the sender, a node is another receiver in each group.
        let receiver = hash(&[&cluster.0[..], &node.to_be_bytes()].concat());
        let session =
            self.sender.session(receiver, connection.clone()).on_data(move |id, frame| {
                if let Some(group) = weak.upgrade() {
                    group.note_data(id, frame, node);
                }
            });
        let (groups, stopping) = (self.groups.clone(), group.stopping.clone());
        Some(Admitted { identity: (cluster, node), session, groups, stopping })
    }
}

impl Admitted {
    async fn serve(&self, send: Box<dyn SendStream>, frame: Bytes) {
        // The sender finds the snapshots of all groups, but a ticket is for one. Those of the others are
        // refused like an id that nobody has.
        let request = wire::decode_pull_request(&frame).map(|request| {
            match owner(&self.groups, request.snapshot()) {
                Some(group) if group.config.cluster != self.identity.0 => {
                    PullRequest::Manifest { snapshot: SnapshotId([0; 32]) }
                }
                _ => request,
            }
        });
        self.session.serve(send, request).await;
    }
}

/// The group whose store has this snapshot.
fn owner(groups: &Groups, id: SnapshotId) -> Option<Arc<Group>> {
    let all: Vec<_> = groups.lock().values().filter_map(Weak::upgrade).collect();
    all.into_iter().find(|group| group.snapshots.metadata(id).is_some())
}

impl Transfers {
    /// Serves the requests of a receiver until its connection closes, for this group and for all that
    /// share its port. The transports of this crate call it for you.
    ///
    /// Cancelling this closes the connection; the receiver connects again, and loses nothing.
    pub async fn serve(&self, connection: impl Connection) {
        let connection = CloseOnDrop(Arc::new(connection));
        let host = &self.0.host;
        let patience = self.0.config.stall_timeout;
        host.note_stranger(&connection.0);
        let Ok(Ok(admitted)) = timeout(patience, host.admit(&connection.0)).await else {
            return;
        };

        let mut streams = JoinSet::new();
        loop {
            let stream = select! {
                biased;
                () = admitted.stopping.cancelled() => return,
                stream = connection.0.accept() => stream,
            };
            let Ok(stream) = stream else { return };
            while streams.try_join_next().is_some() {}
            streams.spawn(serve_stream(admitted.clone(), stream, patience));
        }
    }
}

/// Serves the request on a further stream. An error drops the stream, which the receiver notices.
async fn serve_stream(
    admitted: Admitted,
    (send, mut receive): Stream,
    patience: Duration,
) -> io::Result<()> {
    let reading = async {
        let greeting = read_array(&mut *receive).await?.ok_or_else(truncated)?;
        if !Greeting::decode(&greeting).is_ok_and(|it| (it.cluster, it.node) == admitted.identity) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        read_frame_up_to(&mut *receive, REQUEST_BYTES_MAX).await
    };
    let frame = timeout(patience, reading).await??;
    admitted.serve(send, frame).await;
    Ok(())
}

struct CloseOnDrop(Arc<dyn Connection>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close("the source has stopped serving");
    }
}
