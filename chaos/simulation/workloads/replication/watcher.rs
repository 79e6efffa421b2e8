//! A consumer of the change feed. It reads small pages from any replica, and rebuilds the content.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ratoon_core::features::watches;
use ratoon_core::store::read::{self, ScanBudget};
use ratoon_history::random::Random;
use ratoon_model::proto::internal::v1::FeedCursor;
use ratoon_model::proto::v1;
use ratoon_model::proto::v1::event::Kind;
use ratoon_model::types::{Code, Command, Failure, Index, Revision, Scope, SetSlot};

use super::actors::name;
use super::oracle::{Oracle, Records, Shown, entry_of, is_similar};
use super::{NAMESPACE, some_replica};
use crate::cluster::Cluster;
use crate::figures::Figures;

pub struct Watcher {
    at: usize,
    scope: Scope,
    /// Such a watcher has a slot.
    is_latest: bool,
    random: Random,
    cursor: Option<FeedCursor>,
    /// Names and records by collection id.
    content: BTreeMap<u64, (String, Records)>,
    /// By collection id: the keys that a mirror has hidden while the watcher read from it.
    hidden: BTreeSet<(u64, Bytes)>,
    /// Index of the last event, or the last index that a response has vouched for.
    index: Index,
    vouched: Index,
    last_event: Option<v1::Event>,
    /// Polls that it skips.
    pause: u64,
}

impl Watcher {
    pub fn new(number: usize, random: &mut Random) -> Watcher {
        let is_latest = number >= 2;
        let scope = if is_latest { NAMESPACE } else { random.pick(&[NAMESPACE, "data/a"]) };
        let scope = scope.parse().expect("they are scopes");
        let random = random.fork();
        Watcher {
            at: number % 2,
            scope,
            is_latest,
            random,
            cursor: Default::default(),
            content: Default::default(),
            hidden: Default::default(),
            index: Default::default(),
            vouched: Default::default(),
            last_event: Default::default(),
            pause: Default::default(),
        }
    }

    pub fn poll(
        &mut self,
        cluster: &mut Cluster,
        oracle: &Oracle,
        figures: &mut Figures,
    ) -> Result<()> {
        self.pause = if self.random.chance(20) {
            self.random.below(30)
        } else {
            self.pause.saturating_sub(1)
        };
        if self.pause > 0 {
            return Ok(());
        }
        let view = some_replica(cluster, &mut self.random);
        if self.is_latest && self.random.chance(300) {
            cluster.propose(Command::set_slot(SetSlot::new(
                self.scope.clone(),
                name("watch"),
                self.vouched,
            )));
        }
        let Some(cursor) = &mut self.cursor else {
            if !self.is_latest
                || watches::list_slots(&*view, read::time(&*view)?, &Default::default(), |_| true)?
                    .iter()
                    .any(|slot| slot.name == "watch")
            {
                self.cursor = watches::start_watch(&*view, &self.scope, &Revision::Now, true).ok();
                self.content = Default::default();
                self.hidden = Default::default();
                self.index = Default::default();
                self.vouched = Default::default();
                self.last_event = Default::default();
            }
            return Ok(());
        };
        // The content and the latest changes are reads of the present.
        for shown in oracle.at(self.at, read::applied(&*view)?).values() {
            self.hidden.extend(shown.hidden.iter().map(|key| (shown.id, key.clone())));
        }
        let size = ScanBudget { rows: self.random.magnitude(1, 400) as usize, bytes: 4_000 };
        let response = match watches::watch(&*view, &self.scope, cursor, self.is_latest, size)
            .map_err(Failure::from)
        {
            Err(Failure { code: Code::Unavailable, .. }) => return Ok(()),
            Err(Failure { code: Code::BelowGcHorizon | Code::CollectionNotFound, .. })
                if !self.is_latest =>
            {
                self.cursor = None;
                figures.watch_gaps += 1;
                return Ok(());
            }
            response => response?,
        };
        figures.watch_events += response.events.len() as u64;
        for event in response.events.into_iter().filter(|event| event.kind() != Kind::Ready) {
            ensure!(
                event.index > self.vouched && event.index >= self.index,
                "{event:?} comes after index {}",
                self.index
            );
            if !self.is_latest {
                ensure!(
                    event.kind() != Kind::Put || self.last_event.as_ref() != Some(&event),
                    "{event:?} comes twice"
                );
                self.reach(event.index - 1, oracle)?;
            }
            self.index = event.index;
            self.last_event = Some(event.clone());
            self.apply(event)?;
        }
        self.vouched = response.index;
        if response.caught_up {
            if self.is_latest || self.index == 0 {
                self.index = response.index;
            }
            self.reach(response.index, oracle)?;
        }
        Ok(())
    }

    /// Advances to an index up to which there were no further events. The content must equal the
    /// content at all indexes until then.
    fn reach(&mut self, to: Index, oracle: &Oracle) -> Result<()> {
        if self.index == 0 {
            self.index = to;
            return Ok(());
        }
        let watched = self.cursor.as_ref().map_or(0, |cursor| cursor.scope_id);
        for index in self.index..=to {
            let all = oracle.at(self.at, index).iter();
            let expected: Vec<_> = all.filter(|(_, it)| [0, it.id].contains(&watched)).collect();
            let is_equal = expected.len() == self.content.len()
                && expected.iter().all(|(name, it)| {
                    self.content.get(&it.id).is_some_and(|(own, records)| {
                        own == *name && self.fits(records, it, oracle)
                    })
                });
            ensure!(is_equal, "at index {index} it has {:?} instead of {expected:?}", self.content);
        }
        self.index = self.index.max(to);
        Ok(())
    }

    /// Whether its records are those of a revision, apart from those that were hidden from it.
    fn fits(&self, records: &Records, revision: &Shown, oracle: &Oracle) -> bool {
        if oracle.has_unrecorded_steps {
            return is_similar(records, &revision.records);
        }
        let was_hidden = |key: &Bytes| self.hidden.contains(&(revision.id, key.clone()));
        records.keys().all(|key| revision.records.contains_key(key))
            && revision.records.iter().all(|(key, value)| match records.get(key) {
                Some(own) => own == value,
                None => value.1 && was_hidden(key),
            })
    }

    fn apply(&mut self, event: v1::Event) -> Result<()> {
        let kind = event.kind();
        let id = event.collection_id;
        if matches!(kind, Kind::Create | Kind::Enter) {
            ensure!(self.content.insert(id, Default::default()).is_none(), "{event:?} comes twice");
        }
        let (name, records) =
            self.content.get_mut(&id).context("an event has an unknown collection")?;
        *name = event.collection;
        let (key, value) = entry_of(event.record.unwrap_or_default());
        let is_in_range =
            |other: &Bytes| *other >= key && (event.end.is_empty() || *other < event.end);
        match kind {
            Kind::Put => drop(records.insert(key, value)),
            Kind::Delete | Kind::Expire => drop(records.remove(&key)),
            Kind::DeleteRange | Kind::Truncate => records.retain(|other, _| !is_in_range(other)),
            Kind::Drop => drop(self.content.remove(&id)),
            _ => {}
        }
        Ok(())
    }
}
