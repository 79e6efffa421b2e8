//! What a takeover cannot know: the *lost time* covers everything that the old cluster did after
//! the state from which the new one continues.
//!
//! Lost writes are only half of the problem. The old state also *revives* what was removed in the
//! lost time, like a revoked token, and it *destroys* what was saved in it, like a clone whose life
//! was extended. `Survey::visit` decides for each kind of row whether that is harmless, is
//! prevented by `epochs::begin`, or is shown to the operator. A new kind of row does not compile
//! without such a decision.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use ratoon_model::kv::{Family, View};
use ratoon_model::types::{
    CollectionId, CollectionName, CommitTime, Index, LayerId, Name, ShownDuration, ShownTime,
};

use crate::features::backups::messages::BackupRow;
use crate::features::branches::merge::messages::Merge;
use crate::features::files::state;
use crate::features::mirrors::messages::Replication;
use crate::features::mirrors::messages::replication::Role;
use crate::store::deadlines::deadline_of;
use crate::store::error::StateError;
use crate::store::key::{Expiring, Key};
use crate::store::rows::{self, KeyRange};
use crate::store::stored::{CollectionEntry, Record, Slot};
use crate::store::{catalog, read};

/// A kind of object that the operator of a takeover must check.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Risk {
    OtherTakeOvers,
    OldNodes,
    Clients,
    AccessTokens,
    S3Keys,
    Guests,
    Locks,
    Remotes,
    Mirrors,
    MirroredSources,
    Merges,
    Quotas,
    ExpiringRecords,
    ExpiringClones,
    DroppedCollections,
    History,
    Backups,
    FileStores,
    Unreadable,
}

/// The objects of each kind, with human-readable descriptions.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct LostTime(pub BTreeMap<Risk, Vec<String>>);

impl Risk {
    /// Its stable name, and what happens to such objects. "Then" is the lost time.
    #[rustfmt::skip]
    pub fn name_and_effect(self) -> (&'static str, &'static str) {
        match self {
            Risk::OtherTakeOvers => ("other_take_overs", "are replaced, and their writes are lost"),
            Risk::OldNodes => ("old_nodes", "may still accept writes: make sure that they are off"),
            Risk::Clients => ("clients", "work with their old keys and grants, even if disabled or changed then"),
            Risk::AccessTokens => ("access_tokens", "work until they expire, even if revoked then"),
            Risk::S3Keys => ("s3_keys", "work, even if replaced or revoked then"),
            Risk::Guests => ("guests", "have access, even if it ended then"),
            Risk::Locks => ("locks", "are ended: their holders must acquire them again"),
            Risk::Remotes => ("remotes", "are called, even if removed or replaced then"),
            Risk::Mirrors => ("mirrors", "have this role, even if promoted, fenced or dropped then; a copy follows its source's deletions"),
            Risk::MirroredSources => ("mirrored_sources", "lose a fence from then: if their mirror was promoted, run `ratoon mirror fence`"),
            Risk::Merges => ("merges", "continue, even if cancelled then"),
            Risk::Quotas => ("quotas", "have their old limits"),
            Risk::ExpiringRecords => ("expiring_records", "expire, even if extended then"),
            Risk::ExpiringClones => ("expiring_clones", "are purged, even if extended or kept then, but not within a day from now"),
            Risk::DroppedCollections => ("dropped_collections", "are deleted when their history ends, even if restored then"),
            Risk::History => ("history", "ends after this time, even if extended, tagged or cloned then"),
            Risk::Backups => ("backups", "are written and pruned like this, even if stopped or kept longer then"),
            Risk::FileStores => ("file_stores", "are used again; the packs written then are deleted after a week"),
            Risk::Unreadable => ("unreadable", "rows are missing from these lists"),
        }
    }
}

impl LostTime {
    /// Reads every collection that has had records with an expiry.
    pub fn of(view: &dyn View) -> Result<LostTime, StateError> {
        let mut survey = Survey {
            view,
            now: read::time(view)?,
            found: LostTime::default(),
            expiries: BTreeMap::new(),
        };
        for tag in 0..u8::MAX {
            for row in KeyRange::of_prefix(Family::Meta, vec![tag]).rows(view) {
                match row.and_then(|(key, _)| survey.visit(&Key::decode(Family::Meta, &key)?)) {
                    Ok(ControlFlow::Continue(())) => {}
                    Ok(ControlFlow::Break(())) => break,
                    // A corrupt survivor may be all that is left.
                    Err(error) => survey.found.add(Risk::Unreadable, error),
                }
            }
        }
        Ok(survey.found)
    }

    pub fn add(&mut self, risk: Risk, object: impl ToString) {
        self.0.entry(risk).or_default().push(object.to_string());
    }
}

struct Survey<'a> {
    view: &'a dyn View,
    now: CommitTime,
    found: LostTime,
    /// A cache of `expiries_in`. Many clones may share a layer, which is then read only once.
    expiries: BTreeMap<LayerId, Expiries>,
}

#[derive(Clone, Copy)]
struct Expiries {
    records: u64,
    first_unix_ms: u64,
}

impl Expiries {
    const NONE: Expiries = Expiries { records: 0, first_unix_ms: u64::MAX };

    fn add(&mut self, other: Expiries) {
        self.records += other.records;
        self.first_unix_ms = self.first_unix_ms.min(other.first_unix_ms);
    }
}

impl Survey<'_> {
    /// Adds the risks of one row to the survey. Returns `Break` if no row of this kind is ever
    /// shown, so that the caller skips the others: there may be millions.
    #[rustfmt::skip]
    fn visit(&mut self, key: &Key) -> Result<ControlFlow<()>, StateError> {
        const SKIP: Result<ControlFlow<()>, StateError> = Ok(ControlFlow::Break(()));
        match key {
            Key::Client(name) => self.client(name)?,
            Key::AccessToken(client, id) => self.found.add(Risk::AccessTokens, format!("{id} of {client}")),
            Key::S3Secret(client) => self.found.add(Risk::S3Keys, client),
            Key::Invitation { guest, namespace } => self.found.add(Risk::Guests, format!("{guest} in {namespace}")),
            Key::Lock(name) => self.found.add(Risk::Locks, name),
            Key::Remote(name) => self.found.add(Risk::Remotes, name),
            Key::Replication(scope) => self.found.add(Risk::Mirrors, format!("{scope} ({})", role(self.view, key)?)),
            Key::Push(target) => self.found.add(Risk::Mirrors, format!("{target} (pushed from here)")),
            Key::Slot(_) => self.slot(key)?,
            Key::Merge(index) => self.merge(*index)?,
            Key::Account(pattern) => self.found.add(Risk::Quotas, pattern),
            Key::Collection(name) => self.collection(name)?,
            Key::Due(_, owner) => self.deadline(owner)?,
            Key::Dropped { name, .. } => self.found.add(Risk::DroppedCollections, name),
            Key::Backup(_) => self.backup(key)?,
            Key::FileStores => self.file_stores()?,

            // `epochs::begin` replaces or deletes these. That invalidates all old nodes and join
            // tokens.
            Key::Cluster | Key::ConfState | Key::Node(_) | Key::RemovedNode(_) | Key::Priority(_) | Key::Pin(_) | Key::Token(_)
            | Key::Scrub => return SKIP,
            // These are shown with their access token, their clone or their collection.
            Key::TokenRestriction(..) | Key::Deadline(_) | Key::Namespace(_) | Key::Descriptor { .. }
            | Key::Layer(_) | Key::Incoming(_) | Key::Record { .. } | Key::Range { .. }
            | Key::PrefixList(_) => return SKIP,
            // These only retain data, so it is harmless if they reappear. `Risk::History` covers
            // the lost ones.
            Key::Tag { .. } | Key::Retention { .. } | Key::MergeBase(_)
            | Key::Log { .. } => return SKIP,
            // These belong to their records. `epochs::begin` renews the versions of the tail.
            Key::Publication { .. } | Key::Arrival(_) => return SKIP,
            // A request is lost together with its effect, so it is correct to execute its retry.
            Key::Session(_) | Key::KeyedAnswer(..) | Key::AnswerOrder(..) => return SKIP,
            // Content lives as long as a record references it. `epochs::begin` marks the packs that
            // are gone.
            Key::Pack(_) | Key::PackChange(_) | Key::Chunk(_) | Key::ChunkList(_) | Key::ChunkUse(..)
            | Key::Unreferenced { .. } | Key::Upload(..) | Key::UploadOrder(..) => return SKIP,
            // These describe the past that is kept, or derive from other rows.
            Key::Applied | Key::Counters | Key::Watermark { .. } | Key::Window { .. } | Key::Event { .. }
            | Key::KeptKeys(..) | Key::MergeOutcome(_) | Key::BranchBase(_) | Key::Audit(..) | Key::AuditShare(..)
            | Key::Expiry(_) | Key::TrimmedExpiries(_)
            | Key::ExpiryCursor(_) | Key::TimeSetBack(_) | Key::PrefixLengths | Key::FileStorage | Key::LockCount(_)
            | Key::Change { .. } | Key::Time(_) => return SKIP,
        }
        Ok(ControlFlow::Continue(()))
    }

    fn client(&mut self, name: &Name) -> Result<(), StateError> {
        if let Some(client) = read::client(self.view, name)?
            && !client.disabled
        {
            self.found
                .add(Risk::Clients, format!("{name} ({})", client.grants.to_texts().join(" ")));
        }
        Ok(())
    }

    fn slot(&mut self, key: &Key) -> Result<(), StateError> {
        let Slot { scope, client, mirror, .. } = rows::required(self.view, key)?;
        if mirror.is_some() {
            self.found.add(Risk::MirroredSources, format!("{scope} (mirrored by {client})"));
        }
        Ok(())
    }

    fn merge(&mut self, index: Index) -> Result<(), StateError> {
        let merge: Merge = rows::message(self.view, &Key::Merge(index))?.unwrap_or_default();
        self.found.add(Risk::Merges, format!("{index} in {}", merge.namespace));
        Ok(())
    }

    fn collection(&mut self, name: &CollectionName) -> Result<(), StateError> {
        let entry: CollectionEntry = rows::required(self.view, &Key::Collection(name.clone()))?;
        let mut expiries = self.expiries_in(entry.layer)?;
        for below in &entry.below {
            expiries.add(self.expiries_in(below.layer)?);
        }
        if let records @ 1.. = expiries.records {
            let first = ShownTime(expiries.first_unix_ms);
            self.found
                .add(Risk::ExpiringRecords, format!("{name} (up to {records}, from {first})"));
        }
        let history = ShownDuration(catalog::layer(self.view, entry.layer)?.settings.history_ms);
        self.found.add(Risk::History, format!("{name} ({history})"));
        Ok(())
    }

    /// Counts all versions that have not expired, because a clone may read an older one.
    fn expiries_in(&mut self, layer: LayerId) -> Result<Expiries, StateError> {
        if let Some(known) = self.expiries.get(&layer) {
            return Ok(*known);
        }
        let mut expiries = Expiries::NONE;
        if catalog::layer(self.view, layer)?.stored.has_expiry {
            for row in rows::records(layer).rows(self.view) {
                if let Record::Value { expires: Some(end), .. } = rows::decode_record(&row?.1)?
                    && !end.has_passed(self.now)
                {
                    expiries.add(Expiries { records: 1, first_unix_ms: end.unix_at(self.now) });
                }
            }
        }
        self.expiries.insert(layer, expiries);
        Ok(expiries)
    }

    fn deadline(&mut self, owner: &Expiring) -> Result<(), StateError> {
        let (risk, name) = match owner {
            Expiring::Namespace(name) => (Risk::ExpiringClones, name.to_string()),
            Expiring::Collection(id) => (Risk::ExpiringClones, self.name_of(*id)?),
            Expiring::Undo(id, index) => {
                (Risk::History, format!("the undo of {index} in {}", self.name_of(*id)?))
            }
            Expiring::Tag(id, tag) => (Risk::History, format!("{}@{tag}", self.name_of(*id)?)),
            // An outcome has no data, and a load is shown as a merge.
            Expiring::MergeOutcome(_) | Expiring::Load(_) | Expiring::Lock(_) => return Ok(()),
        };
        if let Some(end) = deadline_of(self.view, owner)? {
            self.found.add(risk, format!("{name} (at {})", ShownTime(end.unix_at(self.now))));
        }
        Ok(())
    }

    fn name_of(&self, id: CollectionId) -> Result<String, StateError> {
        Ok(match catalog::descriptor_at(self.view, id, Index::MAX)? {
            Some(descriptor) => catalog::name_in(&descriptor)?.to_string(),
            None => format!("collection {id}"),
        })
    }

    fn backup(&mut self, key: &Key) -> Result<(), StateError> {
        let row: BackupRow = rows::message(self.view, key)?.unwrap_or_default();
        let backup = row.status.unwrap_or_default();
        let is_requested = backup.requested > backup.progress.unwrap_or_default().served;
        let schedule = match backup.every_ms {
            0 if is_requested => "one more point".to_owned(),
            0 => "no schedule".to_owned(),
            ms => {
                format!("every {}, kept for {}", ShownDuration(ms), ShownDuration(backup.keep_ms))
            }
        };
        self.found.add(Risk::Backups, format!("{} ({schedule})", backup.url));
        Ok(())
    }

    fn file_stores(&mut self) -> Result<(), StateError> {
        for url in state::stores(self.view)?.used {
            self.found.add(Risk::FileStores, url);
        }
        Ok(())
    }
}

fn role(view: &dyn View, replication: &Key) -> Result<&'static str, StateError> {
    Ok(match rows::message::<Replication>(view, replication)?.unwrap_or_default().role() {
        Role::Copy => "finished copy",
        Role::Fetching => "unfinished copy",
        Role::Mirror => "mirror",
        Role::Promoted => "promoted",
        Role::Fenced => "fenced",
    })
}
