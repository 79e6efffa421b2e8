//! What a takeover cannot know: the *lost time* covers everything that the old cluster did after
//! the state from which the new one continues.
//!
//! Lost writes are only half of the problem. The old state also *revives* what was removed in the
//! lost time, like a revoked token, and it *destroys* what was saved in it, like a clone whose life
//! was extended. Each table declares its `Fate`: whether that is harmless, is prevented by
//! `epochs::begin`, or is shown to the operator.

use std::collections::BTreeMap;

use ratoon_model::kv::View;
use ratoon_model::types::{
    CollectionId, CollectionName, CommitTime, Index, LayerId, LostTime, Risk, ShownDuration,
    ShownTime, UnixTime,
};
use ratoon_store::deadlines::deadline_of;
use ratoon_store::error::StateError;
use ratoon_store::key::Expiring;
use ratoon_store::stored::{self, CollectionEntry, Record};
use ratoon_store::tables::{self, COLLECTIONS, DUE};
use ratoon_store::transaction::hooks::Features;
use ratoon_store::{catalog, read};

/// Lists the objects to check. It reads every collection that has had records with an expiry.
pub fn survey(view: &dyn View, features: &Features) -> Result<LostTime, StateError> {
    let mut found = LostTime::default();
    features.tables().for_each(|table| table.survey(view, &mut found));

    // A corrupt survivor may be all that is left, so no failure ends the survey.
    let mut survey = Survey { view, now: read::time(view)?, found, expiries: BTreeMap::new() };
    for row in COLLECTIONS.scan().rows(view) {
        if let Err(error) = row.and_then(|(name, entry)| survey.collection(&name, &entry)) {
            survey.found.add(Risk::Unreadable, error);
        }
    }
    for row in DUE.scan().rows(view) {
        if let Err(error) = row.and_then(|((_, owner), _)| survey.deadline(&owner)) {
            survey.found.add(Risk::Unreadable, error);
        }
    }
    Ok(survey.found)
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
    first_at: UnixTime,
}

impl Expiries {
    const NONE: Expiries = Expiries { records: 0, first_at: UnixTime::MAX };

    fn add(&mut self, other: Expiries) {
        self.records += other.records;
        self.first_at = self.first_at.min(other.first_at);
    }
}

impl Survey<'_> {
    fn collection(
        &mut self,
        name: &CollectionName,
        entry: &CollectionEntry,
    ) -> Result<(), StateError> {
        let mut expiries = self.expiries_in(entry.layer)?;
        for below in &entry.below {
            expiries.add(self.expiries_in(below.layer)?);
        }
        if let records @ 1.. = expiries.records {
            let first = ShownTime(expiries.first_at.as_millis());
            self.found
                .add(Risk::ExpiringRecords, format!("{name} (up to {records}, from {first})"));
        }
        let history = ShownDuration(catalog::layer(self.view, entry.layer)?.settings.history());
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
            for row in tables::records(layer).rows(self.view) {
                if let Record::Value { expires: Some(end), .. } = stored::decode_record(&row?.1)?
                    && !end.has_passed(self.now)
                {
                    expiries.add(Expiries { records: 1, first_at: end.unix_at(self.now) });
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
            // The table of the row decides whether it is shown.
            Expiring::Row(_) => return Ok(()),
        };
        if let Some(end) = deadline_of(self.view, owner)? {
            self.found
                .add(risk, format!("{name} (at {})", ShownTime(end.unix_at(self.now).as_millis())));
        }
        Ok(())
    }

    fn name_of(&self, id: CollectionId) -> Result<String, StateError> {
        Ok(match catalog::descriptor_at(self.view, id, Index::MAX)? {
            Some(descriptor) => catalog::name_in(&descriptor)?.to_string(),
            None => format!("collection {id}"),
        })
    }
}
