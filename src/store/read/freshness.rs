//! Reads that limit how far a copy may be behind the cluster that it follows.

use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_model::kv::View;
use ratoon_model::types::{
    Code, CollectionName, CommitTime, Failure, Revision, Scope, ShownDuration,
};

use super::contacts::Contacts;
use crate::error::{RequestError, StateError};
use crate::stored::Upstream;
use crate::tables::{APPLIED, UPSTREAMS};

/// Fails unless a collection is as fresh as a read requires. `Revision::Within` limits the age of the
/// content, and `Revision::SourceIndex` names an index of the source that it must have reached.
pub fn require_fresh(
    view: &dyn View,
    name: &CollectionName,
    revision: &Revision,
) -> Result<(), RequestError> {
    let upstream = governing_upstream(view, name)?.map(|(_, upstream)| upstream);
    require_fresh_upstream(view, name, upstream, revision, None)
}

/// Whether the heartbeats of an idle mirror show that it is as fresh as a read requires.
pub fn is_fresh_by_contact(
    view: &dyn View,
    name: &CollectionName,
    revision: &Revision,
    now: CommitTime,
    contacts: &Contacts,
) -> bool {
    let Ok(Some((scope, upstream))) = governing_upstream(view, name) else { return false };
    let Some(content) = upstream.content else { return false };
    let Some(contact) = contacts.of_mirror(&scope, content.index) else { return false };
    let upstream = Upstream { content: Some(content.confirmed_by(&contact, now)), ..upstream };
    require_fresh_upstream(view, name, Some(upstream), revision, Some(now)).is_ok()
}

/// The age is that at `now`, or else at the last entry.
fn require_fresh_upstream(
    view: &dyn View,
    name: &CollectionName,
    upstream: Option<Upstream>,
    revision: &Revision,
    now: Option<CommitTime>,
) -> Result<(), RequestError> {
    let is_writable = !upstream.is_some_and(|upstream| upstream.is_read_only);
    if is_writable && matches!(revision, Revision::Within(_)) {
        // A collection that accepts writes always has the newest content.
        return Ok(());
    }

    let Some(Upstream { content: Some(content), source_has_ended, .. }) = upstream else {
        if is_writable {
            let message = format!("{name} is not a mirror");
            return Err(Failure::new(Code::ReplicationNotFound, message).into());
        }
        return behind(format!("{name} has no content of the cluster that accepts the writes"));
    };

    let applied = APPLIED.read(view)?;
    let age =
        now.unwrap_or(applied.time).assumed - content.at + Duration::from_millis(content.age_ms);
    let reached = content.source_index;
    match *revision {
        Revision::SourceIndex(index) if reached < index => {
            behind(format!("{name} has reached index {reached} of its source, not {index}"))
        }
        // Another cluster may accept the writes now, so the age of the content is unknown.
        Revision::Within(_) if source_has_ended => {
            behind(format!("{name} follows a source that is fenced"))
        }
        // The cluster may have been switched off since, and a machine without a battery for its clock
        // cannot tell for how long.
        Revision::Within(_) if applied.term.0 != content.term => behind(format!(
            "the source of {name} has not answered since the last restart or election"
        )),
        Revision::Within(age_ms_max) if milliseconds(age) >= age_ms_max => {
            behind(format!("{name} may be too far behind its source: over {}", ShownDuration(age)))
        }
        _ => Ok(()),
    }
}

/// A collection and its namespace can both have an upstream. A read-only one has priority, because it
/// supplies the content. If both are of the same kind, the collection's own has priority.
fn governing_upstream(
    view: &dyn View,
    name: &CollectionName,
) -> Result<Option<(Scope, Upstream)>, StateError> {
    let of = |scope: Scope| Ok::<_, StateError>(UPSTREAMS.get(view, &scope)?.map(|it| (scope, it)));
    let of_namespace = of((&name.namespace).into())?;
    let of_collection = of(name.into())?;
    let is_read_only = |found: &Option<(Scope, Upstream)>| {
        found.as_ref().is_some_and(|(_, upstream)| upstream.is_read_only)
    };
    if is_read_only(&of_namespace) && !is_read_only(&of_collection) {
        return Ok(of_namespace);
    }
    Ok(of_collection.or(of_namespace))
}

fn behind(message: String) -> Result<(), RequestError> {
    Err(Failure::new(Code::MirrorBehind, message).into())
}
