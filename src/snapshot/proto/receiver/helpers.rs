//! Pulls chunks from the other members, in addition to the source.
//!
//! A node that began with a snapshot has the files of that snapshot until it compacts them. So the
//! members of a grown cluster have many files in common. A *helper* needs no snapshot: it is asked
//! for single chunks of its live files, and serves one only if the CRC matches. The source serves
//! the missing ranges from the front, and the helpers from the back.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::manifest::Manifest;
use crate::proto::{ByteRange, Now};
use crate::{NodeId, TransferState};

use super::disk::Purpose;
use super::machine::Context;
use super::pull::Pull;
use super::source::Connection;
use super::{DiskOperation, HelpRequest, Output, ReceiverOptions};

/// An idle source takes over the chunks of the helpers after this time, ms.
const PATIENCE_MS: u64 = 2_000;
/// Backoff of a helper after its first failure, ms. It doubles with each further failure.
const PAUSE_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct Helpers {
    members: BTreeMap<NodeId, Helper>,
    requests: BTreeMap<u64, (NodeId, ByteRange)>,
    /// When the idle source takes over.
    due_ms: Option<u64>,
}

#[derive(Debug, Default)]
struct Helper {
    /// The first part that the helper is known to lack. It is asked only for earlier parts.
    lacks: Option<u32>,
    /// The helper has none of the ranges that were missing when it was last considered.
    is_exhausted: bool,
    failures: u32,
    paused_until_ms: u64,
}

impl Helper {
    fn note_failure(&mut self, now: Now) {
        if self.paused_until_ms <= now.monotonic_ms {
            self.paused_until_ms = now.monotonic_ms + (PAUSE_MS << self.failures.min(10));
            self.failures += 1;
        }
    }
}

impl Helpers {
    pub(super) fn of(manifest: &Manifest, options: &ReceiverOptions) -> Helpers {
        let members = (options.helpers)(manifest).into_iter();
        let others = members.filter(|member| *member != options.receiver);
        Helpers { members: others.map(|it| (it, Helper::default())).collect(), ..Self::default() }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn due_ms(&self) -> Option<u64> {
        self.due_ms
    }

    /// The number of nodes that may serve missing ranges, with the source.
    pub(super) fn servers(&self, source: NodeId) -> u64 {
        let useful = self.members.iter().filter(|(node, it)| **node != source && !it.is_exhausted);
        1 + useful.count() as u64
    }

    /// Makes the exhausted helpers eligible again, because ranges are missing again.
    pub(super) fn reconsider(&mut self) {
        self.members.values_mut().for_each(|it| it.is_exhausted = false);
    }

    /// The available helper with the fewest requests.
    fn next(&mut self, source: NodeId, now: Now) -> Option<(NodeId, &mut Helper)> {
        let available = self.members.iter_mut().filter(|(node, it)| {
            **node != source && !it.is_exhausted && it.paused_until_ms <= now.monotonic_ms
        });
        let load = |node: NodeId| self.requests.values().filter(|it| it.0 == node).count();
        available.map(|(node, it)| (*node, it)).min_by_key(|(node, _)| load(*node))
    }
}

impl Pull {
    /// Sends all requests that have become possible. All helpers together get as many requests as
    /// the source.
    pub(super) fn advance_helpers(&mut self, context: &mut Context, now: Now) {
        let is_source_idle =
            self.requests.is_empty() && matches!(self.source.connection, Connection::Up { .. });
        let helpers = &mut self.helpers;
        helpers.due_ms = (is_source_idle && !helpers.is_idle())
            .then(|| helpers.due_ms.unwrap_or(now.monotonic_ms + PATIENCE_MS));

        let is_pulling = self.state == TransferState::Pulling && self.embedded.is_none();
        // Under the receiver's own rate limit, more sources gain nothing.
        let is_held = context.paused || self.disk.is_full() || context.throttle.is_limited();
        if !is_pulling || is_held {
            return;
        }
        let Some(tracker) = &mut self.tracker else {
            return;
        };

        while helpers.requests.len() < context.options.streams
            && tracker.wanted_bytes() > 0
            && let Some((node, helper)) = helpers.next(self.source.node(), now)
        {
            let Some(range) =
                tracker.take_last_chunk(|part| helper.lacks.is_none_or(|it| part < it))
            else {
                helper.is_exhausted = true;
                continue;
            };

            let manifest = tracker.manifest();
            let request = context.next_id();
            let body = HelpRequest {
                snapshot: self.offer.reference.id,
                name: manifest.parts[range.part as usize].name.clone(),
                range,
                crc32c: manifest.chunk_crc32c(range.part, manifest.chunk_at(range.offset)),
            };
            helpers.requests.insert(request, (node, range));
            context.outputs.push_back(Output::AskHelper { helper: node, request, body });
        }
    }

    pub(super) fn handle_helped(
        &mut self,
        context: &mut Context,
        now: Now,
        request: u64,
        answer: Result<Option<Bytes>, String>,
    ) {
        let Some((node, range)) = self.helpers.requests.remove(&request) else { return };
        let helper = self.helpers.members.get_mut(&node).expect("only members are asked");
        let tracker = self.tracker.as_mut().expect("a pull that receives bytes has a tracker");

        let ByteRange { part, offset, .. } = range;
        let chunk = tracker.manifest().chunk_at(offset);
        let is_right = |bytes: &Bytes| {
            bytes.len() as u64 == range.bytes
                && crc32c::crc32c(bytes) == tracker.manifest().chunk_crc32c(part, chunk)
        };

        match answer {
            Ok(Some(bytes)) if is_right(&bytes) => {
                helper.failures = 0;
                let snapshot = self.offer.reference.id;
                let write = DiskOperation::Write { snapshot, part, offset, bytes: bytes.clone() };
                let ticket = self.disk.start(context, Purpose::Write, write);
                self.progress.rate.add(now.monotonic_ms, range.bytes);
                self.progress.counters.received += range.bytes;
                self.progress.counters.resent += tracker.receive(ticket, range, &bytes);
                tracker.end_chunk(part, chunk, true);
                return;
            }
            Ok(None) => helper.lacks = Some(helper.lacks.map_or(part, |it| it.min(part))),
            _ => helper.note_failure(now),
        }

        tracker.put_back(range);
        self.helpers.reconsider();
    }

    /// Aborts the requests to the helpers, and queues their chunks again.
    pub(super) fn drop_helpers(&mut self, context: &mut Context, now: Now) {
        self.helpers.due_ms = None;
        for (request, (node, range)) in std::mem::take(&mut self.helpers.requests) {
            context.outputs.push_back(Output::Abandon { request });
            self.helpers.members.entry(node).or_default().note_failure(now);
            self.tracker().put_back(range);
        }
    }
}
