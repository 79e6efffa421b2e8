//! Every command against protected namespaces.

use std::time::Duration;

use ratoon_model::proto::v1;
use ratoon_store::read;
use ratoon_testkit::*;

use crate::commands::table;

/// The table of commands names these namespaces.
const NAMESPACES: [&str; 3] = ["default", "a", "b"];

/// `a/c` has a tag, and is a clone of `free/c` with a TTL.
fn prepared() -> Replica {
    let mut replica = Replica::with_records();
    for namespace in ["a", "b", "free"] {
        replica.run(Command::create_namespace(name(namespace))).unwrap();
    }
    replica.run(create_with_history("free/c", 60_000)).unwrap();
    replica.edit("free/c", "k=1");
    replica.run(clone_now("free/c", "a/c")).unwrap();
    replica.run(create_tag("a/c", "t", Revision::Now)).unwrap();
    replica.edit("a/c", "k=2");
    replica.run(Command::set_ttl("a/c", Duration::from_secs(1))).unwrap();
    replica.run(create_with_history("b/dropped", 60_000)).unwrap();
    replica.run(Command::drop_collection(collection("b/dropped"))).unwrap();
    replica
}

/// All that the protection covers.
fn covered(replica: &Replica) -> Vec<String> {
    let mut found = Vec::new();
    for namespace in NAMESPACES {
        let Ok(collections) = listed(replica, Some(&name(namespace))) else { continue };
        found.push(namespace.to_owned());
        for listed in collections {
            let full = format!("{namespace}/{}", listed.name.unwrap().name);
            let tags = read::list_tags(&replica.view(), &collection(&full)).unwrap();
            found.push(format!("{full} {} {:?} {tags:?}", replica.shown(&full), listed.settings));
        }
    }
    found
}

/// Changes that the table lacks, or that fail there for another reason.
fn further_changes() -> Vec<Command> {
    vec![
        drop_with("free/c", Dependants::Cascade),
        rename("free/c", "b/c"),
        rename("a/c", "free/d"),
        create_with_history("b/new", 0),
        restore_dropped("b/dropped"),
        Command::drop_namespace(name("b")),
        Command::restore(&collection("a/c"), Revision::Tag(name("t")), 0),
    ]
}

#[test]
fn no_command_but_a_merge_changes_a_protected_namespace() {
    let mut protected = prepared();
    for namespace in NAMESPACES {
        protected.run(Command::set_protection(namespace, true)).unwrap();
    }
    let mut lifted = protected.fork();
    for namespace in NAMESPACES {
        lifted.run(Command::set_protection(namespace, false)).unwrap();
    }
    let before = covered(&protected);
    let mut changes = 0;
    for command in table().into_iter().map(|(command, _)| command).chain(further_changes()) {
        let outcome = |replica: &Replica| {
            let mut replica = replica.fork();
            let refusal = replica.run(command.clone()).err().map(|failure| failure.code);
            // A cluster that has stopped as a copy refuses the steps too.
            if !matches!(command, Command::RecordFork(_)) {
                replica.run_steps_after(120_000);
            }
            (refusal, covered(&replica))
        };
        let (refusal, after) = outcome(&protected);
        assert_eq!(after, before, "{command:?}");
        let begins_change = matches!(
            command,
            Command::BeginLoad(_) | Command::StartReplication(_) | Command::Upload(_)
        );
        let (_, after_if_lifted) = outcome(&lifted);
        if begins_change || after_if_lifted != before {
            assert_eq!(refusal, Some(Code::ReadOnly), "{command:?}");
            changes += 1;
        }
    }
    assert!(changes >= 25, "only {changes} commands would have changed something");
}

#[test]
fn a_protected_namespace_can_be_tagged_cloned_checked_and_merged_into() {
    let mut replica = Replica::with_records();
    replica.run(Command::set_protection("default", true)).unwrap();
    replica.run(create_tag("c", "v1", Revision::Now)).unwrap();
    replica.write(vec![write("a", Condition::Always, Action::Check)]).unwrap();
    assert_refused(replica.run(create_with_history("c", 0)), Code::AlreadyExists);
    replica.run(Command::clone_namespace(name("default"), name("pr"), Revision::Now)).unwrap();
    replica.edit("pr/c", "a=2");
    replica.run(Command::merge_clone(collection("pr/c"), OnConflict::Refuse, 0)).unwrap();
    replica.assert_shows("c", "a=2 b=1 c=1");
}

#[test]
fn a_namespace_cannot_be_protected_while_a_change_is_in_flight() {
    let mut replica = Replica::with_records();
    let before = Revision::Index(replica.state.applied());
    replica.edit("c", "a=2 b=2");
    let began = replica.begin_merge(Command::restore(&collection("c"), before, 1));
    assert_refused(replica.run(Command::set_protection("default", true)), Code::CollectionBusy);
    replica.finish_merge(began).unwrap();
    replica.run(Command::set_protection("default", true)).unwrap();
}

#[test]
fn the_settings_of_a_namespace_change_together_or_not_at_all() {
    let mut replica = Replica::with_records();
    replica.run(Command::clone_namespace(name("default"), name("pr"), Revision::Now)).unwrap();
    let request = |namespace: &str, is_protected| v1::ConfigureNamespaceRequest {
        namespace: namespace.to_owned(),
        quota_bytes: Some(1 << 20),
        is_protected: Some(is_protected),
        ttl_ms: Some(60_000),
        ..Default::default()
    };

    assert_refused(replica.run(request("pr", true)), Code::ReadOnly);
    assert_refused(replica.run(request("p*", false)), Code::InvalidArgument);
    assert_eq!(ratoon_quotas::list_quotas(&replica.view(), 0).unwrap(), []);
    replica.edit("pr/c", "a=2");

    replica.run(Command::set_protection("pr", true)).unwrap();
    replica.run(request("pr", false)).unwrap();
    let pr = read::list_namespaces(&replica.view()).unwrap().remove(1);
    assert!(!pr.is_protected && pr.expires_unix_ms.is_some(), "{pr:?}");
}
