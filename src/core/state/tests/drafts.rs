//! Drafts: what a writer may do with them, and what it still may not.

use crate::limits::{DRAFT_AGE_MS_MAX, DRAFTS_DROPPED_MAX, DRAFTS_OPEN_MAX};
use crate::proto::v1;
use crate::state::testing::*;
use crate::state::{draft_name, read};

/// The collection `c`, and the writers `app` and `other`.
fn with_writers() -> Replica {
    let mut replica = Replica::with_history(60_000);
    replica.edit("c", "a=1 b=1");
    for client in ["app", "other"] {
        let grants = Grants::parse(&["default=write"]).unwrap();
        replica.run(Command::create_client(name(client), [0; 32], grants)).unwrap();
    }
    replica
}

fn run_as(replica: &mut Replica, client: &str, command: Command) -> Result<Reply, Failure> {
    let client = Some(Principal { name: name(client), key: [0; 8] });
    replica.request(&Request { client, session: None, command }).reply
}

/// Creates a draft as `app`, and returns its name without the namespace.
fn draft_of(replica: &mut Replica, source: &str) -> Result<String, Failure> {
    let source: CollectionName = source.parse().unwrap();
    let create = v1::CreateDraftRequest { collection: Some((&source).into()), session: None };
    let Reply::CollectionCreated { collection_id, .. } = run_as(replica, "app", create.into())?
    else {
        panic!("a draft is a collection");
    };
    Ok(draft_name(&source, "app", collection_id).name.to_string())
}

fn merge(draft: &str, step_rows: u32) -> Command {
    Command::merge_clone(collection(draft), OnConflict::Theirs, step_rows)
}

#[test]
fn a_writer_creates_merges_and_drops_its_draft() {
    for step_rows in [0, 1] {
        let mut replica = with_writers();
        let draft = draft_of(&mut replica, "c").unwrap();
        assert!(name(&draft).is_temporary());
        replica.edit(&draft, "a=2 b- c=2");
        replica.assert_shows("c", "a=1 b=1");
        run_as(&mut replica, "app", merge(&draft, step_rows)).unwrap();
        let began = replica.state.applied();
        // A merge in the background does not need the draft's name.
        run_as(&mut replica, "app", drop_with(&draft, Dependants::Refuse)).unwrap();
        replica.advance_merge(began, 20);
        replica.assert_shows("c", "a=2 c=2");
    }
}

#[test]
fn a_draft_gives_a_writer_none_of_the_rights_of_an_owner() {
    let mut replica = with_writers();
    let draft = draft_of(&mut replica, "c").unwrap();
    replica.run(clone_now("c", "d")).unwrap();
    for (client, command) in [
        ("other", merge(&draft, 0)),
        ("other", drop_with(&draft, Dependants::Refuse)),
        ("app", merge("d", 0)),
        ("app", drop_with("d", Dependants::Refuse)),
        ("app", drop_with(&draft, Dependants::Cascade)),
        ("app", drop_with(&draft, Dependants::Materialize)),
        ("app", rename(&draft, "kept")),
        ("app", set_history(&draft, 1)),
        ("app", truncate(&draft)),
        ("app", clone_now(&draft, "e")),
        ("app", create_tag(&draft, "t", Moment::Now)),
    ] {
        assert_refused(run_as(&mut replica, client, command), Code::PermissionDenied);
    }
    assert_refused(draft_of(&mut replica, "lab/c"), Code::PermissionDenied);
    assert_refused(draft_of(&mut replica, &draft), Code::InvalidArgument);
}

#[test]
fn a_draft_does_not_follow_its_source_into_a_foreign_namespace() {
    let mut replica = with_writers();
    let draft = draft_of(&mut replica, "c").unwrap();
    replica.run(Command::create_namespace(name("lab"))).unwrap();
    replica.run(Command::rename_collection(collection("c"), "lab/c".parse().unwrap())).unwrap();
    assert_refused(run_as(&mut replica, "app", merge(&draft, 0)), Code::PermissionDenied);
}

#[test]
fn the_merge_of_a_draft_is_rolled_back_at_the_step_that_exceeds_the_quota() {
    let mut replica = with_writers();
    // The source has 4 bytes, and the draft 30. Two of its three records fit once more.
    let quota = v1::SetQuotaRequest { namespace: "default".into(), bytes_max: 55, session: None };
    replica.run(quota).unwrap();
    let draft = draft_of(&mut replica, "c").unwrap();
    replica.edit(&draft, "x=123456789 y=123456789 z=123456789");
    assert_eq!(run_as(&mut replica, "app", merge(&draft, 1)), Ok(Reply::Started));
    assert_refused(replica.finish_merge(replica.state.applied()), Code::QuotaExceeded);
    replica.assert_shows("c", "a=1 b=1");
    let quota = read::quota_of(&replica.view(), &name("default")).unwrap().unwrap();
    assert_eq!(quota.used_bytes, 34);
}

#[test]
fn a_client_has_few_drafts_and_its_next_one_drops_those_it_has_abandoned() {
    let mut replica = with_writers();
    let drafts: Vec<_> =
        (0..DRAFTS_OPEN_MAX).map(|_| draft_of(&mut replica, "c").unwrap()).collect();
    assert_refused(draft_of(&mut replica, "c"), Code::LimitReached);
    replica.clock_ms += DRAFT_AGE_MS_MAX + 1;
    draft_of(&mut replica, "c").unwrap();
    assert_refused(replica.shown_at(&drafts[0], Moment::Now), Code::CollectionNotFound);
}

#[test]
fn dropped_drafts_count_until_they_are_collected() {
    let mut replica = with_writers();
    for _ in 0..DRAFTS_DROPPED_MAX {
        let draft = draft_of(&mut replica, "c").unwrap();
        replica.run(drop_with(&draft, Dependants::Refuse)).unwrap();
    }
    assert_refused(draft_of(&mut replica, "c"), Code::LimitReached);
    replica.run_steps_after(120_000);
    draft_of(&mut replica, "c").unwrap();
}
