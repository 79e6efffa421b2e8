//! Takes the requests of clients and of other nodes, and executes or forwards them when their turn
//! has come. `proposals.rs` keeps them in the meantime.

use bytes::Bytes;
use ratoon_model::codec::decode_request;
use ratoon_model::types::{Code, Command, EncodedResponse, Failure};

use super::context::check_size;
use super::core::Core;
use super::proposals::{Admitted, Proposals};
use super::{Answer, AttemptId, ClientRequest, RequestId, Route};

impl Core {
    pub(super) fn take_read(&mut self, request_id: RequestId) {
        match self.cx.condition.admit_client() {
            Ok(()) if self.is_raft_running() => self.reads.add(&mut self.cx, request_id),
            Ok(()) => self.cx.answer(request_id, Err(installing())),
            Err(failure) => self.cx.answer(request_id, Err(failure)),
        }
    }

    pub(super) fn take_request(
        &mut self,
        request_id: RequestId,
        request: ClientRequest,
        route: Route,
    ) {
        let readiness = self.check_health(&request);
        let is_raft_running = self.is_raft_running();
        let cx = &mut self.cx;
        if let Some(Err(failure)) = request.command().map(|command| check_size(command)) {
            return cx.answer(request_id, Err(failure));
        }

        match (request, readiness) {
            (ClientRequest::CompactLog, Ok(())) => self.compaction.request(cx, request_id),
            (ClientRequest::BuildSnapshot, Ok(())) => self.build.request(cx, request_id),
            (request, Ok(())) if is_raft_running => {
                self.proposals.add(cx, request_id, route, request);
            }
            (_, Ok(())) => route.decline(cx, request_id, installing()),
            (_, Err(failure)) => route.decline(cx, request_id, failure),
        }
    }

    /// Fails if this node is quarantined, unless the request helps with the repair.
    fn check_health(&self, request: &ClientRequest) -> Result<(), Failure> {
        match self.cx.condition.admit_client() {
            Err(failure) if !helps_repair(request) => Err(failure),
            _ => Ok(()),
        }
    }

    /// Executes or forwards the queued requests that are admitted. `is_paced`: see
    /// `Proposals::pace`.
    pub(super) fn send_queued(&mut self, is_paced: bool) {
        let leader = self.cx.remote_leader();
        if leader.is_none() && !self.cx.leads() {
            return;
        }
        // Group commit: commands that arrive during a log write go into the next write, because
        // larger groups are cheaper. A new leader cannot timestamp an entry before it knows the
        // clock of the state, and raft-rs refuses entries during a handover.
        let can_append = self.cx.has_time()
            && !is_paced
            && !self.writes.is_busy()
            && self.cx.raw.raft.lead_transferee.is_none();

        let mut commands = Vec::new();
        let mut has_forwarded = false;
        loop {
            // A request that was just executed may have begun a handover.
            let is_open = can_append && self.cx.raw.raft.lead_transferee.is_none();
            let next = self.proposals.admit_next(&mut self.cx, is_open || leader.is_some());
            let Some(admitted) = next else { break };
            has_forwarded |= admitted.is_forwarded;

            if let Err(failure) = self.check_health(&admitted.request) {
                self.proposals.finish(&mut self.cx, admitted.attempt, Err(failure));
            } else if let Some(leader) = leader {
                Proposals::forward(&mut self.cx, leader, admitted);
            } else {
                commands.extend(self.accept_as_leader(admitted));
            }
        }

        if !commands.is_empty() {
            self.proposals.append(&mut self.cx, &commands);
            self.notice.note_proposal(self.cx.now.instant, has_forwarded);
        }
    }

    /// Returns a command, to be appended with others, unless the disks lack space for it. Executes
    /// any other request.
    fn accept_as_leader(&mut self, admitted: Admitted) -> Option<(AttemptId, Bytes)> {
        let Admitted { attempt, request, .. } = admitted;
        let cx = &mut self.cx;

        let result = match request {
            ClientRequest::Propose(command) => return Some((attempt, command)),
            ClientRequest::ProposeData(command) => {
                match self.disk.accept(cx, &self.membership, command.len()) {
                    Ok(()) => return Some((attempt, command)),
                    Err(failure) => Err(failure),
                }
            }
            ClientRequest::Membership(change, client) => {
                match self.membership.propose(cx, change, client, Some(attempt)) {
                    Ok(Some(_)) => return None,
                    Ok(None) => Ok(Answer::Applied(cx.applied(), EncodedResponse::default())),
                    Err(failure) => Err(failure),
                }
            }
            ClientRequest::TransferLeader(to) => {
                for request_id in self.proposals.hand_back(attempt) {
                    self.membership.transfer_leader(cx, request_id, to);
                }
                return None;
            }
            ClientRequest::CompactLog | ClientRequest::BuildSnapshot => {
                unreachable!("requests about a single node are never queued")
            }
        };

        self.proposals.finish(cx, attempt, result);
        None
    }
}

/// Whether a quarantined node accepts the request.
fn helps_repair(request: &ClientRequest) -> bool {
    match request {
        ClientRequest::Propose(bytes) => matches!(
            decode_request(bytes.clone()).map(|request| request.command),
            Ok(Command::ComputeDigest(_) | Command::Scrub(_) | Command::UpdateNode(_))
        ),
        ClientRequest::Membership(..) | ClientRequest::TransferLeader(_) => true,
        ClientRequest::ProposeData(_)
        | ClientRequest::CompactLog
        | ClientRequest::BuildSnapshot => false,
    }
}

fn installing() -> Failure {
    Failure::new(Code::NotReady, "the node is installing a snapshot")
}
