//! Makes the heartbeat calls of a leader. Each remote has one *line*, on which each of its idle mirrors
//! has a *seat*. A task repeats the call for as long as the line has seats.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, pending, select};
use parking_lot::Mutex;
use prost::Message;
use ratoon_api::parse::milliseconds;
use ratoon_jobs::host::{Host, PackedPages, Priority, Remote, Signal, Task};
use ratoon_model::limits::REPLICATION_HEARTBEAT;
use ratoon_model::proto::v1;
use ratoon_model::types::{Consistency, Failure, Index, Instant};
use ratoon_store::read::contacts::Contact;

use super::MIRRORS_MAX;
use crate::connection::Connection;
use crate::pages::compress;
use crate::state::messages::idle_mirror::Kind;
use crate::state::messages::{IdleMirror, IdleMirrors, IdlePush, PageRequest};
use crate::state::{self, heartbeat_of};

/// The wait for mirrors that are about to take their seats, so that one call serves them all.
const GATHERING: Duration = Duration::from_millis(50);

/// The lines of a node, by their remote. A line lives as long as a job has a `Seat` for it.
#[derive(Default)]
pub(crate) struct Lines(Mutex<BTreeMap<String, Weak<Owner>>>);

/// Cancels the task of a line when it is dropped.
struct Owner {
    line: Arc<Line>,
    _calling: Task<()>,
}

struct Line {
    host: Arc<dyn Host>,
    remote: String,
    seated: Mutex<Seated>,
    /// Raised when a mirror has sat down, or the connection has failed.
    changed: Signal,
    /// Raised when mirrors have an outcome.
    answered: Signal,
}

#[derive(Default)]
struct Seated {
    /// By a number that is new each time that a mirror sits down.
    places: BTreeMap<u64, Place>,
    last_number: u64,
    /// The client that makes the calls.
    client: Option<Arc<dyn Remote>>,
}

struct Place {
    idle: Idle,
    outcome: Option<Outcome>,
}

enum Idle {
    Pulled(Box<PageRequest>),
    Pushed {
        push: IdlePush,
        /// When the source last found that it has nothing new.
        checked_at: Instant,
        /// At this instant, the receiver's clock showed at least this.
        receiver_time: (Instant, u64),
    },
}

pub(crate) enum Outcome {
    /// Nothing had changed at the remote when the response arrived, at this instant.
    Unchanged(Contact, Instant),
    /// The answer to the request of a pulled mirror, and when it arrived.
    Pages(PackedPages, Instant),
    /// The mirror must make a call of its own: it has work, or the heartbeat has failed.
    Woken,
}

/// A mirror's access to the line of its remote. The mirror is part of the calls while it sits.
pub(crate) struct Seat {
    owner: Arc<Owner>,
    number: Option<u64>,
}

impl Seat {
    pub fn at(host: &Arc<dyn Host>, remote: &str) -> Seat {
        let mut lines = host.notes::<Lines>().0.lock();
        lines.retain(|_, owner| owner.strong_count() > 0);
        let owner = lines.get(remote).and_then(Weak::upgrade).unwrap_or_else(|| {
            let line = Arc::new(Line {
                host: host.clone(),
                remote: remote.to_owned(),
                seated: Mutex::default(),
                changed: Signal::default(),
                answered: Signal::default(),
            });
            let calling = host.spawn(Priority::Normal, line.clone().keep_calling());
            Arc::new(Owner { line, _calling: calling })
        });
        lines.insert(remote.to_owned(), Arc::downgrade(&owner));
        Seat { owner, number: None }
    }

    pub fn remote(&self) -> &str {
        &self.owner.line.remote
    }

    pub fn is_sitting(&self) -> bool {
        self.number.is_some()
    }

    /// Sits down with the request of a pulled mirror, unless the line is full.
    pub fn sit_pulled(&mut self, request: PageRequest) {
        self.sit(Idle::Pulled(request.into()));
    }

    /// Sits down for a pushed mirror, unless the line is full, or updates what it tells the receiver.
    pub fn sit_pushed(&mut self, push: IdlePush, checked_at: Instant, asked: (Instant, u64)) {
        let mut seated = self.owner.line.seated.lock();
        match self.number.and_then(|number| seated.places.get_mut(&number)) {
            Some(Place { idle: Idle::Pushed { push: told, checked_at: at, .. }, .. }) => {
                *told = push;
                *at = checked_at;
            }
            _ => {
                drop(seated);
                self.sit(Idle::Pushed { push, checked_at, receiver_time: asked });
            }
        }
    }

    fn sit(&mut self, idle: Idle) {
        self.stand_up();
        let line = &self.owner.line;
        let mut seated = line.seated.lock();
        if seated.places.len() < MIRRORS_MAX {
            seated.last_number += 1;
            let number = seated.last_number;
            seated.places.insert(number, Place { idle, outcome: None });
            self.number = Some(number);
            drop(seated);
            line.changed.raise();
        }
    }

    pub fn stand_up(&mut self) {
        if let Some(number) = self.number.take() {
            self.owner.line.seated.lock().places.remove(&number);
        }
    }

    /// The result of the last call, if it is new. Unless nothing has changed, the mirror stands up.
    pub fn take_outcome(&mut self) -> Option<Outcome> {
        let outcome =
            self.owner.line.seated.lock().places.get_mut(&self.number?)?.outcome.take()?;
        if !matches!(outcome, Outcome::Unchanged(..)) {
            self.stand_up();
        }
        Some(outcome)
    }

    /// Waits until `take_outcome` has one. The mirror must sit.
    pub async fn answered(&self) {
        let line = &self.owner.line;
        loop {
            let answered = line.answered.next();
            let place = |number| Some(line.seated.lock().places.get(&number)?.outcome.is_some());
            if self.number.and_then(place) == Some(true) {
                return;
            }
            answered.await;
        }
    }

    /// The client of the line, whose connection is open, for a small call.
    pub fn client(&self) -> Option<Arc<dyn Remote>> {
        self.owner.line.seated.lock().client.clone()
    }

    /// Makes the line connect again, after a call with its client has failed.
    pub fn reconnect(&self) {
        self.owner.line.seated.lock().client = None;
        self.owner.line.changed.raise();
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.stand_up();
    }
}

impl Line {
    async fn keep_calling(self: Arc<Line>) -> Result<(), Failure> {
        let mut connection = Connection::for_heartbeats();
        // A call that is replaced keeps its deadline. Otherwise busy mirrors could starve the idle ones,
        // and contacts would expire when the remote gets a longer heartbeat.
        let mut due = self.host.instant();
        loop {
            self.host.sleep(GATHERING).await;
            let changed = self.changed.next();
            self.check_pushed().await;
            let (numbers, mirrors) = self.waiting();
            if numbers.is_empty() {
                changed.await;
                continue;
            }
            if self.seated.lock().client.is_none() {
                connection = Connection::for_heartbeats();
            }

            match self.call(&mut connection, &numbers, mirrors, due, changed).await {
                Ok(next_due) => due = next_due,
                // Each mirror runs into the failure by itself, and reports it.
                Err(_) => {
                    self.seated.lock().client = None;
                    self.deliver(&numbers, |_, _| Outcome::Woken);
                }
            }
        }
    }

    /// Notes which pushed mirrors have nothing new now. Their jobs read only after an entry, so this
    /// gives them some time for the latest one.
    async fn check_pushed(&self) {
        let is_pushed = |place: &Place| matches!(place.idle, Idle::Pushed { .. });
        if !self.seated.lock().places.values().any(is_pushed) {
            return;
        }
        let began = self.host.instant();
        // After a failure, the receiver sees their lag grow.
        let Ok(state) = self.host.view(Consistency::Linearizable).await else { return };
        let index = state.index;
        drop(state);

        while !self.seated.lock().confirm_pushed(index, began)
            && self.host.instant() < began + REPLICATION_HEARTBEAT
        {
            self.host.sleep(GATHERING).await;
        }
    }

    /// The mirrors that are not woken yet, and their numbers.
    fn waiting(&self) -> (Vec<u64>, Vec<Bytes>) {
        let seated = self.seated.lock();
        let waiting = seated.places.iter().filter(|(_, place)| !place.is_woken());
        waiting
            .map(|(number, place)| (*number, place.idle.message().encode_to_vec().into()))
            .unzip()
    }

    /// Makes one call, and delivers its outcomes. A new seat cancels it. Returns when the next
    /// response is due.
    async fn call(
        &self,
        connection: &mut Connection,
        numbers: &[u64],
        mirrors: Vec<Bytes>,
        due: Instant,
        changed: impl Future<Output = ()>,
    ) -> Result<Instant, Failure> {
        let host = &self.host;
        let client = connection.remote(host, &self.remote).await?;
        self.seated.lock().client = Some(client.clone());
        let heartbeat = heartbeat_of(state::remote(&*host.state()?, &self.remote)?.heartbeat_ms);
        let began = host.instant();
        let request = v1::HeartbeatRequest {
            mirrors: compress(&IdleMirrors { mirrors }.encode_to_vec())?,
            heartbeat_ms: milliseconds(heartbeat),
            wait_ms: milliseconds(due - began),
        };

        let replaced = async {
            select(pin!(changed), pin!(self.profile_changed())).await;
            // The response is on its way. Replacing the call now could starve the idle mirrors.
            if host.instant() >= due {
                pending().await
            }
        };
        let Either::Left((response, _)) = select(client.heartbeat(request), pin!(replaced)).await
        else {
            return Ok(due);
        };
        let v1::HeartbeatResponse { woken, index, unix_ms, waited_ms, now_ms } = response?;

        let arrived = host.instant();
        let age = (arrived - began).saturating_sub(Duration::from_millis(waited_ms));
        let contact = Contact {
            heartbeat_ms: milliseconds(heartbeat),
            source_index: index,
            source_unix_ms: unix_ms,
            age_ms: milliseconds(age),
            ..Contact::default()
        };
        let mut woken: BTreeMap<_, _> =
            woken.into_iter().map(|mirror| (mirror.position, mirror.pages)).collect();
        self.deliver(numbers, |position, idle| {
            if let Idle::Pushed { receiver_time, .. } = idle {
                *receiver_time = (arrived, now_ms);
            }
            match woken.remove(&position) {
                None => Outcome::Unchanged(contact, arrived),
                Some(bytes) if bytes.is_empty() => Outcome::Woken,
                Some(bytes) => Outcome::Pages(PackedPages { bytes, age }, arrived),
            }
        });
        Ok(arrived + heartbeat)
    }

    /// Returns when the remote was replaced, suspended or removed.
    async fn profile_changed(&self) {
        // A profile that cannot be read counts as changed. The next call then fails with the reason.
        let profile = || state::remote(&*self.host.state().ok()?, &self.remote).ok();
        let first = profile();
        loop {
            let next_command = self.host.next_work();
            if profile() != first {
                return;
            }
            next_command.await;
        }
    }

    /// Gives an outcome to each mirror of a call that still sits, by its position in the call.
    fn deliver(&self, numbers: &[u64], mut outcome_of: impl FnMut(u32, &mut Idle) -> Outcome) {
        let mut seated = self.seated.lock();
        for (position, number) in (0..).zip(numbers) {
            if let Some(place) = seated.places.get_mut(number) {
                place.outcome = Some(outcome_of(position, &mut place.idle));
            }
        }
        drop(seated);
        self.answered.raise();
    }
}

impl Seated {
    /// Notes that this was the newest index at an instant. Returns whether all pushed mirrors have read it.
    fn confirm_pushed(&mut self, index: Index, instant: Instant) -> bool {
        let mut have_all = true;
        for place in self.places.values_mut() {
            match &mut place.idle {
                Idle::Pushed { push, checked_at, .. } if push.index >= index => {
                    *checked_at = instant.max(*checked_at);
                }
                Idle::Pushed { .. } => have_all = false,
                Idle::Pulled(_) => {}
            }
        }
        have_all
    }
}

impl Place {
    fn is_woken(&self) -> bool {
        matches!(self.outcome, Some(Outcome::Pages(..) | Outcome::Woken))
    }
}

impl Idle {
    fn message(&self) -> IdleMirror {
        let kind = match self {
            Idle::Pulled(request) => Kind::Pulled(PageRequest::clone(request)),
            Idle::Pushed { push, checked_at, receiver_time: (seen_at, seen_ms) } => {
                // The check may be before or after that instant, so one of the differences is zero.
                let read_ms = seen_ms
                    .saturating_add(milliseconds(*checked_at - *seen_at))
                    .saturating_sub(milliseconds(*seen_at - *checked_at));
                Kind::Pushed(IdlePush { read_ms, ..push.clone() })
            }
        };
        IdleMirror { kind: Some(kind) }
    }
}
