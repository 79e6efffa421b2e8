//! The part of a pushed mirror in the heartbeats of its remote. The mirror's job checks its source
//! after each entry, and each heartbeat tells the receiver when it has last done so.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::select;
use ratoon_api::parse::milliseconds;
use ratoon_jobs::host::{Host, Remote};
use ratoon_model::types::{Index, Instant, Scope};
use ratoon_store::read::contacts::{Contact, Subject};

use super::{Outcome, Seat, next_entry};
use crate::state::messages::{IdlePush, Page, PageRequest};
use crate::state::{self, PushTarget, heartbeat_of};

pub struct PushRest {
    host: Arc<dyn Host>,
    seat: Seat,
    /// In the receiver.
    scope: Scope,
    /// The mirror's slot, whose contact the push's row uses.
    slot: Subject,
    /// When the receiver has last shown that it is there.
    heard_at: Instant,
    /// The index at which the source was last checked.
    index: Index,
}

impl PushRest {
    pub(crate) fn new(host: &Arc<dyn Host>, source: &Scope, target: &PushTarget) -> PushRest {
        PushRest {
            host: host.clone(),
            seat: Seat::at(host, target.remote.as_str()),
            scope: target.scope.clone(),
            slot: Subject::slot(&source.with_name(target.slot())),
            heard_at: Instant::ZERO,
            index: 0,
        }
    }

    /// Begins or continues to rest, because `page` has nothing for the request that arrived at
    /// `asked_at`. Returns false if that is not possible.
    pub(crate) fn keep(
        &mut self,
        request: &PageRequest,
        page: &Page,
        asked_at: Instant,
        checked_at: Instant,
    ) -> bool {
        let push = IdlePush {
            scope: self.scope.to_string(),
            step: request.step,
            read_ms: 0,
            index: page.index,
            unix_ms: page.unix_ms,
        };
        self.seat.sit_pushed(push, checked_at, (asked_at, request.asked_ms));
        self.heard_at = self.heard_at.max(asked_at);
        self.index = page.index;

        let profile =
            self.host.state().and_then(|view| Ok(state::remote(&*view, self.seat.remote())?));
        let contact = Contact {
            heartbeat_ms: milliseconds(heartbeat_of(profile.unwrap_or_default().heartbeat_ms)),
            source_index: page.index,
            source_unix_ms: page.unix_ms,
            ..Contact::default()
        };
        self.host.contacts().at(self.heard_at).note(self.slot.clone(), contact);
        self.seat.is_sitting()
    }

    /// Waits for the next heartbeat, or for an entry after the pause. Returns false at once unless the
    /// mirror rests.
    pub(crate) async fn wait(&self, pause: Duration) -> bool {
        if self.seat.is_sitting() {
            let changed = pin!(next_entry(&self.host, self.index, pause));
            select(changed, pin!(self.seat.answered())).await;
        }
        self.seat.is_sitting()
    }

    /// Whether the receiver has another request now, or the heartbeat has failed.
    pub(crate) fn is_woken(&mut self) -> bool {
        match self.seat.take_outcome() {
            None => false,
            Some(Outcome::Unchanged(_, arrived)) => {
                self.heard_at = arrived;
                false
            }
            Some(Outcome::Pages(..) | Outcome::Woken) => true,
        }
    }

    /// Ends the rest. If the mirror was resting, returns the client of the heartbeats, with which a
    /// small call needs no new connection.
    pub(crate) fn end(&mut self) -> Option<Arc<dyn Remote>> {
        let client = self.seat.client().filter(|_| self.seat.is_sitting());
        self.seat.stand_up();
        client
    }

    /// Call this if a call with the client from `end` has failed.
    pub(crate) fn reconnect(&self) {
        self.seat.reconnect();
    }
}
