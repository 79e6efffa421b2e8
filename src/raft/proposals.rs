//! Requests that only the leader can execute, from their arrival to their response.
//!
//! ```text
//!                          ┌─► appended by this node ───┐
//! arrives ──► waits in the ┤                            ├──► applied ──► answered
//!             queue ▲      └─► forwarded to the leader ─┤
//!                   └───────────── not executed ────────┘
//! ```
//!
//! **A change of the leader is hidden.** Each *attempt* is valid for one term, and its entry carries
//! its id. Terms never decrease along the log. So once an entry of a later term is committed, and no
//! earlier one had the id, the attempt can never be committed, and the request goes to the new
//! leader. That is exactly once, even without a session. Only a node that has skipped entries, by
//! installing a snapshot, must answer "outcome unknown".
//!
//! **A retry is not sent again.** In a session, it has the bytes of the request that it repeats, and
//! waits for that request's result.
//!
//! **Slow is not down.** A request times out only when the log makes no progress. Under overload, it
//! is refused before it is sent; see `admission.rs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::Entry;
use ratoon_api::limits::MIB;
use ratoon_model::codec;
use ratoon_model::limits::{APPEND_BYTES_MAX, FORWARDED_COMMANDS_MAX, KIB};
use ratoon_model::types::{Code, Failure, Index, Instant, NodeId, Term};
use twox_hash::{XxHash3_64, XxHash3_128};

use super::admission::{FairQueue, Queued, Slot, Window};
use super::context::{Context, outcome_unknown, unavailable};
use super::pacing::UnderWay;
use super::progress::Progress;
use super::{Answer, AppliedReply, AttemptId, ClientRequest, Condition, Output, RequestId, Route};

/// What an entry adds to its command in an append: index, term, time, id and framing.
const ENTRY_OVERHEAD_BYTES: u64 = 64;
/// A node remembers the results of this many commands of at least this size, because a retry may
/// arrive just after its command was applied. A smaller retry costs little.
const RESULTS_KEPT: usize = 256;
const RESULT_KEPT_FROM_BYTES: u64 = 4 * KIB as u64;
/// Long enough for a client to notice a lost response, and to send a large value again over a slow link.
const RESULT_KEPT_FOR: Duration = Duration::from_mins(5);
/// Changes of the membership or of the leader that may wait although commands fill the queue.
const CONTROLS_RESERVED: usize = 64;
/// Total size of the client requests on one node that wait for a leader or for its response.
pub const REQUESTS_WAITING_BYTES_MAX: usize = 128 * MIB;
pub const FORWARDED_BYTES_MAX: usize = 256 * KIB;
/// Client proposals waiting for their result on one node.
const PROPOSALS_WAITING_MAX: usize = 10_000;

/// Identifies a request on this node.
type Key = u64;

#[derive(Default)]
pub(super) struct Proposals {
    requests: BTreeMap<Key, Pending>,
    last_key: Key,
    /// The bytes and the callers of all requests. They stay even if their clients disconnect.
    bytes: u64,
    callers: usize,
    /// The requests that have a session.
    retryable: BTreeMap<Fingerprint, Key>,
    /// The newest is first.
    recent_results: VecDeque<RecentResult>,

    commands: FairQueue,
    /// Changes of the membership or of the leader. They may be the cure for a full window.
    controls: VecDeque<Key>,
    window: Window,
    /// Whether the leader has declined a request, so that nothing is forwarded until the next tick.
    is_paused: bool,
    leader_changed_at: Instant,

    attempts: BTreeMap<AttemptId, Attempt>,
    last_attempt: u64,
    /// The attempts whose entries are committed, but not applied yet.
    committed: BTreeMap<Index, AttemptId>,
    /// The term of the last committed entry that was inspected.
    committed_term: Term,

    /// When commands were last appended.
    appended_at: Instant,
    /// While `pace` holds commands back: when it releases them at the latest.
    pub held_until: Option<Instant>,
    /// The last index of the group whose commit is being timed, and when it was appended.
    timed: Option<(Index, Instant)>,
}

/// Hashes of a client's name and of its request. With the name, a client that constructs a collision
/// deceives only itself.
type Fingerprint = (u64, u128);

struct RecentResult {
    fingerprint: Fingerprint,
    answer: Answer,
    /// Later, the state decides, which may have forgotten the request.
    expires_at: Instant,
}

struct Pending {
    request: ClientRequest,
    /// The first caller, and its retries. Empty if they have timed out.
    callers: Vec<Caller>,
    /// A hash of the client's name; `None` for a node's own request.
    client: Option<u64>,
    fingerprint: Option<Fingerprint>,
    /// When it arrived.
    since: Instant,
    /// When the current leader first declined it.
    declined_at: Option<Instant>,
    is_sent: bool,
}

#[derive(Clone, Copy)]
struct Caller {
    request_id: RequestId,
    route: Route,
    has_left: bool,
}

struct Attempt {
    key: Key,
    term: Term,
    slot: Slot,
    path: Path,
    /// Whether this node has inspected every entry that was committed since the attempt began.
    has_seen_log: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Path {
    Appended,
    Forwarded,
    /// The call to the leader ended without a result at this time. The log may still have one.
    Broken {
        at: Instant,
    },
}

/// A request that has left the queue, and that the caller must now execute or refuse.
pub(super) struct Admitted {
    pub request: ClientRequest,
    pub attempt: AttemptId,
    pub is_forwarded: bool,
}

impl Route {
    /// Whether this node may take the request now.
    fn is_open(self, cx: &Context) -> bool {
        match self {
            Route::AnyLeader => true,
            Route::OnlyThisNode => cx.leads(),
            Route::Forwarded { term, .. } => cx.leads() && term == cx.term(),
        }
    }

    /// Reports that this node does not take a request. A node that has forwarded it tries again.
    pub(super) fn decline(self, cx: &mut Context, request_id: RequestId, failure: Failure) {
        let is_forwarded = matches!(self, Route::Forwarded { .. });
        cx.answer(request_id, if is_forwarded { Ok(Answer::Declined) } else { Err(failure) });
    }
}

impl Pending {
    fn new(request: ClientRequest, now: Instant) -> Pending {
        let command = request.command().map_or(&[][..], |command| command);
        let sender = codec::sender_of(command);
        let client = sender.client.map(XxHash3_64::oneshot);
        let fingerprint =
            sender.has_session.then(|| (client.unwrap_or(0), XxHash3_128::oneshot(command)));
        let callers = Vec::new();
        let declined_at = None;
        Pending { request, callers, client, fingerprint, since: now, declined_at, is_sent: false }
    }

    /// Whether it may be refused under overload. Jobs and other nodes limit their own requests, and
    /// would only have to repeat their work.
    fn is_from_own_client(&self) -> bool {
        self.client.is_some() && self.callers.iter().all(|caller| caller.route == Route::AnyLeader)
    }
}

fn bytes_of(request: &ClientRequest) -> u64 {
    request.command().map_or(0, Bytes::len) as u64 + ENTRY_OVERHEAD_BYTES
}

fn not_leader() -> Failure {
    unavailable("the node is no longer the leader")
}

// The queue.
impl Proposals {
    /// Queues a request, or lets it wait for the request that it repeats.
    pub fn add(
        &mut self,
        cx: &mut Context,
        request_id: RequestId,
        route: Route,
        request: ClientRequest,
    ) {
        if !route.is_open(cx) {
            return route.decline(cx, request_id, not_leader());
        }

        let pending = Pending::new(request, cx.now.instant);
        if let Some(answer) = self.recent_result(&pending) {
            return cx.answer(request_id, Ok(answer));
        }

        let earlier = pending.fingerprint.and_then(|known| self.retryable.get(&known)).copied();
        let bytes = if earlier.is_some() { 0 } else { bytes_of(&pending.request) };
        let is_full = if pending.request.command().is_some() {
            self.callers >= PROPOSALS_WAITING_MAX
                || self.bytes + bytes > REQUESTS_WAITING_BYTES_MAX as u64
        } else {
            self.callers >= PROPOSALS_WAITING_MAX + CONTROLS_RESERVED
        };
        if is_full {
            let failure = Failure::new(Code::Overloaded, "too many requests wait for the leader");
            return cx.answer(request_id, Err(failure));
        }

        let key = earlier.unwrap_or_else(|| self.insert(pending));
        let pending = self.pending(key);
        if pending.callers.is_empty() {
            pending.since = cx.now.instant;
        }
        pending.callers.push(Caller { request_id, route, has_left: false });
        self.callers += 1;
    }

    fn recent_result(&self, pending: &Pending) -> Option<Answer> {
        if bytes_of(&pending.request) < RESULT_KEPT_FROM_BYTES {
            return None;
        }
        let fingerprint = pending.fingerprint?;
        let result = self.recent_results.iter().find(|result| result.fingerprint == fingerprint)?;
        Some(result.answer.clone())
    }

    fn insert(&mut self, pending: Pending) -> Key {
        self.last_key += 1;
        let key = self.last_key;
        self.bytes += bytes_of(&pending.request);
        self.retryable.extend(pending.fingerprint.map(|fingerprint| (fingerprint, key)));
        self.requests.insert(key, pending);
        self.enqueue(key);
        key
    }

    fn pending(&mut self, key: Key) -> &mut Pending {
        self.requests.get_mut(&key).expect("queues and attempts name only pending requests")
    }

    fn enqueue(&mut self, key: Key) {
        let pending = self.pending(key);
        pending.is_sent = false;
        let client = pending.client.unwrap_or(0);
        let bytes = bytes_of(&pending.request);
        if pending.request.command().is_some() {
            self.commands.push(client, Queued { key, bytes });
        } else {
            self.controls.push_back(key);
        }
    }

    pub fn has_queued_commands(&self) -> bool {
        self.commands.len() > 0
    }

    /// Group commit: whether the queued commands wait until earlier commands are applied, to become
    /// a larger batch. Call it after every input, because it times the commits.
    pub fn pace(&mut self, cx: &mut Context) -> bool {
        let now = cx.now.instant;
        if let Some((_, begun_at)) = self.timed.take_if(|(index, _)| *index <= cx.committed()) {
            cx.pacing.note_round(begun_at, now);
        }

        let under_way = UnderWay { requests: self.attempts.len(), begun_at: self.appended_at };
        let holds = self.has_queued_commands()
            && self.commands.bytes() < APPEND_BYTES_MAX
            && cx.pacing.holds(now, self.commands.len(), under_way);
        self.held_until = holds.then(|| under_way.overdue_at());
        holds
    }

    /// Begins an attempt for the next request that has room in the window. A leader must be known.
    pub fn admit_next(&mut self, cx: &mut Context, takes_commands: bool) -> Option<Admitted> {
        let now = cx.now.instant;
        if self.is_paused && !cx.leads() {
            return None;
        }
        let key = loop {
            let key = match self.controls.pop_front() {
                Some(key) => key,
                None if !takes_commands => return None,
                None => self.commands.pop_if(|bytes| self.window.has_room(now, bytes))?.key,
            };
            if self.decline_misrouted(cx, key) {
                break key;
            }
        };

        let pending = self.pending(key);
        pending.is_sent = true;
        let request = pending.request.clone();
        let forwarded = pending.callers.iter().find_map(|caller| match caller.route {
            Route::Forwarded { attempt, .. } => Some(attempt),
            Route::AnyLeader | Route::OnlyThisNode => None,
        });

        // The entry gets the id that the forwarding node looks for. No correct node reuses one.
        let unused = forwarded.filter(|attempt| !self.attempts.contains_key(attempt));
        let id = unused.unwrap_or_else(|| self.next_attempt_id(cx));
        let attempt = Attempt {
            key,
            term: cx.term(),
            slot: self.window.take(now, bytes_of(&request)),
            path: if cx.leads() { Path::Appended } else { Path::Forwarded },
            has_seen_log: true,
        };
        self.attempts.insert(id, attempt);
        Some(Admitted { request, attempt: id, is_forwarded: forwarded.is_some() })
    }

    fn next_attempt_id(&mut self, cx: &Context) -> AttemptId {
        self.last_attempt += 1;
        AttemptId { node: cx.config.node, boot: cx.config.boot, number: self.last_attempt }
    }

    /// Declines the callers of an unsent request whose route has closed. Returns whether any are
    /// left; if not, it forgets the request.
    fn decline_misrouted(&mut self, cx: &mut Context, key: Key) -> bool {
        let callers = &mut self.pending(key).callers;
        let misrouted: Vec<_> =
            callers.extract_if(.., |caller| !caller.route.is_open(cx)).collect();
        let has_callers = !callers.is_empty();

        self.callers -= misrouted.len();
        for Caller { request_id, route, .. } in misrouted {
            route.decline(cx, request_id, not_leader());
        }
        if !has_callers {
            self.remove(key);
        }
        has_callers
    }
}

// Attempts.
impl Proposals {
    /// Appends commands as leader, in order. Each is an entry of its own.
    ///
    /// raft-rs sends each follower one append for each proposal, and the rest only after a
    /// response. So a proposal has as many commands as fit into one append.
    pub fn append(&mut self, cx: &mut Context, commands: &[(AttemptId, Bytes)]) {
        let mut rest = commands;
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take_while(|(_, command)| {
                bytes += command.len() as u64 + ENTRY_OVERHEAD_BYTES;
                bytes <= APPEND_BYTES_MAX
            });
            let (group, later) = rest.split_at(fitting.count().max(1));
            rest = later;

            let entries = group.iter().map(|(id, command)| (Some(*id), &command[..]));
            match cx.propose_all(entries) {
                Ok(last) => {
                    self.appended_at = cx.now.instant;
                    self.timed.get_or_insert((last, cx.now.instant));
                }
                Err(failure) => {
                    group.iter().for_each(|(id, _)| self.finish(cx, *id, Err(failure.clone())));
                }
            }
        }
    }

    /// Sends a request to the leader, in one call with the previous request if possible.
    pub fn forward(cx: &mut Context, to: NodeId, admitted: Admitted) {
        let Admitted { attempt, request, .. } = admitted;
        let term = cx.term();
        if let Some(Output::Forward { to: leader, term: same, requests }) = cx.outputs.back_mut()
            && (*leader, *same) == (to, term)
            && may_join(requests, &request)
        {
            return requests.push((attempt, request));
        }
        cx.outputs.push_back(Output::Forward { to, term, requests: vec![(attempt, request)] });
    }

    /// Ends an attempt with its result, and answers all callers.
    pub fn finish(&mut self, cx: &mut Context, id: AttemptId, result: Result<Answer, Failure>) {
        let Some(attempt) = self.end_attempt(id) else { return };
        let pending = self.remove(attempt.key);
        if let (Ok(answer), Some(fingerprint)) = (&result, pending.fingerprint)
            && bytes_of(&pending.request) >= RESULT_KEPT_FROM_BYTES
        {
            self.recent_results.truncate(RESULTS_KEPT - 1);
            let expires_at = cx.now.instant + RESULT_KEPT_FOR;
            let answer = answer.clone();
            self.recent_results.push_front(RecentResult { fingerprint, answer, expires_at });
        }
        answer_all(cx, &pending.callers, result);
    }

    /// Ends an attempt, and leaves it to the caller to answer the returned requests.
    pub fn hand_back(&mut self, id: AttemptId) -> Vec<RequestId> {
        let Some(attempt) = self.end_attempt(id) else { return Vec::new() };
        self.remove(attempt.key).callers.iter().map(|caller| caller.request_id).collect()
    }

    fn end_attempt(&mut self, id: AttemptId) -> Option<Attempt> {
        let attempt = self.attempts.remove(&id)?;
        self.window.release(&attempt.slot);
        Some(attempt)
    }

    fn remove(&mut self, key: Key) -> Pending {
        let pending = self.requests.remove(&key).expect("a request is removed once");
        self.bytes -= bytes_of(&pending.request);
        self.callers -= pending.callers.len();
        if let Some(fingerprint) = &pending.fingerprint {
            self.retryable.remove(fingerprint);
        }
        pending
    }

    /// Takes the result that the leader or the log has for an attempt.
    fn deliver(&mut self, cx: &mut Context, id: AttemptId, result: Result<Answer, Failure>) {
        if let Some(attempt) = self.attempts.get(&id) {
            self.window.note_delivered(cx.now.instant, &attempt.slot);
        }
        self.finish(cx, id, result);
    }

    /// Queues the request of an attempt again that can never be executed.
    fn repeat(&mut self, cx: &mut Context, id: AttemptId) {
        if let Some(Attempt { key, .. }) = self.end_attempt(id)
            && self.decline_misrouted(cx, key)
        {
            self.enqueue(key);
        }
    }

    /// Takes the end of a call to the leader.
    pub fn note_forwarded(
        &mut self,
        cx: &mut Context,
        id: AttemptId,
        result: Result<Answer, Failure>,
    ) {
        let now = cx.now.instant;
        let Some(attempt) = self.attempts.get_mut(&id) else { return };
        match result {
            Ok(Answer::Declined) => {
                let key = attempt.key;
                self.is_paused |= attempt.term == cx.term();
                let declined_at = *self.pending(key).declined_at.get_or_insert(now);
                if now < declined_at + cx.refusal_timeout() {
                    self.repeat(cx, id);
                } else {
                    self.finish(cx, id, Err(unavailable("the leader does not take requests")));
                }
            }
            Err(failure) if failure.code == Code::OutcomeUnknown && attempt.has_seen_log => {
                attempt.path = Path::Broken { at: now };
            }
            result => self.deliver(cx, id, result),
        }
    }

    /// Looks for attempts in newly committed entries, and repeats those that can no longer follow.
    pub fn note_committed(&mut self, cx: &mut Context, entries: &[Entry]) {
        let Some(last) = entries.last() else { return };
        let term = Term(last.term);
        let is_new_term = std::mem::replace(&mut self.committed_term, term) != term;
        if self.attempts.is_empty() {
            return;
        }

        for entry in entries {
            let Some(id) = AttemptId::decode(&entry.context) else { continue };
            let Some(attempt) = self.attempts.get_mut(&id) else { continue };
            if attempt.path == Path::Appended || cx.condition == Condition::Intact {
                self.committed.insert(entry.index, id);
            } else {
                // The leader's result is better than that of a corrupt state.
                attempt.has_seen_log = false;
            }
        }

        if is_new_term {
            let committed: Vec<AttemptId> = self.committed.values().copied().collect();
            for id in self.attempts_where(|attempt| attempt.term < term) {
                if committed.contains(&id) {
                    continue;
                }
                if self.attempts[&id].has_seen_log {
                    self.repeat(cx, id);
                } else {
                    self.finish(cx, id, Err(outcome_unknown("the leader has changed")));
                }
            }
        }
    }

    fn attempts_where(&self, is_wanted: impl Fn(&Attempt) -> bool) -> Vec<AttemptId> {
        let wanted = self.attempts.iter().filter(|(_, attempt)| is_wanted(attempt));
        wanted.map(|(id, _)| *id).collect()
    }

    /// Answers the requests whose entries are now applied.
    pub fn note_applied(&mut self, cx: &mut Context, replies: Vec<AppliedReply>) {
        for AppliedReply { index, executed_at, reply } in replies {
            if let Some(id) = self.committed.remove(&index) {
                self.deliver(cx, id, reply.map(|reply| Answer::Applied(executed_at, reply)));
            }
        }
    }

    /// Stops relying on this node's log and state for the attempts in flight, because it skips
    /// entries or computes wrong results. Only a call to the leader can still tell their outcome.
    pub fn lose_track(&mut self, cx: &mut Context, reason: &str) {
        self.committed.clear();
        self.recent_results.clear();
        for id in self.attempts_where(|attempt| attempt.path != Path::Forwarded) {
            self.finish(cx, id, Err(outcome_unknown(reason)));
        }
        self.attempts.values_mut().for_each(|attempt| attempt.has_seen_log = false);
    }

    /// Notes that the leader was lost or replaced.
    pub fn note_leader(&mut self, cx: &mut Context, leader: Option<NodeId>) {
        self.is_paused = false;
        self.leader_changed_at = cx.now.instant;
        for pending in self.requests.values_mut() {
            pending.declined_at = None;
        }

        if let Some(leader) = leader {
            let wish = ClientRequest::TransferLeader(leader);
            for id in self.attempts_where(|attempt| self.requests[&attempt.key].request == wish) {
                self.finish(cx, id, Ok(Answer::Leader(leader)));
            }
        }

        for key in self.unsent_where(|_| true) {
            self.decline_misrouted(cx, key);
        }
        self.tidy_queues();
    }

    fn unsent_where(&self, is_wanted: impl Fn(&Pending) -> bool) -> Vec<Key> {
        let unsent = self.requests.iter().filter(|(_, pending)| !pending.is_sent);
        unsent.filter(|(_, pending)| is_wanted(pending)).map(|(key, _)| *key).collect()
    }

    /// Removes the keys of forgotten requests from the queues.
    fn tidy_queues(&mut self) {
        self.commands.retain(|key| self.requests.contains_key(&key));
        self.controls.retain(|key| self.requests.contains_key(key));
    }
}

// Timeouts.
impl Proposals {
    /// Fails the requests that wait in vain; all requests if there can be no leader.
    pub fn tick(&mut self, cx: &mut Context, progress: &Progress, lost_quorum: Option<&Failure>) {
        let now = cx.now.instant;
        self.is_paused = false;
        self.recent_results.retain(|result| now < result.expires_at);

        let timeout = cx.outlasting_failover(cx.config.request_timeout);
        let is_stalled = |pending: &Pending, bytes: u64| {
            lost_quorum.is_some() || now >= progress.expected_at(pending.since, bytes) + timeout
        };

        // While the leader has a call, it watches the progress, and answers if there is none.
        let current_term = cx.leader().map(|_| cx.term());
        let is_with_leader = |attempt: &Attempt| {
            attempt.path == Path::Forwarded
                && Some(attempt.term) == current_term
                && lost_quorum.is_none()
        };
        // A leader that has died would have been missed by now. So the call may never have arrived,
        // and only a client's session makes it safe to repeat in this term.
        let missed_after = 2 * cx.election_timeout();
        let is_lost = |attempt: &Attempt| {
            Some(attempt.term) == current_term
                && matches!(attempt.path, Path::Broken { at } if now > at + missed_after)
        };
        let overdue = self.attempts_where(|attempt| {
            let pending = &self.requests[&attempt.key];
            let is_stalled = is_stalled(pending, bytes_of(&pending.request));
            is_lost(attempt) || (is_stalled && !is_with_leader(attempt))
        });
        overdue.into_iter().for_each(|id| self.time_out(cx, id));

        if !self.attempts.values().any(is_with_leader) {
            let late = || unavailable("no leader was ready in time");
            let stalled = self.unsent_where(|pending| is_stalled(pending, 0));
            self.refuse(cx, stalled, &lost_quorum.cloned().unwrap_or_else(late));
        }
        self.shed_load(cx);
    }

    /// Forgets the unsent requests that nobody waits for, so that they do not prolong an overload.
    pub fn drop_cancelled(&mut self, cx: &mut Context, cancelled: &BTreeSet<RequestId>) {
        if cancelled.is_empty() {
            return;
        }
        let callers = self.requests.values_mut().flat_map(|pending| &mut pending.callers);
        for caller in callers {
            caller.has_left |= cancelled.contains(&caller.request_id);
        }

        let is_abandoned = |pending: &Pending| pending.callers.iter().all(|caller| caller.has_left);
        let abandoned = self.unsent_where(is_abandoned);
        self.refuse(cx, abandoned, &unavailable("the request was cancelled"));
    }

    fn time_out(&mut self, cx: &mut Context, id: AttemptId) {
        let Attempt { key, term, path, .. } = self.attempts[&id];
        let failure = outcome_unknown(match path {
            Path::Appended => "the command was not committed in time",
            Path::Forwarded | Path::Broken { .. } => "the leader did not answer",
        });
        if !cx.leads() || term != cx.term() {
            return self.finish(cx, id, Err(failure));
        }

        // The entry stays in the log, so it keeps its place in the window, and a retry waits for it.
        let callers = std::mem::take(&mut self.pending(key).callers);
        self.callers -= callers.len();
        answer_all(cx, &callers, Err(failure));
    }

    /// Refuses commands that have waited too long behind other commands of their client. Otherwise
    /// the queue would grow until every command is sent just after its caller has given up.
    fn shed_load(&mut self, cx: &mut Context) {
        if self.attempts.is_empty() || cx.leader().is_none() {
            return;
        }
        let is_late = |key: &Key| {
            let pending = &self.requests[key];
            let queued_at = pending.since.max(self.leader_changed_at);
            pending.is_from_own_client() && cx.now.instant >= queued_at + cx.refusal_timeout()
        };
        let late = self.commands.backlog().filter(is_late).collect();

        let failure =
            Failure::new(Code::Overloaded, "the client writes faster than the quorum commits")
                .hint("nothing was written; try again, or send fewer writes at a time");
        self.refuse(cx, late, &failure);
    }

    /// Fails unsent requests.
    fn refuse(&mut self, cx: &mut Context, keys: Vec<Key>, failure: &Failure) {
        if keys.is_empty() {
            return;
        }
        for key in keys {
            let pending = self.remove(key);
            answer_all(cx, &pending.callers, Err(failure.clone()));
        }
        self.tidy_queues();
    }
}

fn answer_all(cx: &mut Context, callers: &[Caller], result: Result<Answer, Failure>) {
    let Some((last, others)) = callers.split_last() else { return };
    others.iter().for_each(|caller| cx.answer(caller.request_id, result.clone()));
    cx.answer(last.request_id, result);
}

/// Whether a request may go to the leader in the same call as these. The call completes only with
/// its slowest request, so only commands share a call.
fn may_join(requests: &[(AttemptId, ClientRequest)], request: &ClientRequest) -> bool {
    let size = |request: &ClientRequest| request.command().map_or(0, Bytes::len);
    let bytes: usize = requests.iter().map(|(_, earlier)| size(earlier)).sum();
    request.command().is_some()
        && requests.first().is_some_and(|(_, first)| first.command().is_some())
        && requests.len() < FORWARDED_COMMANDS_MAX
        && bytes + size(request) <= FORWARDED_BYTES_MAX
}
