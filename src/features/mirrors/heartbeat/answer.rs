//! Answers the heartbeat of another cluster. Any node can do so.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::select;
use ratoon_api::backoff::Backoff;
use ratoon_api::parse::milliseconds;
use ratoon_jobs::host::Host;
use ratoon_model::limits::KIB;
use ratoon_model::proto::{decode_bounded, v1};
use ratoon_model::types::{
    Code, Consistency, Failure, Instant, Name, Permission, RegisteredClient, Scope,
};
use ratoon_replica::StateView;
use ratoon_store::read;
use ratoon_store::read::contacts::{Contact, Subject};
use ratoon_watches::tables::SLOTS;

use super::{MIRRORS_MAX, SMALL_PAGES_BYTES_MAX, next_entry};
use crate::pages::{chunks_of_pages, decompress, pack};
use crate::serve::{prepare_at, read_pages};
use crate::state::messages::idle_mirror::Kind;
use crate::state::messages::{IdleMirrors, IdlePush, PageRequest};
use crate::state::{heartbeat_of, rest};

const MIRRORS_BYTES_MAX: usize = MIRRORS_MAX * KIB;
/// The pauses between two checks, which grow while entries change nothing for the caller.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(250));
/// A pause is at least this many times as long as its check, so a costly call cannot take a core.
const PAUSE_PER_CHECK: u32 = 10;
const HERE: Consistency = Consistency::Stale { min_index: 0 };

/// Notes that the caller's mirrors are there, and waits until one has work or the heartbeat is due.
pub async fn answer_heartbeat(
    host: Arc<dyn Host>,
    client: Arc<RegisteredClient>,
    request: v1::HeartbeatRequest,
) -> Result<v1::HeartbeatResponse, Failure> {
    let arrived = host.instant();
    let heartbeat = heartbeat_of(request.heartbeat_ms);
    let due = arrived + Duration::from_millis(request.wait_ms).min(heartbeat);
    let call = Call { mirrors: unpack(&request.mirrors)?, host, client, heartbeat, arrived };

    let mut consistency = Consistency::Linearizable;
    let mut is_first = true;
    let mut pauses = PAUSES;
    loop {
        let began = call.host.instant();
        let response = call.check(consistency, std::mem::take(&mut is_first)).await?;
        if response.woken.is_empty() && began < due {
            let pause = pauses.next_pause().max((call.host.instant() - began) * PAUSE_PER_CHECK);
            let changed = pin!(next_entry(&call.host, response.index, pause));
            select(changed, call.host.sleep(due - call.host.instant())).await;
            consistency = if call.host.instant() < due { HERE } else { Consistency::Linearizable };
        } else if consistency == HERE {
            // The caller computes its lag from the time at which the response was the newest state.
            consistency = Consistency::Linearizable;
        } else {
            return Ok(response);
        }
    }
}

fn unpack(packed: &Bytes) -> Result<Vec<Kind>, Failure> {
    let malformed = || Failure::new(Code::InvalidArgument, "the list of mirrors is malformed");
    let bytes = decompress(packed, MIRRORS_BYTES_MAX).map_err(|_| malformed())?;
    let IdleMirrors { mirrors } = decode_bounded("list of mirrors", bytes.into())?;
    if !(1..=MIRRORS_MAX).contains(&mirrors.len()) {
        return Err(malformed());
    }
    mirrors.into_iter().map(|mirror| mirror.kind.ok_or_else(malformed)).collect()
}

struct Call {
    host: Arc<dyn Host>,
    client: Arc<RegisteredClient>,
    mirrors: Vec<Kind>,
    heartbeat: Duration,
    arrived: Instant,
}

enum Found {
    Idle,
    /// With its pages, or empty if it must ask for itself.
    Work(Bytes),
}

impl Call {
    /// Checks all mirrors at one index. Only the arrival of a call shows that the caller is there.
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
        for (position, mirror) in (0..).zip(&self.mirrors) {
            let found = match mirror {
                Kind::Pulled(request) => self.check_pulled(&state, request, is_arrival).await,
                Kind::Pushed(push) => self.check_pushed(&state, push, is_arrival),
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
    ) -> Result<Found, Failure> {
        let scope: Scope = request.scope.parse()?;
        self.client.require(&scope.namespace, Permission::Read)?;
        if !rest::is_plain_request(request) {
            return Ok(Found::Work(Bytes::new()));
        }
        let page_bytes = SMALL_PAGES_BYTES_MAX as u32;
        let mut request = PageRequest { page_bytes, total_bytes: page_bytes, ..request.clone() };
        prepare_at(&self.host, state, Some(&self.client), &mut request).await?;

        let pages = read_pages(state, &request)?;
        if !rest::may_skip(&request, &pages) {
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
