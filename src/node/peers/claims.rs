//! Detects a second process that claims the id of a node, and rejects the duplicate.
//!
//! If a node connects from a second address, nothing is read from that connection until both
//! processes were asked who they are. These questions are the only streams that the accepting side
//! of a connection opens. `ratoon_core::replica::judge_claims` decides.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use prost::Message;
use ratoon_core::replica::{Claim, ClaimVerdict, ProcessId, judge_claims};
use ratoon_model::limits::{KIB, RAFT_IDLE_TIMEOUT};
use ratoon_model::proto::internal::v1::Position;
use ratoon_model::types;
use ratoon_model::types::{NodeId, UnixTime};
use ratoon_net::{Connection, NetError};
use slog::{Logger, warn};
use tokio::time::{Instant, timeout};

use super::{Context, Inbound};

/// Asks for the `ProcessId`.
const IDENTIFY: &[u8] = b"identify";
/// Asks for the `Position`. The answer begins with the question, unless it is from release 0.5.
const POSITION: &[u8] = b"position ";
/// Tells a process to stop. The address of the process that stays follows.
const DUPLICATE: &[u8] = b"duplicate ";
const FRAME_BYTES_MAX: usize = KIB;
/// The timeout for a question. The connection of a dead process times out within this time anyway.
const ANSWER_TIMEOUT: Duration = RAFT_IDLE_TIMEOUT;
/// How long the status names a copy that was refused.
const REFUSAL_SHOWN_FOR: Duration = Duration::from_mins(10);

/// Reads the position of this node's Raft log; `None` if that fails.
pub type ReadPosition = Box<dyn Fn() -> Option<Position> + Send + Sync>;

pub(super) struct Claims {
    own: ProcessId,
    position: ReadPosition,
    /// The last copy of each node that was refused.
    refused: Mutex<BTreeMap<NodeId, (SocketAddr, Instant)>>,
    began: Instant,
    /// The accepted connections, in the order of their arrival.
    accepted: Mutex<Vec<Accepted>>,
}

#[derive(Clone)]
struct Accepted {
    connection: Connection,
    arrived_at: types::Instant,
}

/// An accepted connection. Later connections are compared with it until this guard is dropped.
pub(super) struct Registration<'a> {
    claims: &'a Claims,
    accepted: Accepted,
    /// The earlier connections of the same node from other addresses.
    rivals: Vec<Accepted>,
}

impl Claims {
    pub fn new(position: ReadPosition) -> Claims {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let started_at = UnixTime::ZERO + since_epoch;
        let own = ProcessId { started_at, random: rand::random() };
        Claims {
            own,
            position,
            refused: Mutex::default(),
            began: Instant::now(),
            accepted: Mutex::default(),
        }
    }

    /// The addresses of the copies that were refused recently, by node.
    pub fn refused_copies(&self) -> impl Iterator<Item = (u64, String)> {
        let mut refused = self.refused.lock();
        refused.retain(|_, (_, at)| at.elapsed() < REFUSAL_SHOWN_FOR);
        refused.clone().into_iter().map(|(node, (address, _))| (node.0, address.to_string()))
    }

    async fn refuse(&self, duplicate: &Connection, kept: &Connection, logger: &Logger) {
        let kept = kept.remote_address().to_string();
        warn!(logger, "two processes run as one node; one data directory is a copy of the other";
            "peer" => duplicate.peer().0, "kept" => &kept, "refused" => %duplicate.remote_address());
        self.refused.lock().insert(duplicate.peer(), (duplicate.remote_address(), Instant::now()));
        // A process that misses the refusal dials again, and is refused again.
        let _confirmed = ask(duplicate, &[DUPLICATE, kept.as_bytes()].concat()).await;
        duplicate.close("another process runs as this node");
    }

    pub fn register(&self, connection: &Connection) -> Registration<'_> {
        let arrived_at = types::Instant::ZERO + self.began.elapsed();
        let accepted = Accepted { connection: connection.clone(), arrived_at };
        let is_rival = |earlier: &&Accepted| {
            earlier.connection.peer() == connection.peer()
                && earlier.connection.remote_address() != connection.remote_address()
        };
        let mut all = self.accepted.lock();
        let rivals = all.iter().filter(is_rival).cloned().collect();
        all.push(accepted.clone());
        Registration { claims: self, accepted, rivals }
    }
}

impl Registration<'_> {
    /// Compares the connection with its rivals, and closes whichever belongs to a duplicate
    /// process. Returns false if it has closed this connection.
    pub async fn admit(&mut self, logger: &Logger) -> bool {
        let connection = &self.accepted.connection;
        for rival in std::mem::take(&mut self.rivals) {
            let (earlier, later) = tokio::join!(rival.claim(), self.accepted.claim());
            match judge_claims(earlier, later) {
                ClaimVerdict::NoConflict => {}
                ClaimVerdict::EarlierIsDuplicate => {
                    self.claims.refuse(&rival.connection, connection, logger).await;
                }
                ClaimVerdict::LaterIsDuplicate => {
                    self.claims.refuse(connection, &rival.connection, logger).await;
                    return false;
                }
                ClaimVerdict::LaterUnidentified => {
                    connection.close("this node is already connected from another address");
                    return false;
                }
            }
        }
        true
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let id = self.accepted.connection.id();
        self.claims.accepted.lock().retain(|accepted| accepted.connection.id() != id);
    }
}

impl Accepted {
    async fn claim(&self) -> Claim {
        let connection = &self.connection;
        let (process, position) =
            tokio::join!(ask(connection, IDENTIFY), ask(connection, POSITION));
        let process = process.and_then(|answer| ProcessId::decode(&answer));
        let position = position.and_then(|it| Position::decode(it.strip_prefix(POSITION)?).ok());
        Claim { process, position, arrived_at: self.arrived_at }
    }
}

/// Answers the questions of the peer on a connection that this node has dialled, until it breaks.
pub(super) async fn answer_all(
    context: &Context,
    connection: &Connection,
) -> Result<Infallible, NetError> {
    loop {
        let (mut answer, mut question) = connection.accept_bi().await?;
        // The peer may have given up this question. If the connection broke, the next accept fails.
        let Ok(Some(question)) = question.read_frame(FRAME_BYTES_MAX).await else { continue };
        if let Some(address) = question.strip_prefix(DUPLICATE) {
            let address = String::from_utf8_lossy(address).into_owned();
            let refusal = Inbound::Duplicate { by: connection.peer(), address };
            context.inbound.send(refusal).await.map_err(|_| NetError::Closed)?;
        }
        let response = if question == POSITION
            && let Some(position) = (context.claims.position)()
        {
            [POSITION, &position.encode_to_vec()].concat()
        } else {
            context.claims.own.encode().to_vec()
        };
        // A peer that has given up needs no response.
        if answer.write_frame(&response).await.is_ok() {
            let _finished = answer.finish();
        }
    }
}

/// Asks the process at the other end a question; `None` if it does not respond.
async fn ask(connection: &Connection, question: &[u8]) -> Option<bytes::Bytes> {
    let exchange = async {
        let (mut stream, mut answer) = connection.open_bi().await?;
        stream.write_frame(question).await?;
        stream.finish()?;
        answer.read_frame(FRAME_BYTES_MAX).await
    };
    timeout(ANSWER_TIMEOUT, exchange).await.ok()?.ok()?
}
