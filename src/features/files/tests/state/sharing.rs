//! Chunks follow their files through clones and renames, and reveal nothing about other namespaces
//! on the way.

use proptest::prelude::*;
use ratoon_api::files::{Chunk, ChunkRef, chunks_of};
use ratoon_files::state::claims::CHUNK_NAMESPACES_MAX;
use ratoon_files::state::sharing;
use ratoon_model::proto::internal::v1::{AddChunks, SweepChunks};
use ratoon_store::read;
use ratoon_testkit::charges::used;
use ratoon_testkit::charges::{DAY_MS, add, content, list_of, put_file, upload, upload_list};
use ratoon_testkit::*;

use super::claims::sees;

const GRACE_MS: u64 = DAY_MS / 4;
const OWN_NAMESPACES: [&str; 3] = ["a", "b", "c"];
const OWN_COLLECTIONS: [&str; 5] = ["a/x", "a/y", "b/x", "b/y", "c/y"];
const FOREIGN_COLLECTIONS: [&str; 2] = ["victim/x", "victim/y"];
const TRANSFERS: [Step; 2] = [Step::RenameTo("b/y"), Step::CloneTo("b/y")];

/// What a client does in a collection, or in its namespace. A number is a level of `tree`.
#[derive(Clone, Copy, Debug)]
enum Step {
    Send(usize),
    Renew(usize),
    Put(usize),
    SendAndPut(usize),
    ReadList(usize),
    Share,
    Download,
    Delete,
    CloneTo(&'static str),
    RenameTo(&'static str),
    Create,
    Truncate,
    Materialize,
    Drop,
    Purge,
    ReplaceNamespace,
    Wait(u64),
}

/// A chunk, a list of it, and a list of that list.
fn tree(byte: u8) -> [Chunk; 3] {
    let leaf = content(byte);
    let list = Chunk::new(list_of(&leaf).into(), true).unwrap();
    let root = Chunk::new(list_of(&list).into(), true).unwrap();
    [leaf, list, root]
}

fn world() -> Replica {
    let mut replica = Replica::new();
    for namespace in ["a", "b", "c", "victim"] {
        replica.run(Command::create_namespace(name(namespace))).unwrap();
        replica.run(Command::set_quota(namespace, u64::MAX)).unwrap();
        replica.run(create_with_history(&format!("{namespace}/x"), 0)).unwrap();
    }
    replica
}

fn wait(replica: &mut Replica, ms: u64) {
    replica.run_steps_after(ms);
    replica.run(FileCommand::Sweep(SweepChunks { upload_ms: DAY_MS, grace_ms: GRACE_MS })).unwrap();
    ratoon_files::state::read::check_references(&replica.view()).unwrap();
}

/// Long enough for an unused tree to expire, level by level.
fn wait_long(replica: &mut Replica) {
    for _ in 0..6 {
        wait(replica, DAY_MS);
    }
}

struct Actor {
    client: RegisteredClient,
    tree: [Chunk; 3],
}

impl Actor {
    fn new(replica: &mut Replica, client: &str, grants: &[&str]) -> Actor {
        Actor { client: replica.create_client(client, grants), tree: tree(1) }
    }

    fn visible(&self, replica: &Replica) -> [bool; 3] {
        self.tree.each_ref().map(|chunk| sees(replica, &self.client, chunk))
    }

    fn act(&self, replica: &mut Replica, place: &str, step: Step) -> Result<(), Failure> {
        let namespace = collection(place).namespace;
        let empty = AddChunks { namespace: namespace.to_string(), ..AddChunks::default() };
        let command = match step {
            Step::Send(0) => return upload(replica, namespace.as_str(), &self.tree[0]).map(drop),
            Step::Send(level) => {
                let lists = vec![self.tree[level].bytes.clone()];
                FileCommand::Add(AddChunks { lists, ..empty }).into()
            }
            Step::Renew(level) => {
                let known = vec![self.tree[level].reference.digest.clone()];
                FileCommand::Add(AddChunks { known, ..empty }).into()
            }
            Step::Put(level) => {
                self.require(replica, &self.tree[level].reference)?;
                return put_file(replica, place, &self.tree[level]).map(drop);
            }
            Step::SendAndPut(top) => {
                for level in 0..=top {
                    self.act(replica, place, Step::Send(level))?;
                }
                return self.act(replica, place, Step::Put(top));
            }
            Step::ReadList(level) => return self.read(replica, &namespace, level),
            Step::Share => return self.share(replica, place).map(drop),
            Step::Download => {
                let root = self.share(replica, place)?;
                for level in (0..=root.level as usize).rev() {
                    self.read(replica, &namespace, level).expect("a stored file is readable");
                }
                return Ok(());
            }
            Step::Delete => delete_from(place, "f"),
            Step::CloneTo(target) => clone_now(place, target),
            Step::RenameTo(target) => rename(place, target),
            Step::Create => create_with_history(place, 0),
            Step::Truncate => truncate(place),
            Step::Materialize => Command::materialize_collection(collection(place), true),
            Step::Drop => Command::drop_collection(collection(place)),
            Step::Purge => Command::purge_collection(collection(place)),
            Step::ReplaceNamespace => {
                replica.run(Command::purge_namespace(namespace.clone()))?;
                replica.run(Command::create_namespace(namespace.clone()))?;
                return replica.run(Command::set_quota(namespace.as_str(), u64::MAX)).map(drop);
            }
            Step::Wait(ms) => {
                wait(replica, ms);
                return Ok(());
            }
        };
        replica.run_as(&self.client, command).map(drop)
    }

    fn require(&self, replica: &Replica, chunk: &ChunkRef) -> Result<(), Failure> {
        Ok(ratoon_files::state::read::require_chunks(
            &replica.view(),
            Some(&self.client),
            std::slice::from_ref(chunk),
        )?)
    }

    /// Like `ShareFile`. Returns the root of the file.
    fn share(&self, replica: &mut Replica, place: &str) -> Result<ChunkRef, Failure> {
        let place = collection(place);
        let record = read::get(&replica.view(), &place, b"f", &Revision::Now)?;
        let record =
            record.ok_or_else(|| Failure::new(Code::RecordNotFound, "there is no file"))?;
        let roots = chunks_of(&record.content_type, &record.value)?;
        if let Some(add) =
            sharing::plan_sharing(&replica.view(), &self.client, &place.namespace, &roots)?
        {
            replica.run(FileCommand::Add(add))?;
        }
        Ok(roots[0].clone())
    }

    /// Like `ReadChunks`.
    fn read(&self, replica: &mut Replica, namespace: &Name, level: usize) -> Result<(), Failure> {
        let chunk = &self.tree[level];
        self.require(replica, &chunk.reference)?;
        if let Some(add) = sharing::plan_opening(&replica.view(), &self.client, namespace, chunk)? {
            replica.run(FileCommand::Add(add))?;
        }
        Ok(())
    }
}

fn steps_in(places: &'static [&'static str]) -> impl Strategy<Value = (&'static str, Step)> {
    use self::Step::*;
    use prop::sample::select;
    let step = prop_oneof![
        1 => (0..3_usize).prop_map(Send),
        1 => (0..3_usize).prop_map(Renew),
        1 => (0..3_usize).prop_map(Put),
        2 => (0..3_usize).prop_map(SendAndPut),
        1 => (1..3_usize).prop_map(ReadList),
        2 => select(places).prop_map(CloneTo),
        2 => select(places).prop_map(RenameTo),
        6 => select(&[Share, Download, Delete][..]),
        2 => select(&[Create, Truncate, Materialize, Drop, Purge, ReplaceNamespace][..]),
        3 => select(&[GRACE_MS / 2, GRACE_MS, DAY_MS][..]).prop_map(Wait),
    ];
    (select(places), step)
}

/// The charge of a namespace, and its deleted content that awaits the sweep.
fn charges(replica: &Replica, namespace: &str) -> (u64, u64) {
    let quota = ratoon_quotas::quota_of(&replica.view(), &name(namespace)).unwrap().unwrap();
    (quota.used_bytes, quota.deleted_bytes)
}

/// What an attacker who guesses `tree(1)` sees after each step, while the victim works with `tree(secret)`.
fn observe(secret: u8, steps: &[(&str, Step)]) -> Vec<String> {
    let mut replica = world();
    let attacker = Actor::new(&mut replica, "attacker", &["a=own", "b=own", "c=own"]);
    let readers =
        OWN_NAMESPACES.map(|own| Actor::new(&mut replica, own, &[&format!("{own}=read")]));
    let victim =
        Actor { tree: tree(secret), ..Actor::new(&mut replica, "victim", &["victim=own"]) };
    victim.act(&mut replica, "victim/x", Step::SendAndPut(2)).unwrap();
    let purges = OWN_COLLECTIONS.map(|place| (place, Step::Purge));
    let waits = [("a/x", Step::Wait(DAY_MS)); 8];
    let mut observed = Vec::new();
    for &(place, step) in steps.iter().chain(&purges).chain(&waits) {
        let is_read = matches!(step, Step::Share | Step::Download);
        let actor = match OWN_NAMESPACES.iter().position(|own| place.starts_with(own)) {
            None => &victim,
            Some(position) if is_read => &readers[position],
            Some(_) => &attacker,
        };
        let result = actor.act(&mut replica, place, step);
        let visible = readers.each_ref().map(|reader| reader.visible(&replica));
        let charges = OWN_NAMESPACES.map(|namespace| charges(&replica, namespace));
        let index = replica.state.applied();
        observed.push(format!("{place} {step:?}: {result:?} {visible:?} {charges:?} at {index}"));
    }
    assert_eq!(attacker.visible(&replica), [false; 3], "a claim has outlived all files");
    observed
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    #[ignore = "slow: make test-all"]
    fn a_tenant_observes_the_same_whether_or_not_a_stranger_has_its_content(
        top in 0..3_usize,
        transfer in prop::sample::select(&TRANSFERS[..]),
        later in prop::collection::vec(
            prop_oneof![4 => steps_in(&OWN_COLLECTIONS), 1 => steps_in(&FOREIGN_COLLECTIONS)],
            0..60,
        ),
    ) {
        let mut steps = vec![("a/x", Step::SendAndPut(top)), ("a/x", transfer)];
        steps.extend(later);
        let right = observe(1, &steps);
        let wrong = observe(2, &steps);
        for (right, wrong) in right.iter().zip(&wrong) {
            prop_assert_eq!(right, wrong);
        }
    }
}

#[test]
fn a_guess_that_is_moved_or_cloned_reveals_no_file() {
    for transfer in TRANSFERS {
        let steps = [("a/x", Step::SendAndPut(2)), ("a/x", transfer), ("b/y", Step::Download)];
        assert_eq!(observe(1, &steps), observe(2, &steps));
    }
}

/// `a/x` has a file, and `b/y` is its clone. Returns the owner of both, and a reader of the clone.
fn cloned_file() -> (Replica, Actor, Actor) {
    let mut replica = world();
    let owner = Actor::new(&mut replica, "owner", &["a=own", "b=own"]);
    let reader = Actor::new(&mut replica, "reader", &["b=read"]);
    owner.act(&mut replica, "a/x", Step::SendAndPut(2)).unwrap();
    owner.act(&mut replica, "a/x", Step::CloneTo("b/y")).unwrap();
    (replica, owner, reader)
}

#[test]
fn reading_a_clone_is_free_and_writes_only_the_first_time() {
    let (mut replica, owner, reader) = cloned_file();
    let before = charges(&replica, "b");
    reader.act(&mut replica, "b/y", Step::Download).unwrap();
    assert_eq!(charges(&replica, "b"), before);
    owner.act(&mut replica, "a/x", Step::Delete).unwrap();
    wait_long(&mut replica);
    let index = replica.state.applied();
    reader.act(&mut replica, "b/y", Step::Download).unwrap();
    assert_eq!(replica.state.applied(), index);
}

#[test]
fn a_reader_has_a_deleted_file_for_the_grace_time_and_cannot_extend_it() {
    let (mut replica, owner, reader) = cloned_file();
    let roots = [reader.tree[2].reference.clone()];
    let late = sharing::plan_sharing(&replica.view(), &reader.client, &name("b"), &roots)
        .unwrap()
        .unwrap();
    for place in ["b/y", "a/x"] {
        owner.act(&mut replica, place, Step::Purge).unwrap();
    }
    wait(&mut replica, 0);
    let before = used(&replica, "b");
    for top in [2, 2, 1, 1, 0, 0] {
        assert_eq!(add(&mut replica, "b", late.clone()).is_ok(), top == 2);
        for level in (0..=top).rev() {
            reader.read(&mut replica, &name("b"), level).unwrap();
        }
        assert!(used(&replica, "b") <= before);
        wait(&mut replica, GRACE_MS / 2);
    }
    assert_eq!(ratoon_files::state::read::storage(&replica.view()).unwrap().packs, 0);
}

#[test]
fn a_guest_cannot_confirm_a_later_write_to_the_source() {
    let mut replica = world();
    let guest = Actor::new(&mut replica, "guest", &["b=read"]);
    replica.run(clone_now("victim/x", "b/clone")).unwrap();
    for namespace in ["a", "victim"] {
        upload(&mut replica, namespace, &content(1)).unwrap();
        put_file(&mut replica, &format!("{namespace}/x"), &content(1)).unwrap();
    }
    replica.run(rename("a/x", "b/y")).unwrap();
    guest.act(&mut replica, "b/y", Step::Download).unwrap();
    replica.run(Command::purge_collection(collection("b/y"))).unwrap();
    wait_long(&mut replica);
    assert_eq!(guest.visible(&replica), [false; 3]);
}

#[test]
fn an_evicted_namespace_reads_its_file_again_and_leaves_nothing_behind() {
    let (mut replica, owner, reader) = cloned_file();
    reader.act(&mut replica, "b/y", Step::Download).unwrap();
    for number in 0..CHUNK_NAMESPACES_MAX {
        let namespace = format!("other-{number}");
        replica.run(Command::create_namespace(name(&namespace))).unwrap();
        upload_list(&mut replica, &namespace, list_of(&reader.tree[1])).unwrap();
    }
    assert_eq!(reader.visible(&replica), [true, false, false]);
    reader.act(&mut replica, "b/y", Step::Download).unwrap();
    wait_long(&mut replica);
    assert_eq!(reader.visible(&replica), [true; 3]);
    for place in ["b/y", "a/x"] {
        owner.act(&mut replica, place, Step::Purge).unwrap();
    }
    wait_long(&mut replica);
    assert_eq!(ratoon_files::state::read::storage(&replica.view()).unwrap().packs, 0);
}
