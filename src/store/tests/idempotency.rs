//! Commands with an idempotency key.

use ratoon_model::kv::Family;
use ratoon_store::Outcome;
use ratoon_store::apply::idempotency::IDEMPOTENCY_KEYS_MAX;
use ratoon_store::stored::{self, UsedKey};
use ratoon_store::tables::{KEYED_ANSWERS, USED_KEYS};
use ratoon_testkit::*;

fn with_clients() -> Replica {
    let mut replica = Replica::with_collection();
    for client in ["app", "other"] {
        replica.run(Command::create_client(name(client), [0; 32], Grants::admin())).unwrap();
    }
    replica
}

fn run(replica: &mut Replica, client: &str, key: &str, command: Command) -> Outcome {
    let client = Some(Principal { name: name(client), key: [0; 8] });
    let session = Some(SessionSequence::keyed(key.as_bytes()));
    replica.request(&Request { session, client, command })
}

fn count_in(name: &str) -> Command {
    write_to(
        name,
        write("n", Condition::Always, Action::Increment { by: 1, expiry: Default::default() }),
    )
}

#[test]
fn a_repeated_command_gets_its_first_outcome_whatever_came_between() {
    let mut replica = with_clients();
    let first = run(&mut replica, "app", "one", count_in("c"));
    run(&mut replica, "app", "two", count_in("c"));
    run(&mut replica, "other", "one", count_in("c"));
    assert_eq!(run(&mut replica, "app", "one", count_in("c")), first);
    assert_refused(
        run(&mut replica, "app", "one", put_to("c", "n", "0")).reply,
        Code::InvalidArgument,
    );
    replica.assert_shows("c", "n=3");
}

#[test]
fn a_refused_command_stays_refused() {
    let mut replica = with_clients();
    run(&mut replica, "app", "one", count_in("later"));
    replica.run(Command::create_collection(collection("later"))).unwrap();
    assert_refused(
        run(&mut replica, "app", "one", count_in("later")).reply,
        Code::CollectionNotFound,
    );
}

#[test]
fn a_key_is_forgotten_only_through_newer_keys_of_its_own_client() {
    let mut replica = with_clients();
    run(&mut replica, "app", "first", count_in("c"));
    run(&mut replica, "other", "first", count_in("c"));
    // As if the client had used all but one of its keys.
    let recent = USED_KEYS.encode_key(&(name("app"), IDEMPOTENCY_KEYS_MAX - 2));
    replica.put_row(Family::Meta, recent, stored::encode(&UsedKey(7)));
    for (next, count) in [("last", "n=3"), ("one too many", "n=5")] {
        run(&mut replica, "app", next, count_in("c"));
        run(&mut replica, "app", "first", count_in("c"));
        run(&mut replica, "other", "first", count_in("c"));
        replica.assert_shows("c", count);
    }
}

#[test]
fn a_dropped_client_leaves_no_keys() {
    let mut replica = with_clients();
    run(&mut replica, "app", "one", count_in("c"));
    run(&mut replica, "app", "two", Command::drop_client(name("app"))).reply.unwrap();
    assert_eq!(replica.count_in(&[&KEYED_ANSWERS, &USED_KEYS]), 0);
}
