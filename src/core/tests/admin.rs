//! Tests on a cluster in memory. It has no Raft and no node that lags; the simulation has both.

use std::time::Duration;

use futures::future::pending;
use ratoon_core::admin::*;
use ratoon_model::types::{
    Addresses, Code, Command, ConfState, Failure, Grants, Issued, JoinKeys, Keyring,
    MembershipChange, Name, NodeId, RegisteredClient, Release, Role, Term, UnixTime, Validity,
};
use ratoon_raft::RaftStatus;
use ratoon_store::read;
use ratoon_testkit::{Cluster, noise};

const DAY_MS: u64 = 24 * 3_600_000;
const SECRET_HASH: [u8; 32] = [5; 32];
const KEY: [u8; 32] = [9; 32];

fn administrator() -> RegisteredClient {
    RegisteredClient::first([0; 32])
}

fn register(cluster: &Cluster, name: &Name, key: [u8; 32]) -> RegisteredClient {
    let host = cluster.host();
    cluster.machine.run(register_administrator(&host, || Ok((name.clone(), key)))).unwrap();
    RegisteredClient::clone(&host.live().register().clients[name])
}

fn disable(cluster: &Cluster, name: &Name) {
    cluster.run(Command::update_client(name.clone(), None, None, Some(true))).unwrap();
}

fn with_token() -> Cluster {
    let cluster = Cluster::of(1);
    let token = NewToken {
        secret_hash: SECRET_HASH,
        ttl: Duration::from_secs(1),
        learner: false,
        host: String::new(),
    };
    cluster.machine.run(create_token(&cluster.host(), &administrator(), None, token)).unwrap();
    cluster
}

fn join(cluster: &Cluster, secret_hash: [u8; 32], host: &str) -> Result<Enrolled, Failure> {
    let at = |port: u16| format!("{host}:{port}");
    let addresses = Addresses { raft: at(1), bulk: at(2), api: at(3), ..Default::default() };
    let enrollment = Enrollment {
        secret_hash,
        key_hash: KEY,
        addresses,
        is_from_other_machine: true,
        levels: Release::THIS.levels,
    };
    cluster.machine.run(enroll(&cluster.host(), enrollment, |keyring| {
        let rotations = keyring.rotations;
        let key = KEY.to_vec().into();
        Ok(JoinKeys { sponsor: 1, rotations, key, ..JoinKeys::default() })
    }))
}

#[test]
fn neither_a_repeated_nor_a_refused_enrollment_costs_an_entry() {
    let cluster = with_token();
    let node = NodeId(2);
    assert_eq!(join(&cluster, SECRET_HASH, "new"), Ok(Enrolled { node, is_repeated: false }));
    let applied = read::applied(&*cluster.view()).unwrap();
    assert_eq!(join(&cluster, SECRET_HASH, "new"), Ok(Enrolled { node, is_repeated: true }));
    assert_eq!(join(&cluster, [6; 32], "new").unwrap_err().code, Code::TokenUnknown);
    assert_eq!(read::applied(&*cluster.view()).unwrap(), applied);
}

#[test]
fn a_node_with_packs_that_others_lack_is_not_removed_without_force() {
    let cluster = Cluster::of(3);
    cluster.cut_off(2, true);
    cluster.write_file("f", &noise(1, 600));

    let removed =
        cluster.machine.run(remove_node(&cluster.host(), &administrator(), NodeId(2), false));
    assert!(removed.unwrap_err().hint.contains("--force"));
}

#[test]
fn another_machine_may_not_join_with_a_loopback_address() {
    let refused = join(&with_token(), SECRET_HASH, "127.0.0.1").unwrap_err();
    assert_eq!(refused.code, Code::MembershipRefused);
}

#[test]
fn a_machine_without_data_gets_a_token_unless_a_running_node_has_its_address() {
    let cluster = Cluster::of(3);
    let readmit = |address: &str| {
        cluster.machine.run(readmit(&cluster.host(), address, SECRET_HASH)).map(drop)
    };
    for node in read::nodes(&*cluster.view()).unwrap() {
        assert_eq!(readmit(&node.addresses.api).unwrap_err().code, Code::MembershipRefused);
    }
    readmit("new:3").unwrap();
    assert_eq!(join(&cluster, SECRET_HASH, "new").unwrap().node, NodeId(4));
}

#[test]
fn a_local_administrator_takes_its_name_back() {
    let cluster = Cluster::of(1);
    let name = Name::of_local_administrator(NodeId(1));
    cluster.run(Command::create_client(name.clone(), [1; 32], Grants::default())).unwrap();
    disable(&cluster, &name);
    let client = register(&cluster, &name, KEY);
    assert!(client.is_administrator() && client.key == KEY, "{client:?}");
}

#[test]
fn an_administrator_that_waits_for_its_registration_may_try_again() {
    let cluster = Cluster::of(1);
    let name = Name::of_local_administrator(NodeId(1));
    let credentials = Credentials { name: &name, key_hash: &KEY, validity: Validity::Valid };
    let code = |is_waiting| {
        let host = cluster.host();
        cluster.machine.run(authenticate(&host, credentials, || is_waiting)).unwrap_err().code
    };
    assert_eq!([code(true), code(false)], [Code::NotReady, Code::Unauthenticated]);
}

#[test]
fn an_outdated_certificate_with_an_unknown_key_reveals_no_name() {
    let cluster = Cluster::of(1);
    let message = |name: &str| {
        let host = cluster.host();
        let name = Name::parse("client", name).unwrap();
        let credentials = Credentials { name: &name, key_hash: &KEY, validity: Validity::Outdated };
        let refused = cluster.machine.run(authenticate(&host, credentials, || false));
        refused.unwrap_err().message.replace(name.as_str(), "NAME")
    };
    assert_eq!(message("admin"), message("other"));
}

#[test]
fn a_denial_stands_only_if_the_grants_are_still_the_same() {
    let cluster = Cluster::of(1);
    let confirm =
        |client: &RegisteredClient| cluster.machine.run(confirm_denial(&cluster.host(), client));
    assert_eq!(confirm(&administrator()), Ok(()));
    let earlier = RegisteredClient { grants: Grants::default(), ..administrator() };
    assert_eq!(confirm(&earlier).unwrap_err().code, Code::Unavailable);
}

#[test]
fn a_client_that_was_disabled_after_its_authentication_changes_no_membership() {
    let cluster = Cluster::of(2);
    let name = Name::parse("client", "former").unwrap();
    let client = register(&cluster, &name, KEY);
    disable(&cluster, &name);
    let host = cluster.host();
    let change = MembershipChange::Remove(NodeId(2));
    let refused = cluster.machine.run(change_membership(&host, &client, change));
    assert_eq!(refused.unwrap_err().code, Code::Unauthenticated);
}

#[test]
fn the_successor_of_a_leader_is_the_other_voter_with_the_longest_log() {
    let conf_state = ConfState { voters: vec![1, 2, 3], learners: vec![4], ..ConfState::default() };
    let node = NodeId(1);
    let role = Role::Leader;
    let leading = RaftStatus { role, term: Term(1), leader: Some(node), conf_state, elections: 1 };
    let matched = [(1, 9), (2, 8), (3, 7), (4, 9)].map(|(id, index)| (NodeId(id), index));
    assert_eq!(successor(node, &leading, &matched), Some(NodeId(2)));
    assert_eq!(successor(node, &leading, &matched[..1]), None);
    assert_eq!(successor(node, &RaftStatus { role: Role::Follower, ..leading }, &matched), None);
}

#[test]
fn work_is_given_up_at_its_time_limit() {
    let cluster = Cluster::of(1);
    let host = cluster.host();
    let began = cluster.host().instant();
    assert_eq!(
        cluster.machine.run(within(&host, Duration::from_millis(70), pending::<()>())),
        None
    );
    assert_eq!(host.instant() - began, Duration::from_millis(70));
}

#[test]
fn a_renewal_is_due_after_30_days_a_rotation_or_a_wrong_clock() {
    use ratoon_model::types::Validity::*;
    let keyring = Keyring::default();
    let issued = Issued::new(&keyring, UnixTime::from_millis(1000 * DAY_MS));
    for (day, expected) in
        [(1000, Valid), (1029, Valid), (1031, RenewalDue), (1090, Outdated), (600, RenewalDue)]
    {
        assert_eq!(
            issued.validity(&keyring, UnixTime::from_millis(day * DAY_MS)),
            expected,
            "day {day}"
        );
    }
    assert_eq!(
        issued.validity(&Keyring { rotations: 1, ..keyring }, UnixTime::from_millis(1000 * DAY_MS)),
        RenewalDue
    );
}

#[test]
fn a_node_keeps_its_certificate_until_the_renewal_is_due() {
    let cluster = Cluster::of(1);
    let cache = CertificateCache::default();
    let host = cluster.host();
    let current = |next: u8| cache.current(&host, |_, _| Ok(next)).unwrap();
    assert_eq!([current(1), current(2)], [1, 1]);
    cluster.machine.pass(31 * DAY_MS);
    assert_eq!([current(3), current(4)], [3, 3]);
    let client = administrator();
    let rotation = rotate_authority(&host, &client, None, Duration::ZERO, |keyring, _| {
        Ok(Keyring { rotations: keyring.rotations + 1, ..keyring.clone() })
    });
    cluster.machine.run(rotation).unwrap();
    assert_eq!(current(5), 5);
}
