//! Reads that use cursors over rows: RocksDB and its in-memory fake return the same.

use bytes::Bytes;
use ratoon_core::FEATURES;
use ratoon_core::store::read::{self, log};
use ratoon_core::store::stored::Applied;
use ratoon_core::store::{Genesis, State, genesis};
use ratoon_model::codec::{encode_entry, encode_request};
use ratoon_model::kv::{Batch, Family, StoreFault, View};
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::{
    Action, Addresses, CloneCollection, ClusterId, ClusterTime, CollectionName, Command, Committed,
    Condition, DeleteRange, Dependants, HistoryOptions, HistoryPage, Keyring, Node, NodeId,
    Payload, Purge, RegisteredClient, Release, Request, Revision, SettingsChange, Term, UnixTime,
    Write, WriteBatch,
};

use super::state::{CrashingState, Disk};

const FOUNDED_MS: u64 = 1_000_000;

fn collection(name: &str) -> CollectionName {
    CollectionName::parse("default", name).unwrap()
}

fn write(name: &str, key: u64, action: Action) -> Command {
    let key = Bytes::from(format!("k{key}"));
    let condition = Condition::Always;
    let write = Write { collection: collection(name), key, condition, action };
    Command::write(WriteBatch { writes: vec![write] })
}

fn clone(source: &str, target: &str) -> Command {
    let revision = Revision::Now;
    let source = collection(source);
    let target = collection(target);
    Command::clone_collection(CloneCollection {
        source,
        revision,
        target,
        settings: SettingsChange::default(),
    })
}

/// Commands that clone, overwrite, delete ranges of, collect and drop collections.
fn commands() -> Vec<Command> {
    let settings = SettingsChange { history_ms: Some(0), ..SettingsChange::default() };
    let mut commands = vec![Command::create_collection_with(collection("c"), settings)];
    for number in 0..60 {
        let action = match number % 7 {
            6 => Action::Delete,
            _ => Action::put(format!("{number}"), ""),
        };
        commands.push(write("c", number % 10, action));
        match number {
            30 => commands.push(clone("c", "d")),
            35 => commands.push(clone("c", "f")),
            40 => commands.push(write("d", 3, Action::put("own", ""))),
            45 => commands.push(Command::delete_range(DeleteRange {
                collection: collection("d"),
                start: "k5".into(),
                end: "k7".into(),
            })),
            50 => commands.push(clone("d", "e")),
            _ => {}
        }
    }
    // Layers are numbered from 1.
    let from = Bytes::new();
    let purge = Purge { layer: 1, from, to: Bytes::new(), to_above: 0 };
    commands.push(Command::Purge(purge));
    let name = collection("d");
    let dependants = Dependants::Detach;
    commands.push(Command::drop_collection_with(name, dependants));
    commands
}

/// Applies the commands to a store, with a flush now and then.
fn apply_commands(store: &impl StateStorage) {
    let genesis = genesis(&Genesis {
        cluster: ClusterId([7; 16]),
        node: Node {
            id: NodeId(1),
            addresses: Addresses::default(),
            learner: false,
            lacks_packs: false,
            priority: 0,
        },
        keyring: Keyring::of_node((NodeId(1), [0; 32])),
        created_at: UnixTime::from_millis(FOUNDED_MS),
        client: RegisteredClient::first([0; 32]),
        feature_level: Release::THIS.levels.highest,
    });
    store.write(&genesis).unwrap();
    let mut state = State::load(&store.latest(), FEATURES).unwrap();
    for (number, command) in commands().into_iter().enumerate() {
        let request = encode_request(&Request::from(command));
        let entry = encode_entry(ClusterTime::from_millis(FOUNDED_MS + number as u64), &request);
        let index = state.applied() + 1;
        let committed = Committed { index, term: Term(2), payload: Payload::Command(entry) };
        let mut batch = Batch::default();
        let outcome = state.apply(&store.latest(), &mut batch, &committed).unwrap();
        outcome.reply.unwrap();
        store.write(&batch).unwrap();
        if number % 9 == 0 {
            store.flush().unwrap();
        }
    }
}

/// Histories of all keys of two collections, page by page.
fn histories(view: &dyn View) -> Vec<HistoryPage> {
    let mut pages = Vec::new();
    for (name, key) in (0..10).flat_map(|key| [("c", key), ("e", key)]) {
        let key = Bytes::from(format!("k{key}"));
        let mut options = HistoryOptions { key, limit: 2, ..HistoryOptions::default() };
        loop {
            let page = read::history(view, &collection(name), &options).unwrap();
            options.cursor = page.cursor.clone();
            pages.push(page);
            if options.cursor.is_empty() {
                break;
            }
        }
    }
    pages
}

#[test]
fn rocksdb_and_its_fake_agree_on_histories_and_dropped_collections() {
    let disk = Disk::new();
    let fake = MemoryState::new();
    apply_commands(disk.state());
    apply_commands(&fake);
    let views = [disk.state().view(), fake.view()];
    let [on_disk, in_memory] = [0, 1].map(|nth| histories(&*views[nth]));
    assert_eq!(on_disk, in_memory);
    let versions = on_disk.iter().map(|page| page.versions.len()).sum::<usize>();
    assert!(versions > 10, "{versions}");
    let [on_disk, in_memory] = views.each_ref().map(|view| {
        let whole = read::details(view.as_ref(), &collection("e")).unwrap();
        let dropped = log::log(view.as_ref(), &"default".parse().unwrap(), u64::MAX).unwrap();
        (whole, dropped)
    });
    assert_eq!(on_disk, in_memory);
    assert_eq!(
        (on_disk.0.lineage.len(), on_disk.1.entries.iter().filter(|it| it.dropped).count()),
        (2, 1)
    );
}

#[test]
fn a_cached_view_fails_instead_of_missing_what_is_only_on_disk() {
    let mut disk = Disk::new();
    apply_commands(disk.state());
    disk.state().flush().unwrap();
    disk.crash();
    let get = |view: &dyn View| read::get(view, &collection("c"), b"k1", &Revision::Now);
    let row = |view: &dyn View| view.get(Family::Meta, Applied::KEY).map_err(|error| error.fault);
    let cached = disk.state().cached_view();
    assert_eq!(row(&*cached), Err(StoreFault::Closed));
    // With the metadata in memory, only the lookup of the record needs the disk.
    read::details(&*disk.state().view(), &collection("c")).unwrap();
    row(&*disk.state().view()).unwrap();
    assert!(matches!(row(&*cached), Ok(Some(_))) && get(&*cached).is_err());
    let record = get(&*disk.state().view()).expect("the database has not failed").unwrap();
    assert_eq!(get(&*cached).unwrap(), Some(record));
}
