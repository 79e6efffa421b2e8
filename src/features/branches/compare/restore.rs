//! Works out what a restore has to change, so that each name in a scope shows the records that it
//! showed at an earlier revision, or that a copy from a backup has.
//!
//! For each name, there is a *wanted* collection, and perhaps a *holder* that has the name now:
//!
//! | the wanted collection is | the restore |
//! |---|---|
//! | the holder | writes the difference |
//! | renamed or dropped | gives it the name back, writes the difference, and drops the holder |
//! | a copy, and the holder has all its tags | writes the difference to the holder |
//! | any other copy | moves the copy to the name, and drops the holder |
//!
//! A tag belongs to one collection, which is why a collection sometimes has to replace another. Where
//! it need not, the holder stays, and with it its watches, mirrors and clones. A range of keys is
//! written to the holder, and refused if it comes from another collection of the namespace.

use std::collections::{BTreeMap, BTreeSet};

use ratoon_model::kv::View;
use ratoon_model::proto::invalid;
use ratoon_model::types::{
    Code, CollectionId, Failure, Index, KeyBounds, Name, Revision, RunningTime, Scope,
};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read::members::{Known, Member, known_members, members};
use ratoon_store::read::read_view::{
    ReadView, index_of, read_view_at, readable_at, require_applied, resolve,
};
use ratoon_store::tables::{COLLECTIONS, TAGS};
use ratoon_store::{catalog, gaps, read};

use super::arrangement::Decision;
use super::branch::is_changed_since;
use super::reversal::{Contents, Reversal};

/// A valid request for a restore. `RestoreRequest` explains its fields.
#[derive(Clone, Debug)]
pub struct Restore {
    pub scope: Scope,
    pub revision: Revision,
    pub source: Option<Scope>,
    pub bounds: KeyBounds,
}

/// The wanted collections, by the names that they are to have.
type Wanted = BTreeMap<Name, Known>;

impl Restore {
    pub fn new(
        scope: Scope,
        revision: Revision,
        source: Option<Scope>,
        bounds: KeyBounds,
    ) -> Result<Restore, Failure> {
        let restore = Restore { scope, revision, source, bounds };
        let Restore { scope, revision, source, .. } = &restore;
        if scope.name.is_none() && restore.is_range() {
            return Err(invalid("a range of keys can only be restored in one collection"));
        }
        if let Some(source) = source {
            let is_alike = source.name.is_some() == scope.name.is_some();
            if !is_alike || source.namespace == scope.namespace || *revision != Revision::Now {
                return Err(invalid(
                    "the source of a restore is a scope of the same kind in another namespace, \
                     without a revision",
                ));
            }
        }
        Ok(restore)
    }

    /// What the restore does to each collection, and the index at which it reads the wanted ones.
    pub fn reversals(&self, view: &dyn View) -> Result<(Index, Vec<Reversal>), RequestError> {
        if self.scope.name.is_some() && self.source.is_none() {
            catalog::require_namespace(view, &self.scope.namespace)?;
        }
        let (index, wanted) = match &self.source {
            Some(source) => (read::applied(view)?, self.copies(view, source)?),
            None => self.earlier_members(view)?,
        };

        let holders = self.holders(view)?;
        let mut reversals = Vec::new();
        for (name, wanted) in &wanted {
            let holder = holders.iter().find(|holder| holder.name.name == *name);
            reversals.push(self.reversal(view, name, wanted, holder, index)?);
        }

        let staying = reversals.iter().filter_map(|reversal| reversal.decision.ours.as_ref());
        let staying: BTreeSet<CollectionId> = staying.map(|ours| ours.id).collect();
        for holder in holders.into_iter().filter(|holder| !staying.contains(&holder.id)) {
            let copy = self.source.as_ref().and(wanted.get(&holder.name.name));
            require_no_lost_tag(view, &holder, copy)?;
            let decision = decision(Some(holder), None, None);
            reversals.push(Reversal { decision, contents: None });
        }
        Ok((index, reversals))
    }

    fn is_range(&self) -> bool {
        self.bounds != KeyBounds::default()
    }

    fn holders(&self, view: &dyn View) -> Result<Vec<Member>, RequestError> {
        match members(view, &self.scope, Index::MAX) {
            Err(RequestError::Refused(Failure {
                code: Code::NamespaceNotFound | Code::CollectionNotFound,
                ..
            })) => Ok(Vec::new()),
            found => Ok(found?.into_iter().map(|(member, _)| member).collect()),
        }
    }

    fn copies(&self, view: &dyn View, source: &Scope) -> Result<Wanted, RequestError> {
        let copies = members(view, source, Index::MAX)?.into_iter().map(|(member, _)| {
            let name = self.scope.name.as_ref().unwrap_or(&member.name.name).clone();
            (name, Known { member, dropped_index: None })
        });
        Ok(copies.collect())
    }

    /// The index of the revision, and the collections that the scope had then.
    fn earlier_members(&self, view: &dyn View) -> Result<(Index, Wanted), RequestError> {
        let scope = &self.scope;
        let index = match (&self.revision, scope.collection()) {
            (Revision::Now, _) => self.last_drop(view)? - 1,
            (Revision::Tag(tag), Some(name)) => {
                let (index, tagged) = self.tagged(view, tag)?;
                return Ok((index, [(name.name, tagged)].into()));
            }
            (revision, _) => index_of(view, scope, revision)?,
        };
        require_applied(view, index)?;
        gaps::require_kept(view, index)?;

        let mut wanted = Wanted::new();
        for known in known_members(view, &(&scope.namespace).into())? {
            if let Some(name) = known.name_at(view, index)?
                && name == scope.with_name(scope.name.as_ref().unwrap_or(&name.name).clone())
            {
                wanted.insert(name.name, known);
            }
        }
        if wanted.is_empty() {
            let Some(name) = scope.collection() else {
                let message = format!("{scope} has no collection from index {index} any more");
                return Err(Failure::new(Code::CollectionNotFound, message).into());
            };
            // The holder may have had another name then, or be a clone whose source existed.
            let id = catalog::collection(view, &name)?.collection_id;
            let member = Member { name, id };
            if self.is_range() && has_left_namespace(view, &member, index)? {
                return Err(name_was_reused(&member));
            }
            wanted.insert(member.name.name.clone(), Known { member, dropped_index: None });
        }
        Ok((index, wanted))
    }

    /// The index at which the scope was last dropped. Fails if it exists.
    fn last_drop(&self, view: &dyn View) -> Result<Index, RequestError> {
        let scope = &self.scope;
        if catalog::scope_id(view, scope).is_ok() {
            let message = format!("{scope} exists, so its restore needs a revision");
            let hint = "add one like @-10m, or an index before one that `ratoon log` shows";
            return Err(Failure::new(Code::AlreadyExists, message).hint(hint).into());
        }
        let dropped = match known_members(view, scope) {
            Err(RequestError::Refused(_)) => Vec::new(),
            known => known?,
        };
        let last = dropped.iter().filter_map(|known| known.dropped_index).max();
        last.ok_or_else(|| catalog::not_restorable(scope).into())
    }

    /// The collection of this name that has a tag, and the index of the tag.
    fn tagged(&self, view: &dyn View, tag: &Name) -> Result<(Index, Known), RequestError> {
        let mut namesakes = known_members(view, &self.scope)?;
        // The holder comes first, and then the one that was dropped last.
        namesakes.sort_by_key(|known| known.dropped_index.map(std::cmp::Reverse));
        for known in namesakes {
            let key = (known.member.id, tag.clone());
            let Some(row) = TAGS.get(view, &key)? else { continue };
            if known.dropped_index.is_none() {
                // This fails if the tag is ambiguous.
                resolve(view, &known.member.name, &self.revision)?;
            }
            return Ok((row.at.index, known));
        }
        Err(Failure::new(Code::TagNotFound, format!("{} has no tag {tag}", self.scope)).into())
    }

    /// Applies the table in the module comment to one name.
    fn reversal(
        &self,
        view: &dyn View,
        name: &Name,
        Known { member: wanted, dropped_index }: &Known,
        holder: Option<&Member>,
        index: Index,
    ) -> Result<Reversal, RequestError> {
        let is_copy = self.source.is_some();
        let ours = match holder {
            None if self.is_range() => return Err(self.range_needs_holder(wanted, *dropped_index)),
            Some(holder) if self.is_range() && !is_copy && holder.id != wanted.id => {
                return Err(name_was_reused(holder));
            }
            Some(holder) if self.is_range() => Some(holder),
            Some(holder) if is_copy && tags(view, wanted)?.is_subset(&tags(view, holder)?) => {
                Some(holder)
            }
            _ if is_copy || dropped_index.is_some() => None,
            _ => Some(wanted),
        };
        if ours.is_none() && dropped_index.is_some() {
            catalog::require_restorable(view, wanted.id, &wanted.name)?;
        }

        // An unchanged collection needs no history, so it does not prevent the restore of its namespace.
        let is_other = ours.is_some_and(|ours| ours.id != wanted.id);
        let mut contents = None;
        if is_other || is_changed_since(view, wanted.id, index)? {
            contents = Some(Contents { theirs: content_at(view, wanted, index)?, base: None });
        }
        let decision = decision(ours.cloned(), Some(wanted.clone()), Some(name.clone()));
        Ok(Reversal { decision, contents })
    }

    fn range_needs_holder(&self, wanted: &Member, dropped_index: Option<Index>) -> RequestError {
        let name = &wanted.name;
        let hint = match dropped_index {
            _ if self.source.is_some() => "create it, or restore all of it".to_owned(),
            Some(index) => format!("first run `ratoon revert {name}@{index}`"),
            None => format!("first run `ratoon collection rename {name} {}`", self.scope),
        };
        let message = format!("there is no collection {}", self.scope);
        Failure::new(Code::CollectionNotFound, message).hint(hint).into()
    }
}

fn name_was_reused(Member { name, id }: &Member) -> RequestError {
    let message = format!("at that revision, {name} was the name of another collection");
    let free = format!("{}/{:.40}.{id}", name.namespace, name.name.as_str());
    let hint = format!("first run `ratoon collection rename {name} {free}`");
    Failure::new(Code::ConditionFailed, message).hint(hint).into()
}

/// Whether the collection that had the holder's name at an index is in another namespace now.
fn has_left_namespace(view: &dyn View, holder: &Member, index: Index) -> Result<bool, StateError> {
    for row in COLLECTIONS.scan().rows(view) {
        let (name, entry) = row?;
        let known = Known { member: Member { name, id: entry.collection_id }, dropped_index: None };
        if known.member.id != holder.id
            && known.name_at(view, index)?.as_ref() == Some(&holder.name)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

fn decision(ours: Option<Member>, theirs: Option<Member>, name: Option<Name>) -> Decision {
    Decision { ours, theirs, name, conflict: None, choice: None, must_stay_unchanged: false }
}

/// The tags of a collection, except the temporary ones of its readers.
fn tags(view: &dyn View, of: &Member) -> Result<BTreeSet<Name>, StateError> {
    let all: Vec<_> = TAGS.of(&of.id).rows(view).collect::<Result<_, _>>()?;
    Ok(all.into_iter().map(|(name, _)| name).filter(|name| !name.is_temporary_tag()).collect())
}

/// Fails if a collection that is to be dropped has a tag that its copy, if any, lacks.
fn require_no_lost_tag(
    view: &dyn View,
    dropped: &Member,
    copy: Option<&Known>,
) -> Result<(), RequestError> {
    let kept = copy.map(|copy| tags(view, &copy.member)).transpose()?.unwrap_or_default();
    let Some(tag) = tags(view, dropped)?.difference(&kept).next().cloned() else { return Ok(()) };
    let name = &dropped.name;
    let message = format!("the restore would drop {name}, and with it the tag {tag}");
    let hint = match copy {
        Some(_) => format!(
            "the backup has a tag that {name} lacks. To keep both, restore it under another name \
             with --into; otherwise first run `ratoon tag drop {name} {tag}`"
        ),
        None => {
            format!("move it to another namespace, or first run `ratoon collection drop {name}`")
        }
    };
    Err(Failure::new(Code::HasDependants, message).hint(hint).into())
}

/// What a read of a collection shows at an index, in a form that a merge can retain.
fn content_at(
    view: &dyn View,
    Member { name, id }: &Member,
    index: Index,
) -> Result<ReadView, RequestError> {
    let shown = read_view_at(view, name, *id, index)?;
    let created_later = || {
        Failure::new(Code::InvalidArgument, format!("{name} was created after that revision"))
            .hint("use its source instead: it had the same content")
    };
    let top = shown.layers.first().ok_or_else(created_later)?;
    let layer = catalog::layer(view, top.layer)?;
    if layer.collection_id == *id {
        return Ok(shown);
    }

    // Before its creation, a clone shows its source. A clone of an earlier revision postpones expiry
    // times, which a side of a merge cannot express.
    if top.shift != RunningTime::default() {
        for inherited in &shown.layers {
            if catalog::layer(view, inherited.layer)?.stored.has_expiry {
                return Err(created_later().into());
            }
        }
    }
    Ok(readable_at(view, top.layer, &layer, top.max_version)?.ok_or_else(created_later)?)
}
