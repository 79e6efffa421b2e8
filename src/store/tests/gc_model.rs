//! Random histories: garbage collection terminates, and keeps exactly the versions that a simple
//! reference predicts.
//!
//! The reference is a second replica that applies the same commands without garbage collection.
//! The test computes from its versions which of them a reader may still see.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use ratoon_model::kv::Family;
use ratoon_store::gc::rules::{Version, versions};
use ratoon_store::key::RetainedBy;
use ratoon_store::read::covers::RangeDeletion;
use ratoon_store::read::lookup::Lookup;
use ratoon_store::read::read_view::{BEFORE_EXPIRY, ReadView};
use ratoon_store::stored::{Commit, Layer};
use ratoon_store::tables::{self, LAYERS, RETENTIONS, TAGS};
use ratoon_store::{Planner, catalog};
use ratoon_testkit::*;

/// Collections, keys and tags are numbered.
#[derive(Clone, Debug)]
enum Event {
    Put(u8, u8, Option<u64>),
    Delete(u8, u8),
    DeleteRange(u8, u8, u8),
    Clone(u8, u8),
    Tag(u8, u8),
    DropTag(u8, u8),
    TemporaryTag(u8, u64),
    Drop(u8, bool),
    Create(u8),
    Truncate(u8),
    Wait(u64),
    Collect,
}

fn event() -> impl Strategy<Value = Event> {
    let name = 0..4_u8;
    let key = 0..5_u8;
    let ttl = prop::option::weighted(0.3, 1..200_u64);
    prop_oneof![
        12 => (name.clone(), key.clone(), ttl).prop_map(|(n, k, t)| Event::Put(n, k, t)),
        4 => (name.clone(), key.clone()).prop_map(|(n, k)| Event::Delete(n, k)),
        1 => (name.clone(), key.clone(), key.clone())
            .prop_map(|(n, a, b)| Event::DeleteRange(n, a, b)),
        2 => (name.clone(), name.clone()).prop_map(|(a, b)| Event::Clone(a, b)),
        2 => (name.clone(), 0..3_u8).prop_map(|(n, t)| Event::Tag(n, t)),
        1 => (name.clone(), 0..3_u8).prop_map(|(n, t)| Event::DropTag(n, t)),
        1 => (name.clone(), 1..500_u64).prop_map(|(n, ttl)| Event::TemporaryTag(n, ttl)),
        1 => (name.clone(), any::<bool>()).prop_map(|(n, c)| Event::Drop(n, c)),
        1 => name.clone().prop_map(Event::Create),
        1 => name.clone().prop_map(Event::Truncate),
        3 => (1..8_000_u64).prop_map(Event::Wait),
        3 => Just(Event::Collect),
    ]
}

fn named(number: u8) -> CollectionName {
    collection(&format!("c{number}"))
}

fn settings(number: u8) -> SettingsChange {
    history([0, 0, 50, 1_000][usize::from(number) % 4])
}

fn key(number: u8) -> Bytes {
    // Contains a 00, which must be escaped.
    Bytes::from(vec![b'k', 0, number])
}

fn write(number: u8, of: u8, action: Action) -> Command {
    let write = Write { key: key(of), action, ..put("", "") };
    write_to(&format!("c{number}"), write)
}

fn command(event: &Event) -> Option<Command> {
    let text = |kind: &str, number: u8| format!("{kind}{number}");
    Some(match *event {
        Event::Put(name, of, ttl) => {
            let expiry = ttl.map_or(Expiry::Never, Expiry::AfterMs);
            let value = Bytes::from(vec![of; 9]);
            write(name, of, Action::Put { value, content_type: String::new(), expiry })
        }
        Event::Delete(name, of) => write(name, of, Action::Delete),
        Event::DeleteRange(name, from, to) => {
            let start = key(from.min(to));
            let end = key(from.max(to) + 1);
            Command::delete_range(DeleteRange { collection: named(name), start, end })
        }
        Event::Clone(from, to) => {
            clone_with(&text("c", from), &text("c", to), Revision::Now, settings(to))
        }
        Event::Tag(name, tag) => create_tag(&text("c", name), &text("t", tag), Revision::Now),
        Event::DropTag(name, tag) => drop_tag(&text("c", name), &text("t", tag)),
        Event::TemporaryTag(name, ttl_ms) => {
            expiring_tag(&text("c", name), &format!("tmp-{ttl_ms}"), Revision::Now, ttl_ms)
        }
        Event::Drop(name, true) => drop_with(&text("c", name), Dependants::Cascade),
        Event::Drop(name, false) => drop_with(&text("c", name), Dependants::Detach),
        Event::Create(name) => Command::create_collection_with(named(name), settings(name)),
        Event::Truncate(name) => truncate(&text("c", name)),
        Event::Wait(_) | Event::Collect => return None,
    })
}

struct Pair {
    collected: Replica,
    reference: Replica,
}

impl Pair {
    fn new() -> Pair {
        let mut pair = Pair { collected: Replica::new(), reference: Replica::new() };
        pair.collected.planner = Planner::new(SMALL);
        for name in 0..3 {
            pair.run(&command(&Event::Create(name)).unwrap());
        }
        pair
    }

    fn run(&mut self, command: &Command) {
        let [one, other] = [&mut self.collected, &mut self.reference].map(|replica| {
            let request = Request::from(command.clone());
            let outcome = replica.request(&request);
            outcome.reply
        });
        assert_eq!(one.is_ok(), other.is_ok(), "{command:?}: {one:?}, {other:?}");
    }

    fn wait(&mut self, ms: u64) {
        self.collected.clock_ms += ms;
        self.reference.clock_ms += ms;
    }

    fn collect(&mut self) {
        self.collected.run_steps();
        self.catch_up();
    }

    /// The reference only expires tags in the entries of garbage collection.
    fn catch_up(&mut self) {
        while self.reference.state.applied() < self.collected.state.applied() {
            self.reference.request(&Request::from(Command::Expire(Default::default())));
        }
        self.reference.write_batch();
    }

    /// Runs a whole pass over every layer, even if none is due.
    fn collect_all(&mut self) {
        for layer in layers(&self.collected).into_keys() {
            self.collected.run(purge(layer, "", "")).unwrap();
        }
        self.catch_up();
    }
}

fn layers(replica: &Replica) -> BTreeMap<LayerId, Layer> {
    LAYERS.scan().rows(&replica.view()).map(Result::unwrap).collect()
}

/// The layers that are readable after all history has ended, each with the retained commits.
fn readable(reference: &Replica) -> BTreeMap<LayerId, BTreeSet<Commit>> {
    let layers = layers(reference);
    let view = &reference.view();
    // Tags are deleted with their collection. When it is dropped, the tags of its last layer go.
    // The tags of an earlier layer go once the last layer is removed.
    let do_tags_count = |alive: &BTreeSet<LayerId>, layer: LayerId, collection_id| {
        let newest = catalog::newest_descriptor(view, collection_id).unwrap();
        !newest.dropped || (newest.layer != layer && alive.contains(&newest.layer))
    };
    let mut references = Vec::new();
    for id in layers.keys() {
        for ((index, owner), retention) in RETENTIONS.of(id).all(view).unwrap() {
            let commit = Commit { index, time: retention.time };
            references.push((*id, owner, commit));
        }
    }
    let mut alive: BTreeSet<LayerId> =
        layers.iter().filter(|(_, row)| row.closed_at.is_none()).map(|(id, _)| *id).collect();
    loop {
        let mut more = alive.clone();
        more.extend(references.iter().filter_map(|(layer, owner, _)| match owner {
            RetainedBy::Tag { collection_id, .. } => {
                do_tags_count(&alive, *layer, *collection_id).then_some(*layer)
            }
            RetainedBy::Layer(_) => None,
            _ => Some(*layer),
        }));
        more.extend(alive.iter().flat_map(|top| &layers[top].below).map(|below| below.layer));
        if more == alive {
            break;
        }
        alive = more;
    }
    let mut readable: BTreeMap<_, BTreeSet<_>> =
        alive.iter().map(|id| (*id, BTreeSet::new())).collect();
    for (layer, owner, commit) in references {
        let counts = match owner {
            RetainedBy::Layer(clone) => alive.contains(&clone),
            _ => true,
        };
        if counts && let Some(commits) = readable.get_mut(&layer) {
            commits.insert(commit);
        }
    }
    readable
}

type Versions = BTreeMap<(Bytes, Index), Version>;

fn versions_in(replica: &Replica, layer: LayerId) -> Versions {
    let view = replica.view();
    let rows = versions(&view, &tables::records(layer)).map(Result::unwrap);
    rows.map(|row| ((row.key, row.version.index), row.version)).collect()
}

/// Whether a replica has a value of a key below a layer, expired or not.
fn has_below(replica: &Replica, layer: &Layer, key: &[u8]) -> bool {
    let below = ReadView::below_layer(layer, u64::MAX - 1, BEFORE_EXPIRY);
    Lookup::new(&replica.view()).find_size(&below, key).unwrap().is_some()
}

/// The versions of a layer that garbage collection must keep.
fn needed(
    all: &Versions,
    deletions: &[RangeDeletion],
    readers: &[Commit],
    hides_value: impl Fn(&[u8]) -> bool,
) -> Versions {
    let mut kept = Versions::new();
    // The oldest version of a key comes first.
    for ((key, index), version) in all {
        let newer = all.keys().find(|(other, newer)| other == key && newer > index);
        let newer = newer.map_or(u64::MAX, |(_, newer)| *newer);
        let is_seen_by = |reader: &&Commit| {
            let is_deleted = deletions.iter().any(|deletion| {
                deletion.covers(key) && deletion.index > *index && deletion.index <= reader.index
            });
            reader.index >= *index && reader.index < newer && !is_deleted
        };
        let is_live = |reader: &Commit| {
            let has_expired = version.expires.is_some_and(|it| it.has_passed(reader.time));
            !version.is_tombstone && !has_expired
        };
        let readers: Vec<_> = readers.iter().filter(is_seen_by).copied().collect();
        let hides_older = kept.keys().any(|(other, _)| other == key) || hides_value(key);
        if !readers.is_empty() && (hides_older || readers.iter().any(is_live)) {
            kept.insert((key.clone(), *index), version.clone());
        }
    }
    kept
}

fn check_leftovers(pair: &Pair, is_complete: bool) {
    let collected = &pair.collected;
    let reference = &pair.reference;
    let left_layers = layers(collected);
    let all_layers = layers(reference);
    let readable = readable(reference);
    assert!(left_layers.keys().eq(readable.keys()), "which layers are left");
    let rows = collected.rows(Family::Records).len();
    let in_layers: usize = left_layers.keys().map(|id| versions_in(collected, *id).len()).sum();
    assert_eq!(rows, in_layers, "no record is left of a removed layer");
    for (id, retained) in &readable {
        let layer = &left_layers[id];
        let left = versions_in(collected, *id);
        let ever = versions_in(reference, *id);
        let mut readers: Vec<Commit> = retained.iter().copied().collect();
        // The last content of a closed layer is not readable.
        if all_layers[id].closed_at.is_none() {
            let time = collected.state.time();
            readers.push(Commit { index: u64::MAX - 1, time });
        }
        let deletions = RangeDeletion::all(&reference.view(), *id).unwrap();
        let needed_with = |replica: &Replica| {
            needed(&ever, &deletions, &readers, |key| has_below(replica, &all_layers[id], key))
        };
        for (key, version) in &needed_with(collected) {
            assert_eq!(left.get(key), Some(version), "layer {id} lacks {key:?}");
        }
        // An expired value at a retained index is kept by a step that cannot see whether it hides older versions.
        let pinned = needed(&ever, &deletions, &readers[..retained.len()], |_| true);
        // A tombstone may remain after the value that it hid in a layer below was deleted. A
        // tombstone that was superseded while the version that it hides was retained is not counted
        // as superseded, so no pass may be due for it.
        let needed = needed_with(reference);
        let spare = left.iter().filter(|(key, _)| !needed.contains_key(key));
        let may_wait_for_pass = |key, version: &Version| {
            version.is_tombstone || (version.expires.is_some() && pinned.contains_key(key))
        };
        let spare: Vec<_> =
            spare.filter(|(key, it)| is_complete || !may_wait_for_pass(*key, it)).collect();
        let spare_max = if is_complete { 0 } else { left.len() / 8 };
        assert!(spare.len() <= spare_max, "layer {id} keeps {spare:?} of {}", left.len());
        assert_eq!(layer.stored.versions, left.len() as u64);
        assert!(layer.pass.is_none());
        let references = RETENTIONS.of(id).all(&collected.view()).unwrap();
        assert_eq!(layer.retentions, references.len() as u64, "references counted in layer {id}");
        let indexes: BTreeSet<Index> = references.iter().map(|((index, _), _)| *index).collect();
        assert!(indexes.into_iter().eq(retained.iter().map(|commit| commit.index)));
    }
    for (_, tag) in TAGS.scan().all(&collected.view()).unwrap() {
        assert!(left_layers.contains_key(&tag.layer), "a tag refers to layer {}", tag.layer);
    }
}

/// Collects garbage until nothing is due, and checks the remaining rows.
fn check_after(steps: &[Event]) {
    let mut pair = Pair::new();
    for step in steps {
        pair.wait(7);
        match step {
            Event::Wait(ms) => pair.wait(*ms),
            Event::Collect => pair.collect(),
            other => pair.run(&command(other).unwrap()),
        }
    }
    for _ in 0..5 {
        // All history and all temporary tags expire.
        pair.wait(100_000);
        pair.collect();
    }
    check_leftovers(&pair, false);
    pair.wait(100_000);
    pair.collect_all();
    pair.collect();
    check_leftovers(&pair, true);
    // The steps themselves add commit times, which a few more steps delete.
    for _ in 0..3 {
        pair.wait(100_000);
        pair.collect();
    }
    pair.wait(100_000);
    let due = pair.collected.run_steps();
    assert!(due.is_empty(), "steps are due forever: {due:?}");
}

proptest! {
    #[test]
    #[ignore = "slow: make test-all"]
    fn garbage_collection_ends_and_leaves_readable_versions_and_few_others(
        steps in prop::collection::vec(event(), 1..80),
    ) {
        check_after(&steps);
    }
}

#[test]
fn an_expired_value_of_a_clone_is_deleted_although_two_steps_share_its_key() {
    check_after(&[
        Event::Put(2, 2, None),
        Event::Clone(2, 3),
        Event::Put(3, 1, None),
        Event::Put(3, 1, Some(1)),
        Event::Put(3, 1, Some(1)),
        Event::Wait(1),
        Event::Put(0, 0, None),
    ]);
}

#[test]
fn an_expired_value_under_a_tag_is_deleted_by_the_next_pass_if_two_steps_share_its_key() {
    check_after(&[
        Event::Put(2, 0, None),
        Event::Clone(2, 3),
        Event::Put(3, 3, None),
        Event::Put(3, 3, None),
        Event::Put(3, 3, Some(1)),
        Event::Wait(1),
        Event::Tag(3, 0),
        Event::Put(3, 3, None),
    ]);
}
