use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use ratoon_model::kv::Batch;
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::{Index, LayerId};
use ratoon_store::catalog;
use ratoon_store::change_log::{
    Changed, GROUP_BYTES_MAX, change_bytes, changes_from, log_sorted_changes, oldest_groups,
    remove_change, remove_group,
};
use ratoon_store::stored::{Change, Layer};
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::overlay::Overlay;
use ratoon_store::transaction::state::State;
use ratoon_testkit::Replica;

const LAYER: LayerId = LayerId(7);

struct Log {
    store: MemoryState,
    state: State,
    layer: Layer,
}

impl Log {
    fn new() -> Log {
        let replica = Replica::with_collection();
        let layer = catalog::layer(&replica.view(), replica.layer_of("c")).unwrap();
        Log { store: MemoryState::new(), state: replica.state.clone(), layer }
    }

    fn edit(&mut self, edit: impl FnOnce(&mut Transaction<'_>, &mut Layer)) {
        let view = self.store.latest();
        let mut batch = Batch::default();
        let transaction = Overlay::new(&view, &mut batch);
        edit(&mut Transaction::at(&mut self.state, transaction, 100), &mut self.layer);
        self.store.write(&batch).unwrap();
    }

    fn add(&mut self, version: Index, keys: &[Bytes]) {
        let changes: Vec<_> = keys.iter().map(|key| (&key[..], change_of(key))).collect();
        self.edit(|log, layer| log_sorted_changes(log, LAYER, layer, version, &changes).unwrap());
    }

    fn group_lengths(&self) -> Vec<usize> {
        let view = self.store.latest();
        oldest_groups(&view, LAYER, 0..=Index::MAX, usize::MAX)
            .unwrap()
            .iter()
            .map(|group| group.changes)
            .collect()
    }
}

fn change_of(key: &Bytes) -> Change {
    if key[0] == 50 { Change::Delete } else { Change::Put }
}

fn keys(numbers: impl IntoIterator<Item = u8>, bytes: usize) -> Vec<Bytes> {
    numbers.into_iter().map(|number| vec![number; bytes].into()).collect()
}

#[test]
fn sorted_keys_share_a_row_until_it_is_full_or_the_change_differs() {
    let mut log = Log::new();
    log.add(1, &keys(0..53, 1));
    log.add(2, &keys(0..3, GROUP_BYTES_MAX / 2));
    log.add(3, &keys(0..2, GROUP_BYTES_MAX + 1));
    assert_eq!(log.group_lengths(), [32, 18, 1, 2, 2, 1, 1, 1]);
}

proptest! {
    #[test]
    fn readers_see_a_sorted_list_however_it_is_grouped(
        steps in prop::collection::vec((1..3_u64, prop::collection::btree_set(30..70_u8, 0..20)), 1..8),
        from in (1..3_u64, 29..71_u8),
    ) {
        let mut log = Log::new();
        let mut model = BTreeMap::new();
        // A step removes those of its keys that the version has, and adds the others.
        for (version, numbers) in steps {
            let (removed, added): (Vec<_>, Vec<_>) = keys(numbers, 1)
                .into_iter()
                .partition(|key| model.remove(&(version, key.clone())).is_some());
            log.edit(|log, layer| {
                removed.iter().for_each(|key| remove_change(log, LAYER, layer, version, key).unwrap());
            });
            log.add(version, &added);
            model.extend(added.iter().map(|key| ((version, key.clone()), change_of(key))));
        }
        prop_assert_eq!(log.layer.changes.bytes, model.len() as u64 * change_bytes(b"k"));
        let view = log.store.latest();
        let from = (from.0, Bytes::from(vec![from.1]));
        let read = changes_from(&view, LAYER, from.0, from.1.clone()).map(Result::unwrap);
        let read: Vec<_> = read.map(|Changed { version, key, change }| ((version, key), change)).collect();
        prop_assert_eq!(read, Vec::from_iter(model.split_off(&from)));
        let groups = oldest_groups(&view, LAYER, 0..=Index::MAX, usize::MAX).unwrap();
        log.edit(|log, layer| groups.into_iter().for_each(|group| remove_group(log, layer, group)));
        prop_assert_eq!((log.layer.changes.bytes, log.group_lengths().len()), (0, 0));
    }
}
