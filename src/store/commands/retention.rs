//! Commands on tags, which keep a revision of a collection readable.

use std::time::Duration;

use ratoon_model::limits::TTL_MS_MAX;
use ratoon_model::proto::{invalid, note_from, revision_from, scope_from, v1};
use ratoon_model::types::{Failure, Name, Note, Permission, Scope};

use crate::history::retention;
use crate::transaction::audit::Audit;
use crate::transaction::plan::{Planned, Rules};

pub const TEMPORARY_TAG_TTL_MAX: Duration = Duration::from_hours(24);

pub fn create_tag(request: v1::CreateTagRequest) -> Planned<v1::CreateTagResponse> {
    let scope = scope_from(request.collection, &request.namespace)?;
    let tag = Name::parse("tag", &request.tag)?;
    let revision = revision_from(request.revision)?;
    let note = note_from(request.note)?;
    let ttl = ttl_from(request.ttl_ms, &scope)?;
    if tag.is_temporary_tag() {
        validate_temporary(ttl, &note)?;
    }

    Ok(rules("create tag", &scope, &tag)
        .stores_data_if(!note.message.is_empty())
        .metered()
        .despite_protection()
        .call(move |tx| {
            let tag = retention::create_tag(tx, &scope, &tag, &revision, note, ttl)?;
            Ok(v1::CreateTagResponse { tag: Some(tag), index: tx.index() })
        }))
}

pub fn drop_tag(request: v1::DropTagRequest) -> Planned<v1::DropTagResponse> {
    let scope = scope_from(request.collection, &request.namespace)?;
    let tag = Name::parse("tag", &request.tag)?;
    Ok(rules("drop tag", &scope, &tag).call(move |tx| {
        retention::drop_tag(tx, &scope, &tag)?;
        Ok(v1::DropTagResponse { index: tx.index() })
    }))
}

/// A temporary tag is part of a read, so it needs only `read`, and is not audited. The effect checks
/// that it belongs to the client.
fn rules(action: &'static str, scope: &Scope, tag: &Name) -> Rules {
    if tag.is_temporary_tag() {
        return Rules::needs(Permission::Read, &scope.namespace);
    }
    Rules::needs(Permission::Own, &scope.namespace)
        .audit(Audit::data(action, format!("{scope}@{tag}")).within(&scope.namespace))
}

fn ttl_from(ttl_ms: u64, scope: &Scope) -> Result<Option<Duration>, Failure> {
    match ttl_ms {
        0 => Ok(None),
        // Tags expire a few at a time, so a clone of the namespace could miss collections.
        _ if scope.name.is_none() => Err(invalid("only the tag of one collection can have a TTL")),
        1..=TTL_MS_MAX => Ok(Some(Duration::from_millis(ttl_ms))),
        _ => Err(invalid(format!("ttl_ms is {ttl_ms}, but may be at most {TTL_MS_MAX}"))),
    }
}

fn validate_temporary(ttl: Option<Duration>, note: &Note) -> Result<(), Failure> {
    if ttl.is_some_and(|ttl| ttl <= TEMPORARY_TAG_TTL_MAX) && note.message.is_empty() {
        return Ok(());
    }
    Err(invalid("a tag that begins with tmp- needs a TTL of at most a day, and has no message")
        .hint("for a tag that stays, choose another name"))
}
