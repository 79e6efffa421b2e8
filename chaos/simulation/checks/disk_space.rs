//! No leader accepts records while a voter whose reports reach it has no disk space left.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Result, ensure};
use ratoon_model::codec;
use ratoon_model::log::{LogEntry, LogWrite};
use ratoon_model::proto::v1::write::Action;
use ratoon_model::types::{Command, NodeId, Term};

use super::message::entry_data;

#[derive(Default)]
pub struct DiskSpace {
    /// For each receiver and sender of reports, the time span in which the receiver knows that the
    /// sender's disk is full, in µs.
    full: BTreeMap<(NodeId, NodeId), Range<u64>>,
}

impl DiskSpace {
    /// Called when a node learns how much space a voter has left, and remembers it at least for
    /// this time.
    pub fn hears(&mut self, (node, voter): (NodeId, NodeId), bytes: u64, known_us: Range<u64>) {
        if bytes > 0 {
            self.full.remove(&(node, voter));
            return;
        }
        let full = self.full.entry((node, voter)).or_insert(known_us.clone());
        if full.end < known_us.start {
            // The node had forgotten the earlier reports.
            full.start = known_us.start;
        }
        full.end = known_us.end;
    }

    /// Drops the reports of nodes that no longer vote.
    pub fn keep_voters(&mut self, node: NodeId, voters: &[u64]) {
        self.full.retain(|(receiver, voter), _| *receiver != node || voters.contains(&voter.0));
    }

    pub fn crash(&mut self, node: NodeId) {
        self.full.retain(|(receiver, _), _| *receiver != node);
    }

    /// Called when the leader of `term` starts to write these entries.
    pub fn leader_writes(
        &self,
        leader: NodeId,
        term: Term,
        write: &LogWrite,
        now_us: u64,
    ) -> Result<()> {
        // The leader may have accepted the records just before it processed a report with the same timestamp.
        let is_known = |known: &Range<u64>| known.start < now_us && now_us < known.end;
        let mut full =
            self.full.iter().filter(|((node, _), known)| *node == leader && is_known(known));
        let Some(((_, voter), _)) = full.next() else { return Ok(()) };
        let proposed = write.entries.iter().filter(|entry| entry.term == term);
        for entry in proposed {
            ensure!(
                !stores_records(entry),
                "it accepts records at index {}, but the disk of node {voter} is full",
                entry.index
            );
        }
        Ok(())
    }
}

pub(super) fn command_in(entry: &LogEntry) -> Option<Command> {
    let (_, request) = codec::decode_entry(entry_data(&entry.bytes).to_vec().into()).ok()?;
    codec::decode_request(request).ok().map(|request| request.command)
}

fn stores_records(entry: &LogEntry) -> bool {
    let Some(Command::Batch(batch)) = command_in(entry) else { return false };
    batch.writes.iter().any(|write| matches!(write.action, Some(Action::Put(_))))
}
