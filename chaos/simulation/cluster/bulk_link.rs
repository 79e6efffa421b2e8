//! The connections used for transfers.
//!
//! A connection whose ends cannot reach each other stalls, and closes after its idle timeout. No
//! data on it is lost before that.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::Result;
use bytes::Bytes;
use ratoon_history::random::Random;
use ratoon_model::limits::BULK_IDLE_TIMEOUT;
use ratoon_model::types::{NodeId, SnapshotId};
use ratoon_snapshot_proto::sender::FrameSpec;
use ratoon_snapshot_proto::{ChunkHeader, PullRequest, PullResponse, receiver, sender};

use super::network::Channel;
use super::{Cluster, Event};

/// Interval at which a stalled stream is checked.
const STALL_US: u64 = 150_000;
/// Interval at which a connection checks whether its ends can reach each other.
const KEEP_ALIVE_US: u64 = 500_000;

pub struct BulkLink {
    receiver: NodeId,
    receiver_life: u64,
    /// The receiver's id for the connection; None once it has disconnected.
    attempt: Option<u64>,
    source: NodeId,
    source_life: u64,
    is_up: bool,
    silent_since_us: Option<u64>,
    streams: BTreeMap<u64, Stream>,
}

struct Stream {
    /// The receiver's id for the request; None once it was abandoned.
    request: Option<u64>,
    pieces: VecDeque<Piece>,
    is_pumping: bool,
    /// A piece has arrived, so the next pieces are already in flight behind it.
    is_flowing: bool,
    /// The source knows that the rest of the frame is ready to be sent.
    is_announced: bool,
    /// Bytes of the frame that the source has permitted to be sent now.
    allowed: u64,
    snapshot: Option<SnapshotId>,
    /// Destination of the next bytes of the current frame: part, offset.
    arrives_at: (u32, u64),
}

pub enum Piece {
    Response(PullResponse),
    Manifest(Bytes),
    /// Not yet read from the source's disk.
    Frame(SnapshotId, FrameSpec),
    Header(ChunkHeader),
    Data(Bytes),
    /// Remaining bytes of a frame, waiting for `SendPiece`.
    Rest(Bytes),
    FrameEnd,
    End,
    Reset,
}

#[derive(Debug)]
pub enum LinkEvent {
    Connected,
    ConnectFailed,
    Requested(u64, PullRequest),
    Pump(u64),
    StreamClosed(u64),
    Disconnected,
    KeepAlive,
}

impl Cluster {
    pub(super) fn connect(&mut self, node: NodeId, attempt: u64, source: NodeId) {
        let link = BulkLink {
            receiver: node,
            receiver_life: self.machine(node).life,
            attempt: Some(attempt),
            source,
            source_life: 0,
            is_up: false,
            silent_since_us: None,
            streams: BTreeMap::new(),
        };
        let name = self.name();
        self.links.insert(name, link);
        match self.stream_delay(Channel::Bulk, source, node, 0) {
            Some(delay) => self.push(2 * delay, Event::Link(name, LinkEvent::Connected)),
            None => {
                let delay = self.random.between(100_000, 3_000_000);
                self.push(delay, Event::Link(name, LinkEvent::ConnectFailed));
            }
        }
    }

    fn find_link(&self, node: NodeId, attempt: u64) -> Option<u64> {
        let life = self.machine(node).life;
        let named = |link: &&BulkLink| {
            (link.receiver, link.receiver_life, link.attempt) == (node, life, Some(attempt))
        };
        self.links.iter().find(|(_, link)| named(link)).map(|(name, _)| *name)
    }

    pub(super) fn disconnect(&mut self, node: NodeId, attempt: u64) {
        let Some(name) = self.find_link(node, attempt) else { return };
        let delay = self.random.interval(20_000);
        let link = self.links.get_mut(&name).expect("the link exists");
        link.attempt = None;
        link.streams.values_mut().for_each(|stream| stream.request = None);
        self.push(delay, Event::Link(name, LinkEvent::Disconnected));
    }

    pub(super) fn request(
        &mut self,
        node: NodeId,
        attempt: u64,
        request: u64,
        body: PullRequest,
    ) -> Result<()> {
        let Some(name) = self.find_link(node, attempt) else { return Ok(()) };
        let stream = self.name();
        let link = self.links.get_mut(&name).expect("the link exists");
        let snapshot = match &body {
            PullRequest::Ranges { snapshot, .. } => Some(*snapshot),
            _ => None,
        };
        let new = Stream {
            request: Some(request),
            pieces: VecDeque::new(),
            is_pumping: false,
            is_flowing: false,
            is_announced: false,
            allowed: 0,
            snapshot,
            arrives_at: (0, 0),
        };
        link.streams.insert(stream, new);
        let source = link.source;
        self.checks.offered.asks(node, source, &body)?;
        let delay = self.stream_delay(Channel::Bulk, node, source, 0).unwrap_or(STALL_US);
        self.push(delay, Event::Link(name, LinkEvent::Requested(stream, body)));
        Ok(())
    }

    pub(super) fn abandon(&mut self, node: NodeId, request: u64) {
        let life = self.machine(node).life;
        let delay = self.random.interval(20_000);
        let mut closed = None;
        for (name, link) in &mut self.links {
            if (link.receiver, link.receiver_life) != (node, life) {
                continue;
            }
            for (stream, state) in &mut link.streams {
                if state.request == Some(request) {
                    state.request = None;
                    closed = Some((*name, *stream));
                }
            }
        }
        if let Some((name, stream)) = closed {
            self.push(delay, Event::Link(name, LinkEvent::StreamClosed(stream)));
        }
    }

    pub(super) fn link_event(&mut self, name: u64, event: LinkEvent) -> Result<()> {
        let Some(link) = self.links.get(&name) else { return Ok(()) };
        let receiver = link.receiver;
        let source = link.source;
        let receiver_lives = self.lives(receiver, link.receiver_life);
        let is_paused = |node| self.machine(node).paused_until(self.now_us).is_some();
        if !receiver_lives && !link.is_up {
            self.links.remove(&name);
            return Ok(());
        }
        if is_paused(receiver) || is_paused(source) {
            self.push(STALL_US, Event::Link(name, event));
            return Ok(());
        }
        let reaches = self.network.is_connected(receiver, source);
        match event {
            LinkEvent::ConnectFailed => self.break_link(name, "no answer"),
            LinkEvent::Connected if link.attempt.is_none() => {
                self.links.remove(&name);
                Ok(())
            }
            LinkEvent::Connected => {
                let machine = self.machine(source);
                let is_up = machine.process.is_some();
                let life = machine.life;
                if !is_up || !reaches || self.refuses(source, receiver) {
                    return self.break_link(name, "refused");
                }
                self.link_up(name, life)
            }
            LinkEvent::KeepAlive => self.keep_alive(name, reaches),
            // Data in flight arrives when the ends can reach each other again.
            event if !reaches => {
                self.push(STALL_US, Event::Link(name, event));
                Ok(())
            }
            LinkEvent::Requested(stream, body) => {
                if self.is_refused(name) {
                    return self.break_link(name, "refused");
                }
                let input = sender::Input::Request { connection: name, stream, request: Ok(body) };
                self.send_to_source(name, input)
            }
            LinkEvent::StreamClosed(stream) => {
                let known = self.links.get_mut(&name).and_then(|link| link.streams.remove(&stream));
                match known {
                    Some(_) => self.send_to_source(name, sender::Input::StreamClosed { stream }),
                    None => Ok(()),
                }
            }
            LinkEvent::Disconnected => {
                self.send_to_source(name, sender::Input::Closed { connection: name })?;
                self.links.remove(&name);
                Ok(())
            }
            LinkEvent::Pump(stream) => self.pump(name, stream),
        }
    }

    /// Whether the source of an open connection refuses its receiver.
    fn is_refused(&mut self, name: u64) -> bool {
        let link = &self.links[&name];
        let source = link.source;
        let receiver = link.receiver;
        link.is_up && self.lives(source, link.source_life) && self.refuses(source, receiver)
    }

    /// Called when the nodes in the state of a source have changed.
    pub(super) fn drop_removed_receivers(&mut self, source: NodeId) -> Result<()> {
        let served = self.links.iter().filter(|(_, link)| link.source == source);
        for name in served.map(|(name, _)| *name).collect::<Vec<_>>() {
            if self.is_refused(name) {
                self.break_link(name, "refused")?;
            }
        }
        Ok(())
    }

    fn lives(&self, node: NodeId, life: u64) -> bool {
        let machine = self.machine(node);
        machine.process.is_some() && machine.life == life
    }

    fn link_up(&mut self, name: u64, life: u64) -> Result<()> {
        let link = self.links.get_mut(&name).expect("the link exists");
        link.is_up = true;
        link.source_life = life;
        let receiver = link.receiver;
        let source = link.source;
        let attempt = link.attempt;
        let before = self.machine_mut(receiver).alive().bulk.last_source.replace((source, life));
        let is_back = before.is_some_and(|(known, before)| known == source && before != life);
        self.figures.sources_back += u64::from(is_back);
        self.push(KEEP_ALIVE_US, Event::Link(name, LinkEvent::KeepAlive));
        self.handle_sender(
            source,
            sender::Input::Connected { connection: name, receiver: receiver.0 },
        )?;
        match attempt {
            Some(attempt) => self.handle_receiver(receiver, receiver::Input::Connected { attempt }),
            None => Ok(()),
        }
    }

    fn keep_alive(&mut self, name: u64, reaches: bool) -> Result<()> {
        let now_us = self.now_us;
        let link = &self.links[&name];
        let both_live = self.lives(link.receiver, link.receiver_life)
            && self.lives(link.source, link.source_life);
        let link = self.links.get_mut(&name).expect("the link exists");
        if reaches && both_live {
            link.silent_since_us = None;
        } else {
            let since = *link.silent_since_us.get_or_insert(now_us);
            if since + BULK_IDLE_TIMEOUT.as_micros() as u64 <= now_us {
                return self.break_link(name, "silence");
            }
        }
        self.push(KEEP_ALIVE_US, Event::Link(name, LinkEvent::KeepAlive));
        Ok(())
    }

    fn break_link(&mut self, name: u64, reason: &str) -> Result<()> {
        self.send_to_source(name, sender::Input::Closed { connection: name })?;
        let Some(link) = self.links.remove(&name) else { return Ok(()) };
        if !self.lives(link.receiver, link.receiver_life) {
            return Ok(());
        }
        if link.is_up && link.attempt.is_some() {
            self.allow_resend_after_disconnect(link.receiver);
        }
        for request in link.streams.into_values().filter_map(|stream| stream.request) {
            let failure = Some(reason.to_owned());
            let input = receiver::Input::RequestEnded { request, failure };
            self.handle_receiver(link.receiver, input)?;
        }
        match link.attempt {
            Some(attempt) => {
                let reason = reason.to_owned();
                let input = receiver::Input::Disconnected { attempt, reason };
                self.handle_receiver(link.receiver, input)
            }
            None => Ok(()),
        }
    }

    /// Called when a pull was disconnected or its process died: incomplete chunks may be sent
    /// again.
    pub(super) fn allow_resend_after_disconnect(&mut self, receiver: NodeId) {
        let machine = self.machine(receiver);
        let Some(process) = &machine.process else { return };
        // A pull that has ended may have writes in flight and still have staged files.
        let mut pulls: BTreeSet<SnapshotId> = process.bulk.unwritten().map(|it| it.0).collect();
        if let Some(status) = process.bulk.receiver.status(machine.now(self.now_us))
            && !status.state.is_final()
        {
            pulls.insert(status.snapshot);
        }
        pulls.into_iter().for_each(|id| self.allow_resend(receiver, id));
    }

    /// Permits bytes of an interrupted pull to be sent again.
    pub(super) fn allow_resend(&mut self, receiver: NodeId, id: SnapshotId) {
        let Some(stored) = self.contents.get(&id) else { return };
        let machine = self.machine(receiver);
        let Some(process) = &machine.process else { return };
        let manifest = &stored.manifest;
        let mut missing = machine.disk.staging.wrong(id, stored);
        let unwritten = process.bulk.unwritten().filter(|(of, ..)| *of == id);
        missing.extend(unwritten.map(|(_, part, offset)| (part, manifest.chunk_at(offset))));
        let length = |(part, chunk)| manifest.chunk_bounds(part, chunk).1;
        let streams = self.settings.transfer.streams;
        self.checks.resent.cut(receiver, id, (streams, &missing), length);
    }

    /// Whether a node's snapshot is being sent to any receiver.
    pub(super) fn is_served(&self, node: NodeId, id: SnapshotId) -> bool {
        let mut links = self.links.values().filter(|link| link.source == node);
        links.any(|link| link.streams.values().any(|stream| stream.snapshot == Some(id)))
    }

    /// Bytes that a source reads ahead of the network, and the number of receivers that they are
    /// for. Each frame that waits to be sent counts as its whole chunk.
    pub(super) fn bytes_read_ahead(&self, node: NodeId) -> (u64, u64) {
        let mut bytes = 0;
        let mut receivers = 0;
        // A connection may outlive its source; data read ahead by that source is gone.
        let life = self.machine(node).life;
        let is_fed =
            |link: &&BulkLink| link.is_up && (link.source, link.source_life) == (node, life);
        for link in self.links.values().filter(is_fed) {
            let mut of_link = 0;
            for stream in link.streams.values() {
                let Some(stored) = stream.snapshot.and_then(|id| self.contents.get(&id)) else {
                    continue;
                };
                let manifest = &stored.manifest;
                for piece in &stream.pieces {
                    if let Piece::Frame(_, FrameSpec { range, .. }) = piece {
                        let chunk = manifest.chunk_at(range.offset);
                        of_link += u64::from(manifest.chunk_bounds(range.part, chunk).1);
                    }
                }
            }
            bytes += of_link;
            receivers += u64::from(of_link > 0);
        }
        (bytes, receivers)
    }

    fn send_to_source(&mut self, name: u64, input: sender::Input) -> Result<()> {
        let Some(link) = self.links.get(&name) else { return Ok(()) };
        let source = link.source;
        let life = link.source_life;
        let is_up = link.is_up;
        match is_up && self.lives(source, life) {
            true => self.handle_sender(source, input),
            false => Ok(()),
        }
    }

    /// Called when the source closes a connection that was replaced by a newer connection of the
    /// same receiver.
    pub(super) fn source_closes(&mut self, name: u64) {
        if self.links.contains_key(&name) {
            self.push(1_000, Event::Link(name, LinkEvent::ConnectFailed));
        }
    }

    fn stream_mut(&mut self, stream: u64) -> Option<(u64, &mut Stream)> {
        let mut links = self.links.iter_mut();
        links.find_map(|(name, link)| link.streams.get_mut(&stream).map(|state| (*name, state)))
    }

    pub(super) fn queue_piece(&mut self, stream: u64, piece: Piece) {
        let Some((name, state)) = self.stream_mut(stream) else { return };
        state.pieces.push_back(piece);
        if !std::mem::replace(&mut state.is_pumping, true) {
            self.plan_pump(name, stream);
        }
    }

    pub(super) fn reset_stream(&mut self, stream: u64) {
        if let Some((_, state)) = self.stream_mut(stream) {
            state.pieces.clear();
        }
        self.queue_piece(stream, Piece::Reset);
    }

    pub(super) fn send_piece(&mut self, stream: u64, bytes: u64) {
        let Some((name, state)) = self.stream_mut(stream) else { return };
        state.allowed = bytes;
        state.is_announced = false;
        if !std::mem::replace(&mut state.is_pumping, true) {
            self.plan_pump(name, stream);
        }
    }

    fn plan_pump(&mut self, name: u64, stream: u64) {
        let link = &self.links[&name];
        let receiver = link.receiver;
        let source = link.source;
        let state = link.streams.get(&stream);
        let bytes = match state.and_then(|state| state.pieces.front()) {
            Some(Piece::Data(bytes) | Piece::Manifest(bytes)) => bytes.len(),
            _ => 0,
        };
        let under_way_us = match state.is_some_and(|state| state.is_flowing) {
            true => self.network.delay_us(),
            false => 0,
        };
        let delay = self.stream_delay(Channel::Bulk, source, receiver, bytes).unwrap_or(STALL_US);
        let delay = delay.saturating_sub(under_way_us).max(1);
        self.push(delay, Event::Link(name, LinkEvent::Pump(stream)));
    }

    /// Delivers the next piece of a stream, if the receiver is reading.
    fn pump(&mut self, name: u64, stream: u64) -> Result<()> {
        let link = &self.links[&name];
        let receiver = link.receiver;
        let source = link.source;
        if !self.lives(receiver, link.receiver_life) || !self.lives(source, link.source_life) {
            return Ok(());
        }
        let now = self.machine(receiver).now(self.now_us);
        let reads = self.machine_mut(receiver).alive().bulk.receiver.reads_at(now);
        if reads.is_none_or(|at| at > now.instant) {
            self.push(STALL_US / 10, Event::Link(name, LinkEvent::Pump(stream)));
            return Ok(());
        }
        let link = self.links.get_mut(&name).expect("the link exists");
        let Some(state) = link.streams.get_mut(&stream) else { return Ok(()) };
        let Some(piece) = state.pieces.pop_front() else {
            state.is_pumping = false;
            return Ok(());
        };
        state.is_flowing = true;
        let request = state.request;
        if let Piece::Rest(bytes) = piece {
            if state.allowed == 0 {
                let length = bytes.len() as u64;
                state.pieces.push_front(Piece::Rest(bytes));
                state.is_pumping = false;
                return match std::mem::replace(&mut state.is_announced, true) {
                    true => Ok(()),
                    false => {
                        let input = sender::Input::PieceReady { stream, bytes: length };
                        self.send_to_source(name, input)
                    }
                };
            }
            state.cut_rest(&mut self.random, bytes);
            self.plan_pump(name, stream);
            return Ok(());
        }
        self.plan_pump(name, stream);
        self.arrive_piece(name, stream, request, piece)
    }

    fn arrive_piece(
        &mut self,
        name: u64,
        stream: u64,
        request: Option<u64>,
        piece: Piece,
    ) -> Result<()> {
        use receiver::Input;
        let receiver = self.links[&name].receiver;
        if let Piece::FrameEnd = piece {
            return self.send_to_source(name, sender::Input::FrameSent { stream });
        }
        if let Piece::Frame(id, frame) = piece {
            return self.read_frame(name, stream, id, frame);
        }
        let Some(request) = request else { return Ok(()) };
        match piece {
            Piece::Response(response) => {
                let is_last = !matches!(response, PullResponse::Queued { .. });
                let Some(input) = Input::from_response(request, response) else { return Ok(()) };
                self.handle_receiver(receiver, input)?;
                if is_last { self.end_request(name, stream, None) } else { Ok(()) }
            }
            Piece::Manifest(bytes) => {
                self.handle_receiver(receiver, Input::Manifest { request, bytes })?;
                self.end_request(name, stream, None)
            }
            Piece::Header(header) => {
                if let Some((_, state)) = self.stream_mut(stream) {
                    state.arrives_at = (header.part, header.offset);
                }
                self.handle_receiver(receiver, Input::Frame { request, header })
            }
            Piece::Data(bytes) => {
                self.count_arrival(receiver, stream, bytes.len() as u32)?;
                self.handle_receiver(receiver, Input::uncompressed(request, bytes))
            }
            Piece::End => self.end_request(name, stream, None),
            Piece::Reset => self.end_request(name, stream, Some("reset".to_owned())),
            Piece::Frame(..) | Piece::Rest(_) | Piece::FrameEnd => unreachable!("handled before"),
        }
    }

    /// Reports received bytes to the check that counts bytes received more than once.
    fn count_arrival(&mut self, receiver: NodeId, stream: u64, bytes: u32) -> Result<()> {
        let Some((_, state)) = self.stream_mut(stream) else { return Ok(()) };
        let (part, offset) = state.arrives_at;
        state.arrives_at.1 += u64::from(bytes);
        let Some(id) = state.snapshot else { return Ok(()) };
        let manifest = &self.contents[&id].manifest;
        let chunk = manifest.chunk_at(offset);
        let start = (offset - manifest.chunk_bounds(part, chunk).0) as u32;
        self.checks.resent.arrives(receiver, id, (part, chunk), start, bytes)
    }

    fn end_request(&mut self, name: u64, stream: u64, failure: Option<String>) -> Result<()> {
        let Some(link) = self.links.get_mut(&name) else { return Ok(()) };
        let receiver = link.receiver;
        let Some(state) = link.streams.get_mut(&stream) else { return Ok(()) };
        let Some(request) = state.request.take() else { return Ok(()) };
        self.push(1_000, Event::Link(name, LinkEvent::StreamClosed(stream)));
        self.handle_receiver(receiver, receiver::Input::RequestEnded { request, failure })
    }

    /// Reads a frame from the source's disk.
    fn read_frame(
        &mut self,
        name: u64,
        stream: u64,
        id: SnapshotId,
        frame: FrameSpec,
    ) -> Result<()> {
        let source = self.links[&name].source;
        let receiver = self.links[&name].receiver;
        let applied = self.machine_mut(source).alive().core.applied_index();
        self.checks.serves(source, receiver, applied)?;
        let read = match self.reading_fails() {
            true => Err((false, "the disk failed".to_owned())),
            false => self.machine(source).read_frame(id, frame),
        };
        let (header, mut bytes) = match read {
            Ok(frame) => frame,
            Err((is_corrupt, reason)) => {
                let input = sender::Input::FrameFailed { stream, is_corrupt, reason };
                return self.send_to_source(name, input);
            }
        };
        if !self.calm && self.random.chance(self.settings.network.corruption) {
            self.figures.frames_corrupt += 1;
            let manifest = &self.contents[&id].manifest;
            let range = frame.range;
            let (_, length) = manifest.chunk_bounds(range.part, manifest.chunk_at(range.offset));
            // The receiver fetches the corrupt chunk again. If the transfer is interrupted, the
            // receiver may first take the corrupt bytes for a valid start of the chunk and fetch
            // the rest.
            self.checks.resent.allow(receiver, id, 2 * u64::from(length));
            let mut corrupt = bytes.to_vec();
            let position = self.random.below(corrupt.len() as u64) as usize;
            corrupt[position] ^= 1 << self.random.below(8);
            bytes = corrupt.into();
        }
        if let Some((_, state)) = self.stream_mut(stream) {
            state.pieces.push_front(Piece::Rest(bytes));
            state.pieces.push_front(Piece::Header(header));
        }
        Ok(())
    }
}

impl Stream {
    /// Splits permitted bytes into pieces of random size.
    fn cut_rest(&mut self, random: &mut Random, mut rest: Bytes) {
        let allowed = std::mem::take(&mut self.allowed) as usize;
        let mut bytes = rest.split_to(rest.len().min(allowed));
        let mut pieces = Vec::new();
        while !bytes.is_empty() {
            let most = bytes.len() as u64;
            let length = random.magnitude((most / 4).max(1), most) as usize;
            pieces.push(Piece::Data(bytes.split_to(length)));
        }
        pieces.push(if rest.is_empty() { Piece::FrameEnd } else { Piece::Rest(rest) });
        for piece in pieces.into_iter().rev() {
            self.pieces.push_front(piece);
        }
    }
}
