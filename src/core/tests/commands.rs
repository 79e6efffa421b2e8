//! The rules of every command, in one table.

use std::mem::discriminant;
use std::time::Duration;

use prost::Message;
use prost::encoding::{WireType, encode_key};
use ratoon_core::FEATURES;
use ratoon_model::codec::encode_request;
use ratoon_model::limits::SLOT_BYTES_DEFAULT;
use ratoon_model::proto::internal::v1 as internal;
use ratoon_model::proto::v1;
use ratoon_model::types::{Action, Keyring, LayerId, TEST_LEVEL};
use ratoon_store::Plan;
use ratoon_testkit::*;
use ratoon_testkit::{acquire_lock, delete_range, purge, trim_changes};

// The functions of the commands have the same names.

/// A command, and its rules as `rules_of` shows them.
type Row = (Command, &'static str);

/// The grants that the command needs, its flags, and its line in the audit log.
fn rules_of(command: &Command) -> String {
    let plan = (FEATURES.plan)(command.clone()).unwrap();
    assert_eq!(FEATURES.stores_data(command), plan.stores_data(), "{command:?}");
    let mut rules = needed_grants(&plan);
    rules.extend(plan.stores_data().then(|| "stores".to_owned()));
    rules.extend(plan.rules.is_metered.then(|| "metered".to_owned()));
    if let Some(audit) = plan.rules.audit {
        let senders = if audit.is_routine_for_nodes { "clients" } else { "all" };
        let object = audit.object;
        rules.push(format!("{:?} of {senders}: {} <{object}>", audit.part, audit.action));
    }
    rules.join(", ")
}

/// Gives a client the grant that each refusal names, until the command is permitted.
fn needed_grants(plan: &Plan) -> Vec<String> {
    let mut needed: Vec<String> = Vec::new();
    loop {
        let grants = Grants::parse(&needed).unwrap();
        let client = RegisteredClient { grants, ..RegisteredClient::first([0; 32]) };
        let Err(refusal) = plan.permit(&client) else { return needed };
        let grant = refusal.message.rsplit(' ').next().unwrap().to_owned();
        assert!(!needed.contains(&grant), "{refusal}");
        needed.push(grant);
    }
}

fn named(text: &str) -> CollectionName {
    text.parse().unwrap()
}

#[rustfmt::skip]
fn records_and_collections() -> Vec<Row> {
    let c = || named("a/c");
    let d = || named("b/d");
    let clone = CloneCollection { source: c(), revision: Revision::Now, target: d(), settings: history(1) };
    let tag = CreateTag { collection: c(), tag: name("t"), revision: Revision::Now };
    vec![
        (put_to("c", "k", "v"), "default=write, stores, metered"),
        (patch_in("c", "k", "{}"), "default=write, stores, metered"),
        (Command::write([Write::delete(&c(), "k"), Write::delete(&d(), "k")].into()), "a=write, b=write, metered"),
        (delete_range("c", "a", "b"), r#"default=own, metered, Data of clients: delete range <default/c from "a" to "b">"#),
        (Command::OPEN_SESSION, ""),
        (Command::create_namespace(name("a")), "a=own, stores, Data of clients: create namespace <a>"),
        (Command::drop_namespace(name("a")), "a=own, Data of clients: drop namespace <a>"),
        (Command::clone_namespace(name("a"), name("b"), Revision::Now), "a=read, b=own, stores, Clones of clients: clone namespace <a to b>"),
        (Command::purge_namespace(name("a")), "a=own, Data of clients: purge namespace <a>"),
        (Command::purge_collection(c()), "a=own, Data of clients: purge collection <a/c>"),
        (Command::set_ttl("a/c", Duration::from_mins(1)), "a=own, Data of clients: configure collection <a/c: ttl 1m>"),
        (Command::set_ttl("a", Duration::ZERO), "a=own, Data of clients: configure namespace <a: no ttl>"),
        (internal::Expire::default().into(), "admin"),
        (Command::create_collection(c()), "a=own, stores, Data of clients: create collection <a/c>"),
        (Command::configure_collection(c(), history(1)), "a=own, Data of clients: configure collection <a/c>"),
        (Command::rename_collection(c(), d()), "a=own, b=own, Data of clients: rename collection <a/c to b/d>"),
        (Command::drop_collection(c()), "a=own, Data of clients: drop collection <a/c>"),
        (Command::drop_collection_with(c(), Dependants::Materialize), "a=own, stores, Data of clients: drop collection <a/c>"),
        (Command::clone_collection(clone), "a=read, b=own, stores, Clones of clients: clone collection <a/c to b/d>"),
        (Command::materialize_collection(c(), true), "a=own, stores, Data of clients: materialize collection <a/c>"),
        (Command::materialize_collection(c(), false), "a=own, Data of clients: materialize collection <a/c>"),
        (Command::create_tag(tag), "a=own, metered, Data of clients: create tag <a/c@t>"),
        (Command::drop_tag(c(), name("t")), "a=own, Data of clients: drop tag <a/c@t>"),
        (Command::set_quota("a", 0), "admin, Access of all: configure namespace <a: no quota>"),
        (Command::set_protection("a", true), "admin, Access of all: configure namespace <a: protected true>"),
        (Command::set_file_store("a", "s3://b"), r#"admin, Access of all: configure namespace <a: file store "s3://b">"#),
        (v1::ConfigureNamespaceRequest { namespace: "a".into(), quota_bytes: Some(1), ttl_ms: Some(60_000), ..Default::default() }.into(), "admin, Access of all: configure namespace <a: quota 1 B, ttl 1m>"),
        (expiring_tag("a/c", "tmp-t", Revision::Now, 1), "a=read, metered"),
        (Command::drop_tag(c(), name("tmp-t")), "a=read"),
        (acquire_lock(&lock_name("c", "k")), "default=write, stores, metered"),
        (lock_name("c", "k").renew_request(1).into(), "default=write"),
        (lock_name("c", "k").release_request(1).into(), "default=write"),
        (lock_name("c", "k").break_request().into(), "default=own, Data of clients: break lock <default/c \"k\">"),
    ]
}

#[rustfmt::skip]
fn changes_and_replications() -> Vec<Row> {
    let scope: Scope = "a/c".parse().unwrap();
    let text = || "a/c".to_owned();
    let slot = SetSlot::new(scope.clone(), name("s"), 0);
    let remote = |endpoints: &str| v1::Remote { name: "r".into(), endpoints: endpoints.into(), ..Default::default() };
    let start = |remote: &str, mirror| v1::StartReplicationRequest { scope: text(), source: "b/d".into(), remote: remote.into(), mirror, ..Default::default() };
    let change = |action| Command::change_replication(&scope, action);
    vec![
        (Command::set_slot(slot.clone()), "a=read, metered"),
        (Command::set_slot(SetSlot { lag_max: Duration::from_millis(1), ..slot.clone() }), "a=own, metered"),
        (Command::set_slot(SetSlot { bytes_max: SLOT_BYTES_DEFAULT + 1, ..slot }), "a=own, metered"),
        (Command::drop_slot(name("a"), name("s")), "a=read, metered, Data of clients: drop watch <a/s>"),
        (v1::BeginLoadRequest { collection: Some((&named("a/c")).into()), idle_ms: 1, ..Default::default() }.into(), "a=write, stores, metered, Data of clients: begin load <a/c>"),
        (v1::LoadRequest { namespace: "a".into(), ..Default::default() }.into(), "a=write, metered"),
        (v1::LoadRequest { namespace: "a".into(), ..ratoon_model::proto::loaded_to(vec![("k".into(), Action::Delete)]).unwrap() }.into(), "a=write, stores, metered"),
        (v1::EndLoadRequest { namespace: "a".into(), ..Default::default() }.into(), "a=write"),
        (v1::CancelMergeRequest { namespace: "a".into(), which: Some(v1::cancel_merge_request::Which::Target("c".into())), session: None }.into(), "a=write, metered, Data of clients: cancel merge <a/c>"),
        (Command::merge_clone(named("a/c"), OnConflict::Refuse, 0), "a=own, stores, metered, Data of clients: merge clone <a/c>"),
        (MergeOptions { update: true, ..Default::default() }.request(&"a".parse().unwrap()).into(), "a=own, stores, metered, Data of clients: update clone <a>"),
        (Command::restore(&named("a/c"), Revision::Now, 0), "a=own, stores, metered, Data of clients: restore <a/c>"),
        (v1::RevertRequest { scope: text(), index: 7, ..Default::default() }.into(), "a=own, stores, metered, Data of clients: revert <a/c@7>"),
        (v1::RestoreRequest { scope: text(), source: "b/c".into(), start: "k".into(), ..Default::default() }.into(), r#"a=own, b=own, stores, metered, Data of clients: restore <a/c from "k" to "">"#),
        (Command::set_remote(remote("r:1"), false), "admin, Access of all: set remote <r>"),
        (Command::set_remote(remote(""), false), "admin, Access of all: drop remote <r>"),
        (Command::resume_remote(name("r")), "admin, Access of all: resume remote <r>"),
        (start("", false).into(), "a=own, metered, Data of clients: receive push <a/c>"),
        (start("r", false).into(), "admin, metered, Data of clients: fetch <r:b/d to a/c>"),
        (start("r", true).into(), "admin, metered, Data of clients: create mirror <r:b/d to a/c>"),
        (change(ReplicationAction::Promote), "admin, metered, Data of clients: promote mirror <a/c>"),
        (change(ReplicationAction::ForcePromote), "admin, metered, Data of clients: promote mirror by force <a/c>"),
        (change(ReplicationAction::CancelPromotion), "admin, metered, Data of clients: cancel promotion <a/c>"),
        (change(ReplicationAction::Drop), "a=own, metered, Data of clients: drop replication <a/c>"),
        (change(ReplicationAction::Fence), "a=own, metered, Data of clients: fence <a/c>"),
        (change(ReplicationAction::Pause), "admin, metered, Data of clients: pause mirror <a/c>"),
        (change(ReplicationAction::Resume), "admin, metered, Data of clients: resume mirror <a/c>"),
        (change(ReplicationAction::Verify), "a=own, metered"),
        (internal::ReceivePage { scope: text(), ..Default::default() }.into(), "a=write, stores, metered"),
        (start("", true).into(), "a=write, metered, Data of clients: receive mirror <a/c>"),
        (v1::StartPushRequest { remote: "r".into(), replication: Some(start("", true)), ..Default::default() }.into(), "admin, Data of clients: create mirror <b/d to r:a/c>"),
        (v1::DropPushRequest { remote: "r".into(), scope: text(), session: None }.into(), "admin, Data of clients: drop replication <r:a/c>"),
        (internal::ReportPush { remote: "r".into(), scope: text(), ..Default::default() }.into(), "admin"),
        (internal::ReplicationProgress { scope: text(), ..Default::default() }.into(), "a=write, metered"),
        (internal::ReportReplicationFailure { scope: text(), ..Default::default() }.into(), "admin, metered"),
        (internal::Fence { scope: text(), epoch: None, slot: "s".into() }.into(), "a=own, metered, Data of clients: fence <a/c>"),
        (internal::Upload { scope: text(), end_step: None }.into(), "a=own, metered, Data of clients: receive push <a/c>"),
        (internal::Upload { scope: text(), end_step: Some(1) }.into(), "a=own, metered"),
    ]
}

#[rustfmt::skip]
fn files_and_garbage() -> Vec<Row> {
    let add = || internal::AddChunks { namespace: "a".into(), ..Default::default() };
    let new_pack = || internal::AddChunks { pack: Some(Default::default()), ..add() };
    let backup = v1::SetBackupRequest { url: "s3://b".into(), action: v1::BackupAction::Create.into(), ..Default::default() };
    vec![
        (FileCommand::Add(add()).into(), "a=write, metered"),
        (FileCommand::Add(new_pack()).into(), "a=write, stores, metered"),
        (FileCommand::Hold(Default::default()).into(), "admin, metered"),
        (FileCommand::Sweep(Default::default()).into(), "admin, metered"),
        (FileCommand::SetS3Key(internal::S3Key { client: "app".into(), ..Default::default() }).into(), "admin, metered, Access of all: create s3 key <app>"),
        (FileCommand::PlacePrefix(internal::PlacePrefix { namespace: "a".into(), prefix: "p".into() }).into(), "a=own, metered"),
        (FileCommand::DropBucket(internal::DropBucket { namespace: "a".into(), ..Default::default() }).into(), "a=own, metered, Data of clients: drop namespace <a>"),
        (BackupCommand::Set(backup).into(), "admin, Access of all: set backup <s3://b (Create)>"),
        (BackupCommand::Start("s3://b".into()).into(), "admin"),
        (BackupCommand::Report(Default::default()).into(), "admin"),
        (purge(LayerId(1), "", ""), "admin"),
        (trim_changes(LayerId(1), 1), "admin"),
        (TrimTimes { to_ms: 1 }.into(), "admin"),
        (CopyBelow::default().into(), "admin, stores"),
        (Command::end_copy(LayerId(1), true), "admin"),
        (internal::AdvanceLayer::default().into(), "admin"),
        (internal::AdvanceMerge::default().into(), "admin, stores"),
        (internal::AdvanceMerge { is_disk_full: true, ..Default::default() }.into(), "admin"),
    ]
}

#[rustfmt::skip]
fn clients_and_cluster() -> Vec<Row> {
    let app = || name("app");
    let node = NodeId(2);
    let repair = v1::Repair { node: 2, event: "began".into(), reason: "corruption".into(), ..Default::default() };
    vec![
        (Command::create_client(app(), [1; 32], Grants::admin()), "admin, Access of all: create client <app with admin>"),
        (Command::update_client(app(), Some([1; 32]), Some(Grants::admin()), Some(true)), "admin, Access of all: update client <app with admin with a new key disabled>"),
        (Command::drop_client(app()), "admin, Access of all: drop client <app>"),
        (internal::CreateAccessToken { client: "web".into(), secret_hash: vec![1; 32].into(), ttl_ms: 1, grants: vec![] }.into(), "admin, Data of clients: create access token <0101010101010101 of web>"),
        (v1::RevokeAccessTokenRequest { client: "web".into(), id: "01".repeat(8), session: None }.into(), "admin, Data of clients: revoke access token <0101010101010101 of web>"),
        (Command::create_token([1; 32], Duration::from_millis(1), false, String::new()), "admin, Access of all: create token <0101010101010101>"),
        (Command::revoke_token(TokenId([1; 8])), "admin, Access of all: revoke token <0101010101010101>"),
        (Command::redeem_token([1; 32], addresses("two"), join_keys()), "admin"),
        // The fingerprint of an empty certificate.
        (Command::rotate_authority(Keyring::default()), "admin, Access of all: rotate ca <af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262>"),
        (internal::RecordRival { epoch: 7 }.into(), "admin"),
        (internal::RecordFork::default().into(), "admin"),
        (internal::AdvanceIncarnation::default().into(), "admin"),
        (Command::set_node_addresses(node, addresses("two")), "admin"),
        (Command::set_priority(node, -1), "admin, Access of all: set priority <-1 of node 2>"),
        (Command::add_learner(node), "admin"),
        (Command::promote_node(node), "admin, Access of clients: promote node <2>"),
        (Command::remove_node(node), "admin, Access of all: remove node <2>"),
        (Command::set_pin(node, 1, None), "admin"),
        (Command::release_pin(node), "admin"),
        (Command::step_clock(1, false), "admin"),
        (Command::step_clock(0, true), "admin, Access of clients: confirm clock <>"),
        (internal::RaiseFeatureLevel { level: 5, confirmed: vec![1] }.into(), "admin"),
        (Command::COMPUTE_DIGEST, "operate"),
        (ScrubCommand::Start(Default::default()).into(), "operate"),
        (ScrubCommand::Advance(Default::default()).into(), "operate"),
        (ScrubCommand::Repair(repair).into(), "operate"),
    ]
}

/// An empty command of each kind. The decoder finds them, so the list stays in sync with the oneof.
fn all_kinds() -> impl Iterator<Item = Command> {
    (1..1_000).filter_map(|field| {
        let mut bytes = Vec::new();
        encode_key(field, WireType::LengthDelimited, &mut bytes);
        bytes.push(0);
        internal::Request::decode(&bytes[..]).ok()?.command
    })
}

pub(super) fn table() -> Vec<Row> {
    [
        records_and_collections(),
        changes_and_replications(),
        files_and_garbage(),
        clients_and_cluster(),
    ]
    .concat()
}

#[test]
fn every_command_has_the_permissions_and_the_audit_line_of_the_table() {
    let table = table();
    for (command, expected) in &table {
        assert_eq!(rules_of(command), *expected, "{command:?}");
    }
    // `tests/security/bad_input/access.rs` tries the command of every method by itself.
    let is_of_method = |kind: &Command| {
        ratoon_api::rpc::METHODS
            .iter()
            .any(|it| format!("{kind:?}").starts_with(&format!("{}(", it.name)))
    };
    for kind in all_kinds().filter(|kind| !is_of_method(kind)) {
        let has_row = table.iter().any(|(command, _)| discriminant(command) == discriminant(&kind));
        assert!(has_row, "add {kind:?} to the table");
    }
}

#[test]
fn commands_that_may_change_nothing_are_audited_only_if_they_do() {
    let mut replica = Replica::new();
    replica.enrol("two");
    let repair = v1::Repair {
        node: 2,
        event: "began".into(),
        reason: "corruption".into(),
        ..Default::default()
    };
    let raise = internal::RaiseFeatureLevel { level: TEST_LEVEL, confirmed: vec![1, 2] };
    for command in [
        raise.into(),
        ScrubCommand::Repair(repair).into(),
        ScrubCommand::Start(Default::default()).into(),
    ] {
        let command: Command = command;
        replica.run(command.clone()).unwrap();
        replica.run(command).unwrap();
    }

    let entries = ratoon_store::read::log::audit(&replica.view(), Index::MAX).unwrap().entries;
    let actions = Vec::from_iter(entries.iter().map(|entry| entry.action.as_str()));
    assert_eq!(
        actions,
        ["start scrub", "repair node", "finalize upgrade", "join node", "create token"]
    );
}

#[test]
fn every_request_is_encoded_like_the_generated_message() {
    let session = Some(SessionSequence { session: 5, sequence: 6 });
    let client = Some(Principal { name: name("app"), key: 7_u64.to_le_bytes() });
    for (command, _) in table() {
        let request = Request { session, client: client.clone(), command: command.clone() };
        let command = Some(command);
        let client = "app".to_owned();
        let message = internal::Request { session, command, client, client_key: 7 };
        assert_eq!(encode_request(&request), message.encode_to_vec());
    }
}

#[test]
fn equivalent_requests_are_admitted_as_the_same_command() {
    let admitted =
        |command| FEATURES.admit(command, &RegisteredClient::first([0; 32])).unwrap().command;
    let without_settings = v1::CreateCollectionRequest {
        collection: Some((&named("a/c")).into()),
        ..Default::default()
    };
    assert_eq!(admitted(without_settings.into()), Command::create_collection(named("a/c")));
    let remote =
        Some(v1::Remote { name: "r".into(), endpoints: "r:1".into(), ..Default::default() });
    let resume = v1::SetRemoteRequest { remote, replace: true, resume: true, ..Default::default() };
    assert_eq!(admitted(resume.into()), Command::resume_remote(name("r")));
}
