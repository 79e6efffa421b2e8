use std::pin::pin;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;

use futures::FutureExt;
use md5::{Digest as _, Md5};
use proptest::prelude::*;

use super::*;
use crate::files::tests::noise;

/// A hasher beside that of the library. Its methods fail if they have to wait.
struct Compared {
    hasher: Md5Hasher,
    expected: Md5,
}

impl Compared {
    fn new(group: &Md5Group) -> Compared {
        Compared { hasher: group.hasher(), expected: Md5::new() }
    }

    fn group_of<const MEMBERS: usize>() -> [Compared; MEMBERS] {
        let group = Md5Group::new(1);
        array::from_fn(|_| Compared::new(&group))
    }

    fn update(&mut self, content: Bytes) {
        self.expected.update(&content);
        self.hasher.update(content).now_or_never().unwrap();
    }

    fn backlog_bytes(&self) -> usize {
        self.hasher.member.backlog_bytes()
    }

    fn check(self) {
        assert_eq!(self.hasher.finalize().now_or_never().unwrap(), self.expected.finalize()[..]);
    }
}

#[test]
fn a_lone_message_of_any_length_is_hashed_at_once() {
    for size in 0..4 * BLOCK_BYTES {
        let [mut lone] = Compared::group_of();
        lone.update(noise(size, size));
        assert_eq!(lone.backlog_bytes(), 0);
        lone.check();
    }
}

#[test]
fn the_length_in_the_padding_has_64_bits() {
    assert_eq!(padding((1 << 32) + 55), [0x80, 0xb8, 1, 0, 0, 8, 0, 0, 0][..]);
}

#[test]
fn a_member_that_ends_hashes_the_backlogs_of_seven_others() {
    let mut members = Compared::group_of::<{ LANES + 1 }>();
    for (seed, member) in members.iter_mut().enumerate() {
        member.update(noise(seed, KIB));
    }
    let [first, others @ ..] = members;
    first.check();
    assert_eq!(others.each_ref().map(Compared::backlog_bytes), [0, 0, 0, 0, 0, 0, 0, KIB]);
    others.into_iter().for_each(Compared::check);
}

#[test]
fn stalled_members_neither_delay_another_nor_let_its_backlog_grow() {
    let [mut busy, _stalled @ ..] = Compared::group_of::<LANES>();
    for seed in 0..6 {
        busy.update(noise(seed, MIB));
        assert!(busy.backlog_bytes() <= BACKLOG_BYTES_MAX);
    }
    busy.check();
}

#[test]
fn members_keep_a_backlog_only_if_they_outnumber_the_processors() {
    for (processors, expected) in [(3, KIB), (4, 0)] {
        let group = Md5Group::new(processors);
        let mut members = [(); 4].map(|()| Compared::new(&group));
        members[0].update(noise(0, KIB));
        assert_eq!(members[0].backlog_bytes(), expected);
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Hangs if a wake-up is lost.
fn block_on(work: impl Future<Output = ()>) {
    let mut work = pin!(work);
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    while work.as_mut().poll(&mut Context::from_waker(&waker)) == Poll::Pending {
        std::thread::park();
    }
}

#[test]
fn members_on_many_threads_get_their_own_digests() {
    let group = Md5Group::new(1);
    let upload = async |seed: usize| {
        let content = noise(seed, 20 * KIB + seed);
        let mut hasher = group.hasher();
        for piece in content.chunks(1_000) {
            hasher.update(content.slice_ref(piece)).await;
            std::thread::yield_now();
        }
        assert_eq!(hasher.finalize().await, Md5::digest(&content)[..]);
    };
    std::thread::scope(|threads| {
        for thread in 0..12 {
            threads.spawn(move || {
                for round in 0..20 {
                    block_on(upload(100 * thread + round));
                }
            });
        }
    });
    assert!(group.members.lock().is_empty());
}

#[derive(Clone, Debug)]
enum Action {
    Update(usize),
    Finalize,
    Cancel,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        8 => (0..300_usize).prop_map(Action::Update),
        1 => Just(Action::Finalize),
        1 => Just(Action::Cancel),
    ]
}

proptest! {
    #[test]
    fn a_digest_does_not_depend_on_what_other_members_do(
        actions in prop::collection::vec((0..12_usize, action()), 0..150),
    ) {
        let group = Md5Group::new(1);
        let mut members: [Option<Compared>; 12] = array::from_fn(|_| None);
        for (seed, (position, action)) in actions.into_iter().enumerate() {
            let mut member = members[position].take().unwrap_or_else(|| Compared::new(&group));
            match action {
                Action::Update(size) => {
                    member.update(noise(seed, size));
                    members[position] = Some(member);
                }
                Action::Finalize => member.check(),
                Action::Cancel => drop(member),
            }
        }
        members.into_iter().flatten().for_each(Compared::check);
    }
}
