//! After a run, every way to read the collection must agree with the model.

use std::collections::BTreeSet;

use ratoon_branches::tables::MERGES;
use ratoon_model::proto::v1::event::Kind;
use ratoon_store::read::ScanBudget;
use ratoon_store::tables::PUBLICATIONS;
use ratoon_testkit::*;

use super::Run;
use super::model::{
    ClientWrite, Content, Item, KEYS, Key, changed_keys, content, key_of, values_of,
};

/// Longer than the history, and than the commit history retains anything.
const FORGOTTEN_MS: u64 = 40 * 86_400_000;

/// At an index, a key gets an item, or is deleted.
type Change = (Index, Key, Option<Item>);

impl Run<'_> {
    pub(super) fn check_reads(mut self) {
        for (index, expected) in &self.timeline {
            assert_eq!(
                &content(&self.replica, "c", Revision::Index(*index)),
                expected,
                "at {index}"
            );
        }
        self.check_histories();
        self.check_events();
        self.check_resets();
        self.check_versions_outlast_the_history();
    }

    fn first_index(&self) -> Index {
        *self.timeline.first_key_value().unwrap().0
    }

    /// Ordered by index and key.
    fn changes(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for (before, (index, after)) in self.timeline.values().zip(self.timeline.iter().skip(1)) {
            for key in changed_keys(before, after) {
                changes.push((*index, key, after.get(key).map(|(item, _)| *item)));
            }
        }
        changes
    }

    fn check_histories(&self) {
        let mut shown = Vec::new();
        for key in KEYS {
            for KeyVersion { version, record, .. } in history_of(&self.replica, "c", key) {
                shown.push((version, *key, record.as_ref().map(Item::of)));
            }
        }
        shown.retain(|(index, ..)| *index > self.first_index());
        shown.sort_by_key(|(index, key, _)| (*index, *key));
        assert_eq!(shown, self.changes());
    }

    fn check_events(&self) {
        let view = self.replica.view();
        let scope = Scope::from(&collection("c"));
        let from = Revision::Index(self.first_index());
        let mut cursor = ratoon_watches::start_watch(&view, &scope, &from, false).unwrap();
        cursor.with_previous = true;
        let size = ScanBudget { rows: 1_000, bytes: 1_000_000 };
        let events = ratoon_watches::watch(&view, &scope, &mut cursor, false, size).unwrap().events;
        assert!(events.is_sorted_by_key(|event| event.index));
        let mut shown = Vec::new();
        for event in &events {
            let record = event.record.as_ref().unwrap();
            let key = key_of(record);
            let before = &self.timeline[&(event.index - 1)];
            if event.kind() == Kind::DeleteRange {
                shown.extend(before.range(key..).map(|(key, _)| (event.index, *key, None)));
                continue;
            }
            let previous = event.previous.as_ref().map(|old| (Item::of(old), old.version));
            assert_eq!(previous.as_ref(), before.get(key));
            if event.kind() == Kind::Put {
                assert_eq!(record.version, event.index);
                shown.push((event.index, key, Some(Item::of(record))));
            } else {
                shown.push((event.index, key, None));
            }
        }
        shown.sort_by_key(|(index, key, _)| (*index, *key));
        assert_eq!(shown, self.changes());
    }

    fn check_resets(&self) {
        let versions: BTreeSet<Index> = self.changes().iter().map(|(index, ..)| *index).collect();
        let mut replica = self.replica.fork();
        // A load with a refused run is open until its deadline.
        if MERGES.scan().first(&replica.view()).unwrap().is_some() {
            return;
        }
        for version in versions {
            replica.run(Command::restore(&collection("c"), Revision::Index(version), 0)).unwrap();
            let restored = content(&replica, "c", Revision::Now);
            assert_eq!(values_of(&restored), values_of(&self.timeline[&version]));
        }
    }

    /// Also in a materialized clone, and in preconditions. In the end, no publication is left.
    fn check_versions_outlast_the_history(&mut self) {
        let expected: Content = self.expected().clone();
        let replica = &mut self.replica;
        replica.run(clone_now("c", "copy")).unwrap();
        assert_eq!(content(replica, "copy", Revision::Now), expected);
        replica.run(Command::materialize_collection(collection("copy"), true)).unwrap();
        replica.run_steps_after(FORGOTTEN_MS);
        for name in ["c", "copy"] {
            assert_eq!(content(replica, name, Revision::Now), expected, "{name}");
        }
        for key in KEYS {
            let conditional = ClientWrite::PutIfCurrent(key, Item::Counter(0));
            replica.run(conditional.command(&expected)).unwrap();
        }
        ratoon_files::check_references(&replica.view()).unwrap();
        for name in ["copy", "c", "d"] {
            replica.run(drop_with(name, Dependants::Detach)).unwrap();
        }
        replica.run_steps_after(FORGOTTEN_MS);
        replica.run_steps_after(FORGOTTEN_MS);
        assert_eq!(PUBLICATIONS.scan().all(&replica.view()).unwrap(), []);
    }
}
