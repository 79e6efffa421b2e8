//! The content digest: what it depends on, and what it ignores.

use ratoon_integrity::digest::{ContentDigest, DigestRun, content_digest};
use ratoon_model::kv::Family;
use ratoon_testkit::*;

fn digest(replica: &mut Replica) -> ContentDigest {
    content_digest(&replica.view()).unwrap()
}

/// The digests of two replicas that differ in one entry.
fn digests_of(one: Command, other: Command) -> (ContentDigest, ContentDigest) {
    let mut digests = [one, other].into_iter().map(|command| {
        let mut replica = Replica::with_collection();
        replica.put("k", "v");
        replica.run(command).unwrap();
        digest(&mut replica)
    });
    (digests.next().unwrap(), digests.next().unwrap())
}

#[test]
fn a_digest_depends_on_keys_values_and_content_types() {
    let written = |write: Write| Command::write(WriteBatch { writes: vec![write] });
    let typed =
        |content_type: &str| Write { action: Action::put("v", content_type), ..put("a", "") };
    for (one, other) in [
        (put("a", "1"), put("a", "2")),
        (put("a", "bc"), put("ab", "c")),
        (put("k", "v"), delete("k")),
        (typed("x"), typed("y")),
    ] {
        let (one, other) = digests_of(written(one), written(other));
        assert_ne!(one.digest, other.digest);
    }
}

#[test]
fn a_digest_covers_only_visible_versions() {
    let mut replica = Replica::with_collection();
    replica.edit("c", "k=old k=new");
    let before = digest(&mut replica);
    assert_eq!((before.records, before.bytes), (1, 4));
    // Garbage collection removes the hidden version.
    let rows = replica.rows(Family::Records);
    let (oldest, _) = rows.last_key_value().unwrap();
    replica.delete_row(Family::Records, oldest.clone());
    assert_eq!(content_digest(&replica.view()).unwrap(), before);
    // Flip one bit of the visible version.
    let (newest, value) = rows.first_key_value().unwrap();
    let mut corrupt = value.to_vec();
    *corrupt.last_mut().unwrap() ^= 1;
    replica.put_row(Family::Records, newest.clone(), corrupt);
    assert_ne!(content_digest(&replica.view()).unwrap().digest, before.digest);
}

#[test]
fn a_digest_ignores_the_wording_of_refusals() {
    use ratoon_store::stored::{self, Outcome, Session};
    let mut replica = Replica::with_collection();
    replica.run(Command::OPEN_SESSION).unwrap();
    let session = replica.state.applied();
    replica.run_in(session, 1, Command::drop_collection(collection("nope"))).reply.unwrap_err();
    let before = digest(&mut replica);
    let meta = replica.rows(Family::Meta);
    let (key, row) = meta.iter().find(|(key, _)| key[0] == 0x30).unwrap();
    let mut altered = |change: fn(&mut Session)| {
        let mut row: Session = stored::decode(row).unwrap();
        change(&mut row);
        replica.put_row(Family::Meta, key.clone(), stored::encode(&row));
        content_digest(&replica.view()).unwrap().digest
    };
    let rewording = altered(|session| match &mut session.outcome.as_mut().unwrap().outcome {
        Outcome::Failed { message, hint, .. } => {
            message.push_str(", as another release says");
            hint.clear();
        }
        other => panic!("{other:?} is not a refusal"),
    });
    assert_eq!(rewording, before.digest);
    assert_ne!(altered(|session| session.sequence += 1), before.digest);
}

#[test]
fn a_digest_ignores_dropped_collections() {
    let mut replica = Replica::with_collection();
    replica.put("k", "v");
    replica.run(Command::drop_collection(collection("c"))).unwrap();
    let empty = digest(&mut replica);
    assert_eq!((empty.records, empty.bytes), (0, 0));
}

#[test]
fn clones_do_not_multiply_the_work_of_a_digest_even_if_their_source_changes() {
    const VALUE_BYTES: usize = 100_000;
    let mut replica = Replica::with_collection();
    replica.put("large", &"v".repeat(VALUE_BYTES));
    for number in 0..20 {
        replica.put("small", &number.to_string());
        replica.run(clone_now("c", &format!("clone{number}"))).unwrap();
    }
    let view = replica.view();
    let mut run = DigestRun::new(&view).unwrap();
    let digest = run.step(&view, u64::MAX).unwrap().unwrap();
    assert_eq!(digest.records, 2 * 21);
    assert!(run.read_bytes() < 3 * VALUE_BYTES as u64, "{} bytes", run.read_bytes());
}

/// Has rows that only the clone `d` reads, in its own layer and in that of its source.
fn with_clone() -> Replica {
    let mut replica = Replica::new();
    replica.run(Command::create_collection(collection("c"))).unwrap();
    replica.edit("c", "a=old b=1");
    replica.run(clone_now("c", "d")).unwrap();
    replica.edit("c", "a=new");
    replica.edit("d", "own=1");
    replica.run(delete_range("d", "b", "c")).unwrap();
    replica
}

#[test]
fn a_digest_covers_every_row_that_a_clone_reads() {
    let mut replica = with_clone();
    let intact = digest(&mut replica).digest;
    for family in [Family::Records, Family::Ranges] {
        assert!(replica.count(family) > 0);
        for key in replica.rows(family).into_keys() {
            let mut corrupt = replica.fork();
            corrupt.delete_row(family, key);
            assert_ne!(digest(&mut corrupt).digest, intact);
        }
    }
}
