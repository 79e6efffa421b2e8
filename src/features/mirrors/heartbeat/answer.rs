//! Answers the heartbeat of another cluster. Any node can do so.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use prost::Message;
use ratoon_api::backoff::Backoff;
use ratoon_api::parse::milliseconds;
use ratoon_jobs::host::Host;
use ratoon_model::limits::KIB;
use ratoon_model::proto::{decode_bounded, v1};
use ratoon_model::types::{
    Code, Consistency, Failure, Index, Instant, Name, Permission, RegisteredClient, Scope,
};
use ratoon_replica::StateView;
use ratoon_store::read;
use ratoon_store::read::contacts::{Contact, Subject};
use ratoon_watches::tables::SLOTS;

use super::{MIRRORS_MAX, SMALL_PAGES_BYTES_MAX, next_entry};
use crate::pages::{chunks_of_pages, decompress, pack};
use crate::serve::{limit_to_rate, prepare_at, read_pages};
use crate::state::messages::idle_mirror::Kind;
use crate::state::messages::{IdleMirror, IdleMirrors, IdlePush, PageRequest};
use crate::state::{heartbeat_of, rest};

const MIRROR_BYTES_MAX: usize = KIB;
/// After a check has read this much, it wakes the remaining pulled mirrors unchecked. Their own calls
/// then count against the client's limit for reads.
const READ_BYTES_MAX: usize = 8 * SMALL_PAGES_BYTES_MAX;
/// The pauses between two checks, which grow while entries change nothing for the caller.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(250));
/// A pause is at least this many times as long as its check, so a costly call cannot take a core.
const PAUSE_PER_CHECK: u32 = 10;
const HERE: Consistency = Consistency::Stale { min_index: 0 };

/// The decoded request of a heartbeat.
pub struct Heartbeat {
    /// None for a mirror whose request is not that of an idle one.
    mirrors: Vec<Option<Kind>>,
    pub interval: Duration,
    wait: Duration,
    /// The memory that it needs while it waits.
    pub bytes: usize,
}

impl Heartbeat {
    /// Fails with `invalid_argument` if the request is malformed or too large.
    pub fn decode(request: &v1::HeartbeatRequest) -> Result<Heartbeat, Failure> {
        let malformed = || Failure::new(Code::InvalidArgument, "the list of mirrors is malformed");
        let list = decompress(&request.mirrors, MIRRORS_MAX * MIRROR_BYTES_MAX);
        let list = list.map_err(|_| malformed())?;
        let list_bytes = list.capacity();
        let IdleMirrors { mirrors } = decode_bounded("list of mirrors", list.into())?;
        let is_oversized = mirrors.iter().any(|mirror| mirror.len() > MIRROR_BYTES_MAX);
        if is_oversized || !(1..=MIRRORS_MAX).contains(&mirrors.len()) {
            return Err(malformed());
        }

        // Each may point into the list, and have copies of its texts.
        let bytes = 2 * list_bytes + mirrors.len() * size_of::<Kind>();
        let decode = |mirror: Bytes| match IdleMirror::decode(mirror).map(|it| it.kind) {
            Ok(Some(Kind::Pulled(request))) if !rest::is_plain_request(&request) => Ok(None),
            Ok(Some(kind)) => Ok(Some(kind)),
            Ok(None) | Err(_) => Err(malformed()),
        };
        let mirrors = mirrors.into_iter().map(decode).collect::<Result<_, _>>()?;
        let interval = heartbeat_of(request.heartbeat_ms);
        let wait = Duration::from_millis(request.wait_ms).min(interval);
        Ok(Heartbeat { mirrors, interval, wait, bytes })
    }

    /// Notes that the caller's mirrors are there, and waits until one has work or the heartbeat is due.
    pub async fn answer(
        self,
        host: Arc<dyn Host>,
        client: Arc<RegisteredClient>,
    ) -> Result<v1::HeartbeatResponse, Failure> {
        let arrived = host.instant();
        let due = arrived + self.wait;
        let call = Call { mirrors: self.mirrors, host, client, heartbeat: self.interval, arrived };

        // The caller computes its lag from the time at which the response was the newest state. So
        // only linearizable checks are returned.
        let mut is_arrival = true;
        loop {
            let began = call.host.instant();
            let response = call.check(Consistency::Linearizable, is_arrival).await?;
            if !response.woken.is_empty() || began >= due {
                return Ok(response);
            }
            is_arrival = false;
            let working = pin!(call.wait_for_work(response.index, began));
            let until_due = call.host.sleep(due - call.host.instant());
            if let Either::Left((Err(failure), _)) = select(working, until_due).await {
                return Err(failure);
            }
        }
    }
}

struct Call {
    host: Arc<dyn Host>,
    client: Arc<RegisteredClient>,
    mirrors: Vec<Option<Kind>>,
    heartbeat: Duration,
    arrived: Instant,
}

enum Found {
    Idle,
    /// With its pages, or empty if it must ask for itself.
    Work(Bytes),
}

impl Call {
    /// Returns when a mirror has work in this node's state. The last check began at `began`, and read
    /// `index`.
    async fn wait_for_work(&self, mut index: Index, mut began: Instant) -> Result<(), Failure> {
        let mut pauses = PAUSES;
        loop {
            let pause = pauses.next_pause().max((self.host.instant() - began) * PAUSE_PER_CHECK);
            next_entry(&self.host, index, pause).await;

            began = self.host.instant();
            let response = self.check(HERE, false).await?;
            if !response.woken.is_empty() {
                return Ok(());
            }
            index = response.index;
        }
    }

    /// Checks all mirrors at one index. Only the arrival of a call shows that the caller is there, and
    /// only it may commit: otherwise the call would wake itself.
    async fn check(
        &self,
        consistency: Consistency,
        is_arrival: bool,
    ) -> Result<v1::HeartbeatResponse, Failure> {
        let waited = self.host.instant() - self.arrived;
        let mut state = self.host.view(consistency).await?;
        self.host.register().confirm(&self.client, state.now)?;
        state.view = read::view_for(self.client.clone(), state.view);

        let mut woken = Vec::new();
        let mut room = SMALL_PAGES_BYTES_MAX;
        let mut read_bytes = 0;
        for (position, mirror) in (0..).zip(&self.mirrors) {
            let found = match mirror {
                Some(Kind::Pulled(request)) if read_bytes < READ_BYTES_MAX => {
                    self.check_pulled(&state, request, is_arrival, &mut read_bytes).await
                }
                Some(Kind::Pushed(push)) => self.check_pushed(&state, push, is_arrival),
                Some(Kind::Pulled(_)) | None => Ok(Found::Work(Bytes::new())),
            };
            // After a failure, the mirror makes a call of its own, and so learns the reason.
            if let Found::Work(pages) = found.unwrap_or(Found::Work(Bytes::new())) {
                let pages = if pages.len() <= room { pages } else { Bytes::new() };
                room -= pages.len();
                woken.push(v1::WokenMirror { position, pages });
            }
        }

        Ok(v1::HeartbeatResponse {
            woken,
            index: state.index,
            unix_ms: read::time(&*state.view)?.unix.as_millis(),
            waited_ms: milliseconds(waited),
            now_ms: self.host.now().assumed.as_millis(),
        })
    }

    async fn check_pulled(
        &self,
        state: &StateView,
        request: &PageRequest,
        is_arrival: bool,
        read_bytes: &mut usize,
    ) -> Result<Found, Failure> {
        let scope: Scope = request.scope.parse()?;
        self.client.require(&scope.namespace, Permission::Read)?;
        let page_bytes = SMALL_PAGES_BYTES_MAX as u32;
        let mut request = PageRequest { page_bytes, total_bytes: page_bytes, ..request.clone() };
        if is_arrival {
            prepare_at(&self.host, state, Some(&self.client), &mut request).await?;
        } else {
            limit_to_rate(&*self.host, &mut request);
        }

        let pages = read_pages(state, &request)?;
        if !rest::may_skip(&request, &pages) {
            *read_bytes += pages.iter().map(Message::encoded_len).sum::<usize>();
            let is_whole = pages.last().is_some_and(|page| page.caught_up)
                && chunks_of_pages(&pages)?.is_empty();
            return Ok(Found::Work(if is_whole { pack(&pages)? } else { Bytes::new() }));
        }

        let name = scope.with_name(Name::parse("slot", &request.slot)?);
        let is_own = |client: &str| client == self.client.name.as_str();
        if is_arrival && SLOTS.get(&*state.view, &name)?.is_some_and(|slot| is_own(&slot.client)) {
            let heartbeat_ms = milliseconds(self.heartbeat);
            let contact = Contact { heartbeat_ms, source_index: state.index, ..Contact::default() };
            state.contacts.note(Subject::slot(&name), contact);
        }
        Ok(Found::Idle)
    }

    fn check_pushed(
        &self,
        state: &StateView,
        push: &IdlePush,
        is_arrival: bool,
    ) -> Result<Found, Failure> {
        let StateView { view, now, contacts, .. } = state;
        if !rest::is_resting_push(&**view, &self.client, push, *now)? {
            return Ok(Found::Work(Bytes::new()));
        }
        if is_arrival && let Some(contact) = push.contact(self.heartbeat, *now) {
            rest::confirm(&**view, &push.scope.parse()?, push.step, contact, *now, contacts)?;
        }
        Ok(Found::Idle)
    }
}
