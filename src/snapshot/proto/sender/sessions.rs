//! Connected receivers, and the slots for those that are served.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::{Instant, NodeId, SnapshotId};

/// A receiver without requests for longer than this loses its slot.
const SLOT_IDLE_MAX: Duration = Duration::from_secs(3);
/// While others wait, a receiver also loses its slot if it takes fewer than this many bytes in this time.
const SLOT_USE_BYTES_MIN: u64 = 16 << 10;
const SLOT_USE_WINDOW: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Sessions {
    by_connection: BTreeMap<u64, Session>,
    next_position: u64,
}

/// The state of one connected receiver. Its slot is a field of the session, so that no error path
/// can leak the slot.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) receiver: NodeId,
    pub(super) streams: BTreeSet<u64>,
    /// The last requested snapshot, which stays open between two requests.
    pub(super) snapshot: Option<SnapshotId>,
    pub(super) has_slot: bool,
    /// Position in the queue; smaller is earlier.
    waits_at: Option<u64>,
    idle_since: Instant,
    /// Since when the use of its slot is measured, and the bytes sent since then.
    slot_use: Option<(Instant, u64)>,
    /// When the receiver last took data on any stream. On a slow link, the streams take turns, so a
    /// single stream may be silent for long.
    pub(super) last_progress_at: Instant,
}

impl Sessions {
    pub(super) fn open(&mut self, now: Instant, connection: u64, receiver: NodeId) {
        let session = Session {
            receiver,
            streams: BTreeSet::new(),
            snapshot: None,
            has_slot: false,
            waits_at: None,
            idle_since: now,
            slot_use: None,
            last_progress_at: now,
        };
        self.by_connection.insert(connection, session);
    }

    pub(super) fn close(&mut self, connection: u64) -> Option<Session> {
        self.by_connection.remove(&connection)
    }

    pub(super) fn get(&self, connection: u64) -> Option<&Session> {
        self.by_connection.get(&connection)
    }

    pub(super) fn get_mut(&mut self, connection: u64) -> Option<&mut Session> {
        self.by_connection.get_mut(&connection)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &Session)> {
        self.by_connection.iter().map(|(connection, session)| (*connection, session))
    }

    pub(super) fn slots_taken(&self) -> usize {
        self.by_connection.values().filter(|session| session.has_slot).count()
    }

    /// Queues a receiver for a slot, unless it has one or is already queued.
    pub(super) fn queue(&mut self, connection: u64) {
        let Some(session) = self.by_connection.get_mut(&connection) else { return };
        if !session.has_slot && session.waits_at.is_none() {
            session.waits_at = Some(self.next_position);
            self.next_position += 1;
        }
    }

    /// Gives free slots to the receivers that have waited longest.
    pub(super) fn admit(&mut self, slots: usize) {
        while self.slots_taken() < slots {
            let waiting = self.by_connection.values_mut().filter(|it| it.waits_at.is_some());
            let Some(first) = waiting.min_by_key(|session| session.waits_at) else { return };
            first.has_slot = true;
            first.waits_at = None;
        }
    }

    /// The number of receivers queued before this one; None if it is not queued.
    pub(super) fn ahead(&self, connection: u64) -> Option<u32> {
        let position = self.get(connection)?.waits_at?;
        let waiting = self.by_connection.values().filter_map(|session| session.waits_at);
        Some(waiting.filter(|other| *other < position).count() as u32)
    }

    /// When the next idle receiver loses its slot.
    pub(super) fn next_timer(&self) -> Option<Instant> {
        let sessions = self.by_connection.values();
        let idle = sessions.filter(|session| session.has_slot && session.streams.is_empty());
        idle.map(|session| session.idle_since + SLOT_IDLE_MAX).min()
    }

    pub(super) fn note_sent(&mut self, connection: u64, bytes: u64) {
        if let Some((_, sent)) =
            self.get_mut(connection).and_then(|session| session.slot_use.as_mut())
        {
            *sent += bytes;
        }
    }

    /// Sends the receivers that hardly use their slots to the end of the queue.
    pub(super) fn free_wasted_slots(&mut self, now: Instant) {
        let is_contended = self.by_connection.values().any(|session| session.waits_at.is_some());
        for session in self.by_connection.values_mut() {
            if !is_contended || !session.has_slot {
                session.slot_use = None;
                continue;
            }
            let (since, bytes) = *session.slot_use.get_or_insert((now, 0));
            if now < since + SLOT_USE_WINDOW {
                continue;
            }
            session.slot_use = None;
            session.has_slot = bytes >= SLOT_USE_BYTES_MIN;
            if !session.has_slot && !session.streams.is_empty() {
                session.waits_at = Some(self.next_position);
                self.next_position += 1;
            }
        }
    }

    pub(super) fn free_idle_slots(&mut self, now: Instant) {
        for session in self.by_connection.values_mut() {
            if session.streams.is_empty() && session.idle_since + SLOT_IDLE_MAX <= now {
                session.has_slot = false;
            }
        }
    }
}

impl Session {
    pub(super) fn end_stream(&mut self, now: Instant, stream: u64) {
        self.streams.remove(&stream);
        self.idle_since = now;
        if self.streams.is_empty() {
            self.waits_at = None;
        }
    }
}
