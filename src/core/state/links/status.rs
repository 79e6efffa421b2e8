//! Reads of links and remotes: their state for people, and the next request for the source.

use bytes::Bytes;
use prost::Message;

use crate::codec::stored::{Cluster, CommitTime};
use crate::kv::View;
use crate::limits::{KIB, LINK_HEARTBEAT_MS};
use crate::proto::decode_bounded;
use crate::proto::internal::v1::wanted_range::Kind;
use crate::proto::internal::v1::{Link, Page, PageRequest, Published};
use crate::proto::v1::{self, LinkState};
use crate::types::{Code, CollectionName, Failure, Moment, Name, Scope, ShownDuration};

use super::phase::Phase;
use super::ranges::advance;
use super::{find_link, require_link, select_links, slot_name};
use crate::state::error::{RequestError, StateError};
use crate::state::key::Key;
use crate::state::{read, rows};

/// A link that receives nothing for this time counts as disconnected, ms.
const SILENCE_MS_MAX: u64 = 15 * LINK_HEARTBEAT_MS;
/// The wanted ranges in one request.
const REQUEST_BYTES: usize = 32 * KIB;

pub fn remote(view: &dyn View, name: &str) -> Result<v1::Remote, RequestError> {
    let remote = rows::message(view, &Key::Remote(Name::parse("remote", name)?))?;
    remote.ok_or_else(|| {
        Failure::new(Code::RemoteNotFound, format!("there is no remote {name}")).into()
    })
}

/// Without their keys and certificates.
pub fn list_remotes(view: &dyn View) -> Result<Vec<v1::Remote>, StateError> {
    let remotes = rows::remotes().rows(view).map(|row| {
        let v1::Remote { name, endpoints, server_name, is_suspended, .. } =
            rows::decode_message(row?.1)?;
        Ok(v1::Remote { name, endpoints, server_name, is_suspended, ..v1::Remote::default() })
    });
    remotes.collect()
}

/// The scopes for which the leader calls a remote.
pub fn active_links(view: &dyn View) -> Result<Vec<Scope>, StateError> {
    select_links(view, None, |scope, link| {
        (link.is_active() && !link.remote().is_empty()).then_some(scope)
    })
}

fn own_slot(view: &dyn View, scope: &Scope) -> Result<String, StateError> {
    Ok(slot_name(&rows::required::<Cluster>(view, &Key::Cluster)?.id, scope).to_string())
}

/// The state of a link, and what it asks of its source next. The caller sets the sizes.
pub fn next_request(
    view: &dyn View,
    scope: &Scope,
    now: CommitTime,
) -> Result<(v1::Link, Option<PageRequest>), RequestError> {
    let link = require_link(view, scope)?;
    let status = describe(view, scope, &link, now)?;
    if !link.is_active() {
        return Ok((status, None));
    }
    let options = link.options.clone().unwrap_or_default();
    let is_fencing = link.phase().is_fencing();
    let fence_only = !link.phase().is_receiving();
    // After a forced promotion, the last epoch is this cluster's own, and the fence is for the one before.
    let mut epochs = link.lineage.iter().rev();
    let epoch = if fence_only { epochs.nth(1) } else { epochs.next() };
    let published = link.published.filter(|_| link.is_current).unwrap_or_default();
    let mut bytes = 0;
    let wanted = link.wanted.iter().take_while(|range| {
        bytes += range.encoded_len();
        // A promotion does not wait for a comparison.
        bytes <= REQUEST_BYTES && !(is_fencing && range.kind() == Kind::Verify)
    });
    let request = PageRequest {
        scope: options.source,
        slot: status.slot.clone(),
        step: link.step,
        epoch: epoch.cloned(),
        cursor: link.cursor.clone(),
        from_index: link.from_index.max(link.moment_index),
        moment: match link.moment_index {
            0 => options.moment,
            index => (&Moment::Index(index)).into(),
        },
        catalog_hash: link.catalog_hash,
        wanted: wanted.cloned().collect(),
        published_index: published.source_index,
        published_ms: published.source_ms,
        lag_ms_max: options.lag_ms_max,
        is_mirror: options.mirror,
        fence: is_fencing,
        fence_only,
        ..PageRequest::default()
    };
    Ok((status, Some(request)))
}

/// The request that probably follows these pages. During a long copy, the receiver sends it while it
/// still applies them.
pub fn following_request(request: PageRequest, pages: &[Bytes]) -> Option<PageRequest> {
    let pages = pages.iter().map(|page| decode_bounded("page", page.clone()).ok());
    request_after(request, &pages.collect::<Option<Vec<Page>>>()?)
}

/// The same for the source, which may answer that request before it arrives.
pub fn request_after(mut request: PageRequest, pages: &[Page]) -> Option<PageRequest> {
    for page in pages {
        if page.has_gap || page.catalog_hash != request.catalog_hash || !page.invalidated.is_empty()
        {
            return None;
        }
        for range in page.ranges.iter().flat_map(|sent| &sent.range) {
            advance(&mut request.wanted, range);
        }
        request.cursor = page.cursor.clone();
    }
    request.wanted.first().is_some_and(|range| range.kind() < Kind::Verify).then_some(request)
}

/// Whether many requests after this one can be foreseen. Answers to wrong ones cross in vain. A comparison
/// finds ranges to copy, and a long request may lack ranges that the next one has.
pub fn may_answer_ahead(request: &PageRequest) -> bool {
    request.encoded_len() < REQUEST_BYTES / 2
        && request.wanted.iter().all(|range| !matches!(range.kind(), Kind::Refine | Kind::Compare))
}

/// Whether the answer to an early request is valid for the real one. The caller has set the step of the
/// early request to that of its last page, so that any other change of the link makes them differ.
pub fn is_same_request(early: &PageRequest, real: &PageRequest) -> bool {
    let (page_bytes, total_bytes) = (early.page_bytes, early.total_bytes);
    page_bytes <= real.page_bytes
        && *early == PageRequest { page_bytes, total_bytes, ..real.clone() }
}

pub fn list_links(view: &dyn View, now: CommitTime) -> Result<Vec<(Scope, v1::Link)>, StateError> {
    let described =
        |scope, link| Some(describe(view, &scope, &link, now).map(|status| (scope, status)));
    select_links(view, None, described)?.into_iter().collect()
}

impl Published {
    /// An upper bound of the time since the source had this content, ms.
    fn age_at(&self, now: CommitTime) -> u64 {
        now.assumed_ms.saturating_sub(self.at_ms).saturating_add(self.age_ms)
    }

    /// An idle source is not late until its heartbeat is.
    fn is_recent(&self, now: CommitTime) -> bool {
        now.assumed_ms.saturating_sub(self.at_ms)
            <= self.age_ms.saturating_add(2 * LINK_HEARTBEAT_MS)
    }
}

pub(super) fn state(link: &Link, now: CommitTime) -> LinkState {
    let code =
        link.failure.as_ref().map(|failure| Code::parse(&failure.code).unwrap_or(Code::Internal));
    let published = link.published.filter(|_| link.is_current);
    match (link.phase(), code, published) {
        (Phase::Promoted | Phase::ForcePromoted { .. }, ..) => LinkState::Promoted,
        (Phase::Fenced(_), ..) => LinkState::Fenced,
        (Phase::Copy, None, _) => LinkState::Copied,
        (Phase::Copy, Some(_), _) => LinkState::Failed,
        (_, Some(Code::Diverged), _) => LinkState::Diverged,
        (_, Some(code), _) if is_disconnection(code) => LinkState::Disconnected,
        (_, Some(_), _) => LinkState::Degraded,
        _ if now.assumed_ms.saturating_sub(link.contact_ms) > SILENCE_MS_MAX => {
            LinkState::Disconnected
        }
        (_, _, None) => LinkState::Bootstrapping,
        (phase, _, Some(published)) if phase.is_mirror() && published.is_recent(now) => {
            LinkState::Following
        }
        _ => LinkState::CatchingUp,
    }
}

/// Whether a failure only says that the other cluster was not reached.
pub fn is_disconnection(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::NoMajority | Code::ShuttingDown)
}

fn describe(
    view: &dyn View,
    scope: &Scope,
    link: &Link,
    now: CommitTime,
) -> Result<v1::Link, StateError> {
    let (options, published) =
        (link.options.clone().unwrap_or_default(), link.published.unwrap_or_default());
    let is_idle = published.is_recent(now) && published.source_index == link.contact_index;
    let lag_ms = if is_idle { published.age_ms } else { published.age_at(now) };
    let verified_ago_ms = now.assumed_ms.saturating_sub(link.verified_ms);
    Ok(v1::Link {
        scope: scope.to_string(),
        remote: options.remote,
        source: options.source,
        state: state(link, now).into(),
        epoch: link.lineage.len().saturating_sub(1) as u64,
        source_index: published.source_index,
        source_unix_ms: published.source_unix_ms,
        lag_ms: (link.phase().is_mirror() && link.is_current).then_some(lag_ms),
        lag_entries: link.contact_index.saturating_sub(published.source_index),
        received: Some(link.received.unwrap_or_default()),
        source_records: link.source_records,
        source_bytes: link.source_bytes,
        failure: link.failure.clone(),
        fencing: link.phase().is_fencing(),
        verifying: link.wanted.iter().any(|range| range.kind() == Kind::Verify),
        verified_unix_ms: if link.verified_ms == 0 {
            0
        } else {
            now.unix_ms.saturating_sub(verified_ago_ms)
        },
        lost: link.lost.clone(),
        slot: own_slot(view, scope)?,
        rate: options.rate,
        was_forced: link.was_forced,
        is_mirror: link.phase().is_mirror(),
        age_ms: link.published.map_or(0, |published| published.age_at(now)),
        lag_ms_max: options.lag_ms_max,
        awaited: link.awaited.filter(|_| link.phase().is_receiving()),
    })
}

/// Fails unless a collection is as fresh as a moment requires. One that accepts writes is never late.
pub fn require_fresh(
    view: &dyn View,
    name: &CollectionName,
    moment: &Moment,
) -> Result<(), RequestError> {
    let links = [find_link(view, &(&name.namespace).into())?, find_link(view, &name.into())?];
    let link = links.into_iter().flatten().max_by_key(Link::is_read_only);
    let published = link.as_ref().and_then(|link| link.published.filter(|_| link.is_current));
    let is_writable = !link.as_ref().is_some_and(Link::is_read_only);
    let problem = match (moment, published) {
        (Moment::Within(_), _) if is_writable => return Ok(()),
        (_, None) if is_writable => {
            return Err(Failure::new(Code::LinkNotFound, format!("{name} is not a mirror")).into());
        }
        (_, None) => "has no content of the cluster that accepts the writes".to_owned(),
        (Moment::Within(_), _) if link.is_some_and(|link| link.source_has_ended) => {
            "follows a source that is fenced".to_owned()
        }
        (Moment::SourceIndex(index), Some(published)) if published.source_index < *index => {
            format!("has reached index {} of its source, not {index}", published.source_index)
        }
        (Moment::Within(ms), Some(published)) if published.age_at(read::time(view)?) >= *ms => {
            format!(
                "may be too far behind its source: over {}",
                ShownDuration(published.age_at(read::time(view)?))
            )
        }
        _ => return Ok(()),
    };
    Err(Failure::new(Code::MirrorBehind, format!("{name} {problem}")).into())
}
