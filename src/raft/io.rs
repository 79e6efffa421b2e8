//! The inputs and outputs of the core.
//!
//! A runtime executes each `Output` and reports the result with the `Input` that the output names.
//! The server and the simulation are such runtimes.

use std::time::Duration;

use bytes::Bytes;
use ratoon_model::log::{InstallPlan, LogEntry, LogStart, LogWrite};
use ratoon_model::manifest;
use ratoon_model::proto::internal::v1::{ChainMark, Lineage};
use ratoon_model::types::{
    Code, CommitTime, Committed, ConfState, EncodedResponse, Failure, Index, MembershipChange,
    Name, Node, NodeId, Pin, Role, SnapshotId, Term, UnixTime,
};
use ratoon_snapshot_proto::manifest::Manifest;
use ratoon_snapshot_proto::{EmbeddedSnapshot, SnapshotOffer};

/// A client whose permissions a node has checked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckedClient {
    pub name: Name,
    /// The index up to which the check has seen all entries.
    pub index: Index,
}

/// Identifies a request until it is answered. Chosen by the runtime.
pub type RequestId = u64;

/// Identifies one attempt to get a request into the log. The entry carries it as its context.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct AttemptId {
    /// The node that has taken the request from its client.
    pub node: NodeId,
    /// See `Config::boot`.
    pub boot: u64,
    pub number: u64,
}

/// Who may execute a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    AnyLeader,
    /// Only this node, because the request was planned from its state, which only a leader has in
    /// full.
    OnlyThisNode,
    /// Only this node, and only in this term: in a later one, the node that has forwarded the
    /// request repeats it.
    Forwarded {
        attempt: AttemptId,
        term: Term,
    },
}

#[derive(Clone, Debug)]
pub enum Input {
    Tick,
    /// A Raft message arrived from an authenticated peer.
    Message {
        from: NodeId,
        /// A serialized eraftpb.Message.
        bytes: Bytes,
        report: PeerReport,
        /// The snapshot that the message offers, in mode `embedded`.
        embedded: Option<EmbeddedSnapshot>,
        lineage: Option<Lineage>,
        /// Returned in `Output::CompareChain`, unless the sender is a copy.
        mark: Option<ChainMark>,
    },
    /// A peer's `Output::SendLineage` arrived.
    Lineage {
        from: NodeId,
        lineage: Lineage,
    },
    /// A request from a client, or forwarded by a peer. Answered by exactly one `Output::Answer`.
    Client {
        request_id: RequestId,
        request: ClientRequest,
        route: Route,
    },
    /// Nobody waits for this request any more. It is still answered, and may still be executed.
    Cancelled {
        request_id: RequestId,
    },
    /// The outcome of `Output::Forward`: the leader's response, or why there is none.
    Forwarded {
        attempt: AttemptId,
        result: Result<Answer, Failure>,
    },
    /// A client requests a linearizable read. Answered by `Output::ReadReady` or `Answer`.
    Read {
        request_id: RequestId,
    },
    /// Every write up to this number (of `Output::Persist`) is durable.
    Persisted {
        number: u64,
        log_bytes: u64,
    },
    /// Entries of `Output::Apply` have been applied, in order.
    Applied {
        /// The generation of the state that the entries were applied to. The core ignores results
        /// for older generations.
        generation: u64,
        index: Index,
        /// The result of each command among them.
        replies: Vec<AppliedReply>,
        /// All pins, if they changed.
        pins: Option<Vec<Pin>>,
        /// All nodes, if they changed.
        nodes: Option<Vec<Node>>,
        /// Commit time of the last entry.
        time: CommitTime,
        /// How far the wall-clock time jumped forward without a confirmation.
        unconfirmed: Duration,
    },
    /// A flush has made the state durable up to `index`, so a restart does not need the entries up
    /// to there. Follows `Output::FlushState`, or a flush that the core did not request.
    Flushed {
        index: Index,
        state_bytes: u64,
    },
    /// The log was compacted (`Output::CompactLog`).
    Compacted {
        log_bytes: u64,
    },
    /// Entries for a slow follower (`Output::FetchEntries`); empty if they could not be read.
    EntriesFetched {
        ticket: u64,
        entries: Vec<LogEntry>,
    },
    /// This node can offer a snapshot (after `Output::BuildSnapshot`, or at boot).
    SnapshotBuilt(Offer),
    SnapshotFailed {
        reason: String,
    },
    /// A stored snapshot of this node is corrupt or may be removed, and must no longer be offered.
    SnapshotLost {
        id: SnapshotId,
    },
    /// `from` has installed or refused the snapshot that it was offered, and has reported this with
    /// `Output::SendReport`.
    SnapshotReport {
        from: NodeId,
        index: Index,
        ok: bool,
    },
    /// `from` has reported the progress of its pull with `Output::SendProgress`. The report renews
    /// the lease and the pin of `from`.
    PullProgress {
        from: NodeId,
        id: SnapshotId,
        index: Index,
        /// The node from which `from` pulls.
        source: NodeId,
        /// Whether the snapshot cannot be completed, so that the receiver needs another snapshot.
        wants_new_offer: bool,
    },
    /// Progress of this node's own pull.
    Pulling {
        id: SnapshotId,
        index: Index,
        source: NodeId,
        wants_new_offer: bool,
    },
    /// A snapshot this node pulled is complete, verified and fsynced.
    SnapshotDurable(SnapshotMeta),
    /// A repair has staged a durable state. Unlike a snapshot, it ends at an entry that the log has.
    RepairDurable(SnapshotMeta),
    /// This node has given up a pull.
    PullFailed {
        id: SnapshotId,
        index: Index,
        reason: String,
    },
    /// The snapshot is hard-linked into the next generation, opened and checked
    /// (`Output::PrepareSnapshot`).
    SnapshotPrepared {
        id: SnapshotId,
        generation: u64,
    },
    /// The pulled snapshot cannot be used.
    PrepareFailed {
        id: SnapshotId,
        reason: String,
    },
    /// `Output::Install` or `Output::ReplaceState` was executed completely.
    Installed(InstalledState),
    Unreachable(NodeId),
    /// Another node knows that the entry with this index and term is committed.
    Committed(Index, Term),
    /// Replaces `Config::bulk_address`.
    BulkAddress(String),
    /// This node's data may grow by this many bytes before its disk reaches the reserve. Measured
    /// regularly.
    DiskSpace {
        spare_bytes: u64,
    },
    /// A backup needs the entries after this index. They are kept like the entries that a follower
    /// needs.
    KeepLog {
        after: Index,
    },
    /// What the node knows about its state has changed.
    Health {
        condition: Condition,
        /// Whether the state may be wrong; see `Live::doubt`. No snapshot is offered while this is
        /// set.
        is_doubted: bool,
    },
}

/// The state that has just become live.
#[derive(Clone, Debug, Default)]
pub struct InstalledState {
    pub generation: u64,
    pub conf_state: ConfState,
    pub pins: Vec<Pin>,
    pub nodes: Vec<Node>,
    /// Commit time of the last entry.
    pub time: CommitTime,
    /// How far the wall-clock time jumped forward without a confirmation.
    pub unconfirmed: Duration,
}

/// How far the state of this node can be used. Each variant includes the limits of the variants
/// before it. The node always votes and stores the log, so it still counts for the quorum.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Condition {
    #[default]
    Intact,
    /// The node leads only while no intact voter can.
    Corrupt,
    /// The node refuses clients, and keeps its log for the repaired state.
    Quarantined,
    /// The node applies no entries.
    Frozen,
}

impl Condition {
    pub fn admit_client(self) -> Result<(), Failure> {
        if self < Condition::Quarantined {
            return Ok(());
        }
        Err(Failure::new(Code::NotReady, "this node is quarantined, because its state is corrupt")
            .hint("ask another node; `ratoon status` shows the progress of the repair"))
    }
}

/// What a node reports about itself with every Raft message.
#[derive(Clone, Copy, Debug)]
pub struct PeerReport {
    /// When the message was sent, by the clock of the sender.
    pub sent_at: UnixTime,
    /// See `Core::clock_ahead_ms`.
    pub clock_ahead_ms: i64,
    /// See `Input::DiskSpace`.
    pub spare_disk_bytes: u64,
    /// How long writes to the sender's log have recently taken; `None` if that is unknown.
    pub sync_latency: Option<Duration>,
    /// The index after which some member lacks the entries. Only a leader sends it; see
    /// `catch_up.rs`.
    pub needed_after: Option<Index>,
    /// Whether the sender has a state, and knows of no corruption.
    pub is_intact: bool,
}

#[derive(Clone, PartialEq, Debug)]
pub struct AppliedReply {
    pub index: Index,
    /// The index at which the command was executed: the entry's index, or an earlier index if this
    /// is a retry in a session.
    pub executed_at: Index,
    pub reply: Result<EncodedResponse, Failure>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum ClientRequest {
    Propose(Bytes),
    /// Propose a command that stores data. The leader refuses it while the disk of a voter is
    /// almost full.
    ProposeData(Bytes),
    /// Change the membership. The second field is the client that wants the change; `None` if a
    /// node does.
    Membership(MembershipChange, Option<CheckedClient>),
    TransferLeader(NodeId),
    /// Compact the log of this node (never forwarded).
    CompactLog,
    /// Build a snapshot of this node (never forwarded).
    BuildSnapshot,
}

impl ClientRequest {
    pub fn proposal(encoded: Bytes, stores_data: bool) -> ClientRequest {
        if stores_data {
            ClientRequest::ProposeData(encoded)
        } else {
            ClientRequest::Propose(encoded)
        }
    }

    /// The encoded request, if this request proposes a command.
    pub fn command(&self) -> Option<&Bytes> {
        match self {
            ClientRequest::Propose(command) | ClientRequest::ProposeData(command) => Some(command),
            _ => None,
        }
    }
}

#[derive(Clone, PartialEq, Debug)]
pub enum Answer {
    /// The command was applied at this index, with this reply.
    Applied(Index, EncodedResponse),
    /// The given node is the leader now.
    Leader(NodeId),
    /// The log begins after this index.
    Compacted(Index),
    /// A snapshot at this index is ready.
    Snapshot(Index),
    /// The forwarded request was not executed, and may be sent again: the called node was not
    /// reached, or does not lead in that term.
    Declined,
}

/// A command that the leader has applied.
#[derive(Clone, PartialEq, Debug)]
pub struct Executed {
    /// If a session has retried the command, this is the index of its first execution.
    pub index: Index,
    pub response: EncodedResponse,
}

impl Answer {
    /// The answer to a proposal.
    pub fn into_executed(self) -> Result<Executed, Failure> {
        match self {
            Answer::Applied(index, response) => Ok(Executed { index, response }),
            other => Err(other.unexpected()),
        }
    }

    /// The error for a response that does not fit its request, which is a bug.
    pub fn unexpected(&self) -> Failure {
        Failure::new(Code::Internal, format!("the core answered with {self:?}"))
    }
}

#[derive(Clone, Debug)]
pub enum Output {
    /// Send a Raft message. May be lost.
    Send {
        to: NodeId,
        /// Whether the message overtakes others. It is set for everything except appends and
        /// snapshots, which must not delay other messages.
        urgent: bool,
        /// A serialized eraftpb.Message.
        bytes: Bytes,
        /// The offered snapshot, if its parts are to be sent with the message in mode `embedded`.
        may_embed: Option<SnapshotId>,
        /// See `PeerReport`.
        spare_disk_bytes: u64,
        sync_latency: Option<Duration>,
        needed_after: Option<Index>,
        clock_ahead_ms: i64,
        lineage: Option<Lineage>,
    },
    /// Send `Input::Lineage`. May be lost.
    SendLineage { to: NodeId, lineage: Lineage },
    /// Compare the hash chain of a peer with that of this node.
    CompareChain { from: NodeId, mark: ChainMark },
    /// Send the leader `Input::PullProgress`. May be lost.
    SendProgress { to: NodeId, id: SnapshotId, index: Index, source: NodeId, wants_new_offer: bool },
    /// Send the leader `Input::SnapshotReport`. May be lost.
    SendReport {
        to: NodeId,
        index: Index,
        id: SnapshotId,
        ok: bool,
        /// Why the snapshot was not installed; otherwise empty.
        reason: String,
    },
    /// Make this durable; then `Input::Persisted`. Numbers increase; later writes may be grouped
    /// with earlier writes.
    Persist { number: u64, write: LogWrite },
    /// Apply these consecutive entries to this generation, in order; then `Input::Applied`.
    Apply { generation: u64, entries: Vec<Committed> },
    /// Make the applied state durable, unless it already is beyond this index; then `Input::Flushed`. The core
    /// asks again if it needs more.
    FlushState { beyond: Index },
    /// Delete the log up to and including `start`; then `Input::Compacted`.
    CompactLog { start: LogStart },
    /// Read entries outside the core's thread; then `Input::EntriesFetched`.
    FetchEntries {
        ticket: u64,
        from: Index,
        /// The end of the range, exclusive.
        to: Index,
        /// Return fewer entries if they exceed this, but at least one.
        max_bytes: u64,
    },
    /// Forward requests of clients to the leader in one call; then `Input::Forwarded` for each. If there
    /// are several, all are commands.
    Forward { to: NodeId, term: Term, requests: Vec<(AttemptId, ClientRequest)> },
    /// The result of a client's request.
    Answer { request_id: RequestId, result: Result<Answer, Failure> },
    /// A read may be served from the state applied up to `index`: it includes everything that was
    /// committed when the read was requested.
    ReadReady { request_id: RequestId, index: Index },
    /// Build a snapshot of the state; then `Input::SnapshotBuilt` or `SnapshotFailed`.
    BuildSnapshot,
    /// Pull this snapshot; then `SnapshotDurable` or `PullFailed`. The core may request the same
    /// pull several times.
    FetchSnapshot { from: NodeId, offer: SnapshotOffer },
    /// Hard-link a durable snapshot into the next generation, open and check it; then
    /// `SnapshotPrepared` or `PrepareFailed`.
    PrepareSnapshot { id: SnapshotId },
    /// A pulled snapshot is not needed: delete its staged files.
    DiscardSnapshot { id: SnapshotId },
    /// Switch to a prepared generation; then `Installed`. After a crash the node executes the plan
    /// again.
    Install(InstallPlan),
    /// Apply the log up to `index` to a prepared generation, flush that and switch to it; then `Installed`. The log
    /// stays. It is executed in order with `Apply`.
    ReplaceState { generation: u64, index: Index },
    /// The snapshot is installed, and its pull or repair is complete.
    SnapshotInstalled { id: SnapshotId },
    /// The log is complete again, so later starts need no `Boot::has_lost_log`.
    Refilled,
    /// The node has everything that was committed, so later starts need no `Boot::has_torn_tail`.
    TailRestored,
    /// The pins in the replicated state, after each change: the snapshot store keeps the pinned
    /// snapshots.
    Pins(Vec<Pin>),
    /// The nodes in the replicated state, after each change, with their addresses.
    Nodes(Vec<Node>),
    /// Membership or leadership changed.
    Changed(RaftStatus),
}

/// A snapshot that this node can offer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Offer {
    pub meta: SnapshotMeta,
    pub total_bytes: u64,
    pub parts: u32,
    pub manifest_bytes: u64,
}

/// The metadata of a snapshot that Raft needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotMeta {
    /// The digest of the manifest or, for a snapshot by key ranges, of the index.
    pub id: SnapshotId,
    /// The last entry that the snapshot includes.
    pub index: Index,
    pub term: Term,
    pub conf_state: ConfState,
}

impl SnapshotMeta {
    /// Takes the metadata from a manifest. The manifest must have passed `manifest::check`, as
    /// every pulled manifest has.
    pub fn of(id: SnapshotId, manifest: &Manifest) -> SnapshotMeta {
        let conf_state = manifest::conf_state(manifest).expect("it was checked");
        SnapshotMeta { id, index: manifest.index, term: Term(manifest.term), conf_state }
    }
}

/// The role of a node in its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RaftStatus {
    pub role: Role,
    pub term: Term,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    pub conf_state: ConfState,
    /// Elections won by any node since this node started, as far as it knows.
    pub elections: u64,
}
