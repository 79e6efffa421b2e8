//! Sessions: retries execute once, and the number of sessions is limited.

use ratoon_core::FEATURES;
use ratoon_model::limits::SESSIONS_MAX;
use ratoon_store::{State, read};
use ratoon_testkit::*;

fn open(replica: &mut Replica) -> u64 {
    session_in(replica.run(Command::OPEN_SESSION))
}

fn write_command(writes: Vec<Write>) -> Command {
    Command::write(WriteBatch { writes })
}

#[test]
fn a_repeated_command_returns_the_first_outcome_and_is_not_executed_again() {
    for writes_between in [false, true] {
        let mut replica = Replica::with_collection();
        let session = open(&mut replica);
        let command = write_command(vec![put("k", "1")]);
        let first = replica.run_in(session, 1, command.clone());
        replica.put("k", "2");
        if writes_between {
            replica.write_batch();
            replica.state = State::load(&replica.view(), FEATURES).unwrap();
        }
        let retried = replica.run_in(session, 1, command);
        assert_eq!(retried, first, "the version is that of the first execution");
        let record =
            read::get(&replica.view(), &collection("c"), b"k", &Revision::Now).unwrap().unwrap();
        assert_eq!(&record.value[..], b"2");
    }
}

#[test]
fn a_repeated_command_returns_the_first_refusal() {
    let mut replica = Replica::with_collection();
    let session = open(&mut replica);
    let version = replica.put("k", "1");
    let command = write_command(vec![write("k", Condition::Absent, put_action("2"))]);
    let first = replica.run_in(session, 1, command.clone());
    assert_refused(first.reply.clone(), Code::ConditionFailed);
    replica.write(vec![delete("k")]).unwrap();
    let retried = replica.run_in(session, 1, command.clone());
    assert_eq!(retried, first, "a retry returns the refusal, although the write would succeed now");
    assert!(version < first.index);
    assert!(replica.run_in(session, 2, command).reply.is_ok());
}

#[test]
fn only_a_later_command_of_a_known_session_is_executed() {
    let mut replica = Replica::with_collection();
    let session = open(&mut replica);
    let command = |value| write_command(vec![put("k", value)]);
    let first = replica.run_in(session, 5, command("1"));
    for (session, sequence, value, code) in [
        (session, 4, "1", Code::SequenceStale),
        (session, 5, "2", Code::InvalidArgument),
        (99, 1, "2", Code::SessionExpired),
    ] {
        assert_refused(replica.run_in(session, sequence, command(value)).reply, code);
    }
    assert_eq!(replica.run_in(session, 5, command("1")), first, "a retry is still answered");
    replica.assert_shows("c", "k=1");
    replica.run_in(session, 7, command("3")).reply.unwrap();
    replica.assert_shows("c", "k=3");
}

#[test]
#[ignore = "slow: make test-all"]
fn the_least_recently_used_session_is_evicted_first() {
    let mut replica = Replica::with_collection();
    let sessions: Vec<u64> = (0..SESSIONS_MAX).map(|_| open(&mut replica)).collect();
    let touch = |replica: &mut Replica, session, sequence| {
        replica.run_in(session, sequence, Command::COMPUTE_DIGEST).reply
    };
    // Use the two oldest sessions again, and then the oldest once more, with a retry.
    touch(&mut replica, sessions[0], 1).unwrap();
    touch(&mut replica, sessions[1], 1).unwrap();
    touch(&mut replica, sessions[0], 1).unwrap();
    open(&mut replica);
    assert_refused(touch(&mut replica, sessions[2], 1), Code::SessionExpired);
    touch(&mut replica, sessions[0], 1).unwrap();
    touch(&mut replica, sessions[1], 1).unwrap();
    touch(&mut replica, sessions[3], 1).unwrap();
    assert_eq!(replica.state.session_uses[""].len(), SESSIONS_MAX);
}

#[test]
fn opening_a_session_within_a_session_only_uses_up_a_sequence_number() {
    let mut replica = Replica::with_collection();
    let session = session_in(replica.run(Command::OPEN_SESSION));
    assert_eq!(session_in(replica.run_in(session, 2, Command::OPEN_SESSION).reply), session);
    assert_refused(replica.run_in(session, 1, put_to("c", "k", "late")).reply, Code::SequenceStale);
}
