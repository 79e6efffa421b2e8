//! Links copy or mirror a scope of another cluster. docs/links.md explains the protocol.
//!
//! The receiver's state has all progress. From it follows the next request (`status.rs`); any replica
//! of the source answers with pages (`source.rs`); and one log entry applies a page together with its
//! cursor (`receive.rs`). This file has the commands that start, promote, fence and drop a link.

mod ranges;
mod receive;
mod source;
mod status;
mod upload;

use prost::Message;

use crate::codec::stored::{CollectionEntry, FreezeReason};
use crate::kv::View;
use crate::limits::{
    LINK_BYTES_MAX, LINK_COLLECTIONS_MAX, LINKS_MAX, LINKS_OF_NAMESPACE_MAX, REMOTES_MAX,
};
use crate::proto::internal::v1::link::Role;
use crate::proto::internal::v1::wanted_range::Kind;
use crate::proto::internal::v1::{
    Epoch, Link, LinkProgress, Member, ReceivePage, SourceCollection,
};
use crate::proto::{failure_to_proto, v1};
use crate::types::{
    Code, CollectionName, Failure, Index, LinkAction, Name, Reply, Retry, Scope, SetSlot,
};

use super::apply::Execution;
use super::collections::limit_reached;
use super::cuts::require_thawed;
use super::error::{RequestError, StateError};
use super::key::Key;
use super::read::ScanBudget;
use super::read::feed::{cursor_after, feed, scope_hash};
use super::{catalog, rows};

pub use source::{is_idle, prepare, read_pages, restrict_to_push};
pub(super) use status::require_fresh;
pub use status::{
    active_links, following_request, is_disconnection, is_same_request, list_links, list_remotes,
    may_answer_ahead, next_request, remote, request_after,
};
pub use upload::UploadPages;

fn find_link(view: &dyn View, scope: &Scope) -> Result<Option<Link>, StateError> {
    rows::message(view, &Key::Link(scope.clone()))
}

fn require_link(view: &dyn View, scope: &Scope) -> Result<Link, RequestError> {
    find_link(view, scope)?.ok_or_else(|| {
        let message = format!("{scope} is not a mirror or a copy of another cluster");
        Failure::new(Code::LinkNotFound, message).into()
    })
}

/// What `take` returns for the links of a namespace, or for all. Only one link is in memory at a time.
fn select_links<T>(
    view: &dyn View,
    namespace: Option<&Name>,
    take: impl Fn(Scope, Link) -> Option<T>,
) -> Result<Vec<T>, StateError> {
    let links = rows::links(namespace).rows(view);
    let taken =
        links.map(|row| row.and_then(|(scope, row)| Ok(take(scope, rows::decode_message(row)?))));
    taken.filter_map(Result::transpose).collect()
}

/// The existing collections of a scope.
fn collections_of(
    view: &dyn View,
    scope: &Scope,
) -> Result<Vec<(CollectionName, CollectionEntry)>, RequestError> {
    if let Some(name) = scope.collection() {
        let entry = rows::find(view, &Key::Collection(name.clone()))?;
        return Ok(entry.map(|entry| (name, entry)).into_iter().collect());
    }
    let all = rows::collections(Some(&scope.namespace)).rows(view).take(LINK_COLLECTIONS_MAX + 1);
    let all: Vec<_> = all.collect::<Result<_, _>>()?;
    if all.len() > LINK_COLLECTIONS_MAX {
        let message = format!("{scope} has more than {LINK_COLLECTIONS_MAX} collections");
        return Err(Failure::new(Code::LimitReached, message).into());
    }
    Ok(all)
}

/// The slot that the scope of a cluster has at its source.
fn slot_name(cluster: &[u8], scope: &Scope) -> Name {
    let name = format!("link-{:016x}", scope_hash(cluster, scope));
    Name::parse("slot", &name).expect("digits are valid in a name")
}

fn refused(message: String, hint: impl Into<String>) -> RequestError {
    Failure::new(Code::LinkRefused, message).hint(hint).into()
}

impl Link {
    fn is_receiving(&self) -> bool {
        matches!(self.role(), Role::Fetching | Role::Mirror)
    }

    fn is_read_only(&self) -> bool {
        self.is_receiving() || self.role() == Role::Fenced
    }

    /// Whether it needs answers of its source.
    fn is_active(&self) -> bool {
        (self.is_receiving() && !self.has_diverged()) || self.fencing
    }

    /// Such a link waits for a person, because the source may later look as if nothing had happened.
    fn has_diverged(&self) -> bool {
        !self.is_fenced
            && self.failure.as_ref().is_some_and(|it| it.code == Code::Diverged.as_str())
    }

    fn is_fenced_by_hand(&self) -> bool {
        self.is_fenced && self.fenced_for.is_empty()
    }

    fn remote(&self) -> &str {
        self.options.as_ref().map_or("", |options| &options.remote)
    }

    fn freeze_reason(&self) -> FreezeReason {
        match self.role() {
            Role::Mirror if !self.is_fenced => FreezeReason::Mirror,
            Role::Mirror | Role::Fenced => FreezeReason::Fence,
            Role::Fetching | Role::Copy | Role::Promoted => FreezeReason::Fetch,
        }
    }

    /// Forgets the position in the source, so that everything is compared with it.
    fn forget_position(&mut self) {
        (self.cursor, self.tail, self.from_index, self.moment_index) = (None, None, 0, 0);
        (self.catalog_hash, self.wanted) = (0, Vec::new());
        for member in &mut self.members {
            member.source.get_or_insert_default().collection_id = 0;
        }
    }

    /// The slot that the source's scope has here when the two change places.
    fn slot_of_source(&self, scope: &Scope) -> Option<CollectionName> {
        let source = self.options.as_ref()?.source.parse().ok()?;
        Some(scope.with_name(slot_name(&self.lineage.last()?.cluster, &source)))
    }
}

impl Execution<'_> {
    pub fn set_remote(
        &mut self,
        name: &Name,
        new: &v1::Remote,
        replace: bool,
    ) -> Result<Reply, RequestError> {
        let (view, key) = (&self.transaction, Key::Remote(name.clone()));
        if new.endpoints.is_empty() {
            remote(view, name.as_str())?;
            let needs = |scope, link: Link| {
                (link.is_active() && link.remote() == name.as_str()).then_some(scope)
            };
            if let Some(scope) = select_links(view, None, needs)?.first() {
                return Err(refused(format!("{scope} needs the remote {name}"), ""));
            }
            self.transaction.delete(&key);
            return Ok(Reply::Done);
        }
        match rows::message::<v1::Remote>(view, &key)? {
            Some(known) if !replace && known != *new => {
                let failure =
                    Failure::new(Code::AlreadyExists, format!("there is a remote {name}"));
                return Err(failure.hint("--replace changes its endpoints or its key").into());
            }
            None if rows::remotes().rows(view).count() >= REMOTES_MAX => {
                return Err(limit_reached("remotes", REMOTES_MAX as u64).into());
            }
            _ => self.transaction.put_message(&key, new),
        }
        Ok(Reply::Started)
    }

    pub fn resume_remote(&mut self, name: &Name) -> Result<Reply, RequestError> {
        let resumed =
            v1::Remote { is_suspended: false, ..remote(&self.transaction, name.as_str())? };
        self.transaction.put_message(&Key::Remote(name.clone()), &resumed);
        Ok(Reply::Started)
    }

    pub fn receive_page(
        &mut self,
        scope: &Scope,
        message: &ReceivePage,
    ) -> Result<Reply, RequestError> {
        let ReceivePage { step, page, age_ms, wire_bytes, .. } = message;
        let mut link = self.link_at(scope, *step)?;
        let received = link.received.get_or_insert_default();
        received.wire_bytes = received.wire_bytes.saturating_add(*wire_bytes);
        link.awaited = None;
        self.receive(scope, &mut link, page, *age_ms)?;
        self.put_link(scope, link)?;
        Ok(Reply::Done)
    }

    /// A part of what the next page needs has arrived. The step stays the same.
    pub fn note_link_progress(
        &mut self,
        scope: &Scope,
        progress: &LinkProgress,
    ) -> Result<Reply, RequestError> {
        let LinkProgress { step, awaited, new_bytes, .. } = progress;
        let awaited = awaited.unwrap_or_default();
        let mut link = self.link_at(scope, *step)?;
        link.contact_ms = self.time().assumed_ms;
        // Bytes that cross prove a connection, but not that this cluster will accept them.
        link.failure.take_if(|failure| Code::parse(&failure.code).is_some_and(is_disconnection));
        link.awaited = Some(awaited);
        // Pages count when they are applied.
        if awaited.is_files {
            let received = link.received.get_or_insert_default();
            received.wire_bytes = received.wire_bytes.saturating_add(*new_bytes);
        }
        self.transaction.put_message(&Key::Link(scope.clone()), &link);
        Ok(Reply::Done)
    }

    /// Records why no page could be received.
    pub fn note_link_failure(
        &mut self,
        scope: &Scope,
        step: Index,
        failure: &Failure,
    ) -> Result<Reply, RequestError> {
        self.fail_link(scope, self.link_at(scope, step)?, failure)?;
        Ok(Reply::Done)
    }

    /// Fails unless the link waits for an answer to the request of this step.
    fn link_at(&self, scope: &Scope, step: Index) -> Result<Link, RequestError> {
        let link = require_link(&self.transaction, scope)?;
        // Only the leader may speak for a remote.
        if link.step != step
            || !link.is_active()
            || (self.client.is_some() && !link.remote().is_empty())
        {
            let message = format!("the link of {scope} does not expect this page");
            return Err(Failure::new(Code::ConditionFailed, message).hint("start again").into());
        }
        Ok(link)
    }

    fn put_link(&mut self, scope: &Scope, link: Link) -> Result<(), RequestError> {
        let count =
            |namespace| rows::links(namespace).range.map(&self.transaction, |_, _| Ok(())).count();
        // The links of other namespaces must not prevent a promotion.
        if link.step == 0
            && (count(Some(&scope.namespace)) >= LINKS_OF_NAMESPACE_MAX
                || (!link.is_fenced && count(None) >= LINKS_MAX))
        {
            let message = format!(
                "a cluster has at most {LINKS_MAX} links, a namespace {LINKS_OF_NAMESPACE_MAX}"
            );
            let hint = "`ratoon mirror drop` removes the link of a copy, but keeps its content";
            return Err(Failure::new(Code::LimitReached, message).hint(hint).into());
        }
        if link.encoded_len() > LINK_BYTES_MAX {
            let message =
                format!("the state of the link of {scope} exceeds {LINK_BYTES_MAX} bytes");
            return Err(Failure::new(Code::BatchTooLarge, message).into());
        }
        let link = Link { step: self.index(), ..link };
        self.transaction.put_message(&Key::Link(scope.clone()), &link);
        Ok(())
    }

    pub fn start_link(
        &mut self,
        scope: &Scope,
        options: &v1::StartLinkRequest,
    ) -> Result<(), RequestError> {
        if !options.remote.is_empty() {
            remote(&self.transaction, &options.remote)?;
        }
        let mut link = find_link(&self.transaction, scope)?.unwrap_or_default();
        let old = link.options.replace(options.clone()).unwrap_or_default();
        let is_same = old.source == options.source && old.moment == options.moment;
        let has_diverged = link.has_diverged() && is_same && old.remote == options.remote;
        (link.failure, link.contact_ms) = (None, self.time().assumed_ms);
        match link.role() {
            Role::Fetching if is_same && !options.mirror => return self.put_link(scope, link),
            Role::Mirror | Role::Fenced if options.mirror => {}
            Role::Copy | Role::Promoted => {}
            Role::Fetching | Role::Mirror | Role::Fenced => {
                return Err(reserved(scope, &link).into());
            }
        }
        if self.is_replaced(scope, &link, options.overwrite, has_diverged)? {
            link.forget_position();
            (link.lineage, link.offset, link.published, link.is_current) = Default::default();
            (link.is_fenced, link.changed_index) = (false, 0);
        }
        if old.moment.is_some() || options.moment.is_some() {
            link.offset = None;
        }
        if !is_same || options.moment.is_some() {
            link.forget_position();
        }
        let was_read_only = link.is_read_only();
        link.set_role(if options.mirror { Role::Mirror } else { Role::Fetching });
        (link.fencing, link.received, link.awaited) = (false, None, None);
        if !was_read_only {
            self.freeze(scope, &mut link)?;
        }
        self.update_reasons(&link)?;
        self.put_link(scope, link)
    }

    fn update_reasons(&mut self, link: &Link) -> Result<(), StateError> {
        for member in &link.members {
            let mut layer = self.layer(member.layer)?;
            layer.frozen.iter_mut().for_each(|frozen| frozen.reason = link.freeze_reason());
            self.put_layer(member.layer, &layer)?;
        }
        Ok(())
    }

    /// Whether a link begins anew. Fails if that would replace records without permission.
    fn is_replaced(
        &self,
        scope: &Scope,
        link: &Link,
        overwrite: u64,
        has_diverged: bool,
    ) -> Result<bool, RequestError> {
        if collections_of(&self.transaction, scope)?.is_empty() {
            return Ok(overwrite > 0 || !link.is_read_only());
        }
        let id = catalog::scope_id(&self.transaction, scope)?;
        let (code, problem) = match &link.published {
            _ if overwrite == id => return Ok(true),
            _ if overwrite > 0 => {
                (Code::AlreadyExists, format!("does not have the id {overwrite}"))
            }
            _ if has_diverged => (Code::Diverged, "has diverged from its source".to_owned()),
            _ if link.is_read_only() => return Ok(false),
            Some(published) if link.role() == Role::Copy => {
                if !self.has_changed(scope, published.index)? {
                    return Ok(false);
                }
                (Code::Diverged, "was changed here after it was copied".to_owned())
            }
            _ => (Code::AlreadyExists, "exists already, and accepts writes".to_owned()),
        };
        let mut hint = format!("choose another name, or replace its content with --overwrite {id}");
        if code == Code::AlreadyExists && link.options.as_ref().is_some_and(|it| it.mirror) {
            hint += &format!("; for a failback, first run `ratoon mirror fence {scope}`");
        }
        Err(Failure::new(code, format!("{scope} {problem}")).hint(hint).into())
    }

    /// Whether records or collections of a scope may have changed after an index.
    pub fn has_changed(&self, scope: &Scope, index: Index) -> Result<bool, RequestError> {
        let cursor = cursor_after(&self.transaction, scope, index)?;
        let size = ScanBudget { rows: LINK_COLLECTIONS_MAX, bytes: 0 };
        match feed(&self.transaction, scope, &cursor, true, size) {
            Ok(page) => {
                self.work_bytes.update(|bytes| bytes + page.cost_bytes as usize);
                Ok(!page.caught_up
                    || page.events.iter().any(|it| it.kind != v1::event::Kind::Configure))
            }
            Err(RequestError::Refused(_)) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Makes the collections of a scope the members of its link.
    fn freeze(&mut self, scope: &Scope, link: &mut Link) -> Result<(), RequestError> {
        match scope.collection() {
            Some(name) => {
                catalog::require_namespace(&self.transaction, &name.namespace)?;
                self.require_unreserved(&name)?;
            }
            None => {
                self.require_no_reservation(&scope.namespace)?;
                if catalog::scope_id(&self.transaction, scope).is_err() {
                    self.create_namespace(&scope.namespace)?;
                }
            }
        }
        let known = std::mem::take(&mut link.members);
        for (name, entry) in collections_of(&self.transaction, scope)? {
            let mut layer = self.layer(entry.layer)?;
            require_thawed(&name, &layer)?;
            self.cut(entry.layer, &mut layer, link.freeze_reason(), self.time());
            self.put_layer(entry.layer, &layer)?;
            let known = known.iter().find(|member| member.layer == entry.layer);
            let source = known.and_then(|member| member.source.clone()).unwrap_or_default();
            let source = Some(SourceCollection { name: name.name.to_string(), ..source });
            link.members.push(Member { layer: entry.layer, source, is_hidden: false });
        }
        Ok(())
    }

    /// Makes the members of a link writable, with their published content.
    fn release_members(&mut self, link: &mut Link) -> Result<(), StateError> {
        for member in std::mem::take(&mut link.members) {
            self.release_member(&member)?;
        }
        link.forget_position();
        Ok(())
    }

    fn release_member(&mut self, member: &Member) -> Result<(), StateError> {
        let mut layer = self.layer(member.layer)?;
        if member.is_hidden {
            (layer.frozen, layer.closed_at, layer.settings.history_ms) =
                (None, Some(self.index()), 0);
        } else {
            self.discard_staged(member.layer, &mut layer);
        }
        self.put_layer(member.layer, &layer)
    }

    pub fn change_link(&mut self, scope: &Scope, action: LinkAction) -> Result<(), RequestError> {
        let mut link = require_link(&self.transaction, scope)?;
        let state = status::state(&link, self.time());
        match (action, link.role()) {
            (LinkAction::Drop, _) => {
                if link.is_read_only() {
                    self.release_members(&mut link)?;
                }
                self.transaction.delete(&Key::Link(scope.clone()));
                return Ok(());
            }
            (LinkAction::CancelPromotion, Role::Mirror | Role::Promoted) => {
                (link.fencing, link.failure) = (false, None)
            }
            (LinkAction::Promote | LinkAction::ForcePromote, Role::Promoted) => {}
            (LinkAction::Promote | LinkAction::ForcePromote, Role::Mirror) if !link.is_current => {
                let message =
                    format!("{scope} has not published any content of its present source");
                let hint = "wait until it follows; `ratoon mirror drop --force` gives up the source, \
                            and all writes that the source has accepted since it took over";
                return Err(refused(message, hint));
            }
            (LinkAction::Promote, Role::Mirror)
                if state == v1::LinkState::Following || link.fencing || link.source_has_ended =>
            {
                link.fencing = true;
            }
            (LinkAction::Promote, Role::Mirror) => {
                let message = format!("the state of {scope} is {}, not following", state.name());
                return Err(refused(message, "wait, or accept a loss of writes with --force"));
            }
            (LinkAction::ForcePromote, Role::Mirror) => {
                self.open_epoch(scope, &mut link)?;
                (link.fencing, link.was_forced) = (true, true);
            }
            (LinkAction::Verify, Role::Mirror) if link.is_current && link.catalog_hash != 0 => {
                link.want_all(Kind::Verify)
            }
            _ => return Err(refused(format!("the state of {scope} is {}", state.name()), "")),
        }
        self.put_link(scope, link)
    }

    /// Makes a mirror writable.
    fn open_epoch(&mut self, scope: &Scope, link: &mut Link) -> Result<(), RequestError> {
        self.release_members(link)?;
        if let Some(slot) = link.slot_of_source(scope) {
            // For the failback. The slot belongs to no client until the former source asks for it.
            self.remove_slot(slot.clone());
            let client = self.client.take();
            let set = self.set_slot(&SetSlot::new(scope.clone(), slot.name, 0));
            self.client = client;
            // Without a slot, a late failback compares everything.
            if let Err(RequestError::State(error)) = set {
                return Err(error.into());
            }
        }
        link.lineage.push(Epoch {
            opened_index: self.index(),
            previous_index: link.published.unwrap_or_default().source_index,
            ..source::first_epoch(&self.transaction, scope)?
        });
        link.set_role(Role::Promoted);
        (link.fencing, link.was_forced, link.lost, link.failure) = Default::default();
        Ok(())
    }

    /// Ends the epoch of a source, for a certain mirror or for the first one that asks.
    pub fn fence(
        &mut self,
        scope: &Scope,
        by: Option<(&Epoch, &Name)>,
    ) -> Result<(), RequestError> {
        let mut link = source::link_of_source(&self.transaction, scope)?;
        if by.is_some_and(|(epoch, _)| link.lineage.last() != Some(epoch)) {
            let message = format!("{scope} is in another epoch than the mirror that fences it");
            return Err(Failure::new(Code::Diverged, message).into());
        }
        if !link.is_fenced {
            let Link { lineage, offset, step, .. } = link;
            link = Link { lineage, offset, step, is_fenced: true, ..Link::default() };
            link.set_role(Role::Fenced);
            self.freeze(scope, &mut link)?;
        }
        if let Some((_, slot)) = by {
            if !["", slot.as_str()].contains(&link.fenced_for.as_str()) {
                let message = format!("another mirror of {scope} was promoted first");
                return Err(refused(message, "follow that one with `ratoon mirror create`"));
            }
            link.fenced_for = slot.to_string();
        }
        self.put_link(scope, link)
    }

    fn fail_link(
        &mut self,
        scope: &Scope,
        mut link: Link,
        failure: &Failure,
    ) -> Result<(), RequestError> {
        link.failure = Some(failure_to_proto(failure));
        match (failure.retry, link.role()) {
            (Retry::Never, Role::Fetching) => {
                self.release_members(&mut link)?;
                link.set_role(Role::Copy);
            }
            (Retry::Never, Role::Mirror) => link.fencing = false,
            _ => {}
        }
        self.put_link(scope, link)
    }

    /// Fails if only a link may create a collection with this name.
    pub fn require_unreserved(&self, name: &CollectionName) -> Result<(), RequestError> {
        for scope in [Scope::from(&name.namespace), name.into()] {
            if let Some(link) = find_link(&self.transaction, &scope)?.filter(Link::is_read_only) {
                return Err(reserved(&scope, &link).into());
            }
        }
        Ok(())
    }

    fn require_no_reservation(&self, namespace: &Name) -> Result<(), RequestError> {
        let refusal = |scope, link: Link| link.is_read_only().then(|| reserved(&scope, &link));
        select_links(&self.transaction, Some(namespace), refusal)?
            .pop()
            .map_or(Ok(()), |it| Err(it.into()))
    }

    /// Removes the links of a namespace that is dropped.
    pub fn unlink_namespace(&mut self, namespace: &Name) -> Result<(), RequestError> {
        self.require_no_reservation(namespace)?;
        for (scope, _) in rows::links(Some(namespace)).all(&self.transaction)? {
            self.transaction.delete(&Key::Link(scope));
        }
        Ok(())
    }

    /// The link of a writable collection follows its name, and ends when it is dropped.
    pub fn move_link(
        &mut self,
        from: &CollectionName,
        to: Option<&CollectionName>,
    ) -> Result<(), StateError> {
        let Some(link) = find_link(&self.transaction, &from.into())? else { return Ok(()) };
        self.transaction.delete(&Key::Link(from.into()));
        if let Some(to) = to {
            self.transaction.put_message(&Key::Link(to.into()), &link);
        }
        Ok(())
    }
}

fn reserved(scope: &Scope, link: &Link) -> Failure {
    let what = match link.role() {
        Role::Mirror => "a mirror",
        Role::Fenced => "fenced in favour of a mirror",
        _ => "the target of an unfinished fetch or push",
    };
    Failure::new(Code::ReadOnly, format!("{scope} is {what}"))
        .hint("`ratoon mirror list` shows it, and `ratoon mirror drop` ends it")
}
