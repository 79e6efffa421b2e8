//! Every command that destroys data either says how to undo it, or asks first. A new command must be
//! added to one of the lists here.

mod interrupted;

use std::collections::BTreeSet;

use futures::TryStreamExt;
use ratoon_client::{Code, Failure, Record, ScanOptions};
use ratoon_core::features::files::FILE_TYPE;

use super::command_line_rules::{CALLING, HARMLESS, LOCAL, examples, is_example_of, names};
use crate::data::merges::script;
use crate::security::bad_input::callers::runtime;
use crate::support::Cluster;

/// Commands that print how to undo them. After `SETUP`, each removes or overwrites a record of `a/b`.
const UNDOABLE: &[&str] = &[
    "put a/b k new --json",
    "put a/b k --file large --json",
    "patch a/b j '{\"id\":null}' --json",
    "copy a/b j a/b k",
    "copy a/b d a/b e -r",
    "move a/b j a/b k",
    "move a/b d a/b e -r",
    "delete a/b d -r",
    "delete a/b k",
    "delete a/b '$ k'",
    "delete a/b --range j l",
    "delete a/b --all",
    "collection drop a/b --detach",
    "collection drop a/b --cascade",
    "namespace drop a --recursive",
    "import lines a/b --key id --replace --max-removed 100%",
    "import lines a/b --key id --replace --max-removed 100% --non-atomic",
    "merge a/c",
    "revert a/b@$(cat imported) --theirs",
    "restore a/b@t",
    "restore a/@t",
    "restore a/b --from $PWD/backups --key-file key",
];

/// Commands that cannot be undone, each with a part of its preview after `SETUP`.
const FINAL: &[(&str, &str)] = &[
    ("collection drop a/b --cascade --purge", "drop a/c with 5 records"),
    ("namespace drop a --recursive --purge", "drop a/b with 6 records"),
    ("collection drop a/forgetful", "drop a/forgetful with 1 record"),
    ("delete a/forgetful --all", "delete 1 record in a/forgetful"),
    ("move a/b d a/forgetful e -r", "all of 1 record in a/forgetful"),
    (
        "import lines a/forgetful --key id --replace --max-removed 1 --non-atomic",
        "all of 1 record in a/forgetful",
    ),
    ("watch a/b --name w --drop", "drop the watch w"),
    ("client drop app", "drop the client app"),
    ("collection set a/b --history 1m", "more than 1m ago"),
    ("collection set a/b --undo 1d", "more than 1d ago"),
    ("collection set a/c --ttl 1h", "purge a/c in 1h"),
    ("namespace set branch --ttl 1h", "purge branch in 1h"),
    ("tag drop a/b t", "drop the tag a/b@t"),
    ("mirror promote far/b --force", "give up the writes to self:a/b"),
    ("backup prune $PWD/backups", "older than 30d"),
    ("backup create $PWD/backups --keep 1h", "older than 1h"),
    ("backup schedule $PWD/backups --keep 1h", "older than 1h"),
];

/// Commands that are refused after `SETUP`, with what they would destroy, until they get a flag.
const GUARDED: &[(&str, &str)] = &[
    ("export a/b lines --format jsonl", "--force"),
    ("fetch self:a/b a/c", "--overwrite"),
    ("push a/b self:a/c", "--overwrite"),
    ("mirror create self:a/b a/c", "--overwrite"),
    ("mirror drop far/b", "--force"),
];

/// Such commands that need more than a running node, each with the file and the name of its test.
const GUARDED_IN: &[(&str, &str, &str)] = &[
    (
        "node remove",
        include_str!("../../src/core/tests/admin.rs"),
        "a_node_with_packs_that_others_lack_is_not_removed_without_force",
    ),
    (
        "cluster recover",
        include_str!("../operations/health/test_take_overs.py"),
        "test_the_marker_of_an_unknown_take_over_needs_force",
    ),
];

/// Gives every destructive command something to destroy, in a new namespace `a`.
const SETUP: &str = r#"
    ratoon namespace drop a --recursive --purge || true
    ratoon namespace create a; ratoon collection create a/b; ratoon put a/b k 1; ratoon tag create a/ t
    test -e key || ratoon backup key key; ratoon backup create $PWD/backups --key-file key
    echo '{"id":"k"}' >lines; echo '{"id":"j"}' >more; ratoon put a/b j 0
    ratoon import more a/b --key id --json | grep -o '"index":[0-9]*' | cut -d : -f 2 >imported
    ratoon put a/b k 2; ratoon put a/b '$ k' 3; ratoon put a/b d/1 4; ratoon put a/b e/1 5
    seq 100000 >large; ratoon put a/b large --file large
    ratoon clone a/b a/c; ratoon delete a/c j"#;

/// Ways in which the name `a/b` comes to mean another collection.
const REUSES: [&str; 3] = [
    "",
    "ratoon collection drop a/b --detach || ratoon namespace create a || true
     ratoon collection create a/b; ratoon put a/b foreign 1; ratoon put a/b k foreign",
    "ratoon collection rename a/b a/old || ratoon namespace create a || true
     ratoon collection create a/b; ratoon put a/b foreign 1; ratoon put a/b k foreign",
];

/// The keys of a collection, each with its value, or a checksum of its file. Empty if it does not exist.
fn records(cluster: &Cluster, name: &str) -> BTreeSet<String> {
    let collection = name.parse().unwrap();
    let scan =
        async { cluster.client(1).scan(&collection, ScanOptions::default()).try_collect().await };
    let found: Vec<Record> = match runtime().block_on(scan) {
        Err(Failure { code: Code::CollectionNotFound | Code::NamespaceNotFound, .. }) => Vec::new(),
        found => found.unwrap(),
    };

    let shown = |Record { key, value, content_type, .. }| {
        let key = key.escape_ascii();
        if content_type == FILE_TYPE {
            format!("{key} {}", script(cluster, &format!("ratoon get {name} '{key}' | cksum")))
        } else {
            format!("{key} {}", value.escape_ascii())
        }
    };
    found.into_iter().map(shown).collect()
}

/// The command that undoes a change, from the text or the JSON that the change has printed.
fn way_back(printed: &str) -> Option<&str> {
    if let Some((_, rest)) = printed.split_once(r#""undo":""#) {
        return rest.split('"').next();
    }
    let hint = printed.lines().find(|line| line.starts_with("to undo it"))?;
    Some(hint.split_once(": ")?.1)
}

/// Runs a command. If it is refused, first runs the command that its hint names.
fn follow(cluster: &Cluster, command: &str) {
    for _ in 0..4 {
        let outcome = cluster.script(command);
        if outcome.code == Some(0) {
            return;
        }
        let step =
            outcome.stdout.split_once("hint: first run `").and_then(|(_, it)| it.split_once('`'));
        follow(cluster, step.unwrap_or_else(|| panic!("`{command}`: {}", outcome.stdout)).0);
    }
    panic!("the hints of `{command}` lead nowhere");
}

#[test]
fn every_command_is_in_one_list_and_only_those_with_a_preview_take_a_dry_run() {
    let previewed = || UNDOABLE.iter().copied().chain(FINAL.iter().map(|(example, _)| *example));
    let guarded = || GUARDED.iter().map(|it| it.0).chain(GUARDED_IN.iter().map(|it| it.0));
    for name in &names(&ratoon_cli::grammar()) {
        let is_destructive = previewed().chain(guarded()).any(|it| is_example_of(it, name));
        let is_harmless = examples(HARMLESS).any(|harmless| harmless == name);
        assert!(is_destructive != is_harmless, "add `{name}` to HARMLESS, or to a list of undo.rs");
    }

    let cluster = Cluster::of_one(&[]);
    for example in examples(CALLING).chain(examples(LOCAL)) {
        if examples(HARMLESS).any(|name| is_example_of(example, name)) {
            let outcome = cluster.script(&format!("ratoon --dry-run {example}"));
            assert!(outcome.stdout.contains("--dry-run only works with"), "{example}: {outcome:?}");
            assert_eq!(outcome.code, Some(2), "{example}");
        }
    }
}

#[test]
fn what_a_destructive_command_prints_brings_its_records_back_also_if_the_name_was_reused() {
    let cluster = Cluster::of_one(&[]);
    for command in UNDOABLE {
        for reuse in REUSES {
            script(&cluster, SETUP);
            let before = records(&cluster, "a/b");
            let printed = script(&cluster, &format!("RATOON_YES= ratoon {command}"));
            let lost = &before - &records(&cluster, "a/b");
            assert!(!lost.is_empty(), "`{command}` destroys nothing: {printed}");

            script(&cluster, reuse);
            let foreign = records(&cluster, "a/b");
            let undo = way_back(&printed).unwrap_or_else(|| panic!("`{command}`: {printed}"));
            follow(&cluster, undo);

            if reuse.is_empty() {
                assert_eq!(records(&cluster, "a/b"), before, "{command}");
            } else {
                let names = script(&cluster, "ratoon collection list a | grep -o '^a/[^ ]*'");
                let is_kept = names.lines().any(|name| records(&cluster, name) == foreign);
                assert!(is_kept, "the undo of `{command}` has changed the namesake: {names}");
            }
            let homes = ["a/b", "a/old"].map(|name| records(&cluster, name));
            assert!(homes.iter().any(|home| lost.is_subset(home)), "`{command}`, then `{reuse}`");
        }
    }
}

#[test]
fn without_a_history_a_destructive_command_prints_a_way_back_that_works_or_says_that_there_is_none()
{
    let cluster = Cluster::of_one(&[]);
    for command in UNDOABLE {
        script(&cluster, SETUP);
        script(&cluster, "ratoon collection set a/b --history 0s");
        let before = records(&cluster, "a/b");
        let printed = script(&cluster, &format!("ratoon {command}"));

        // Only the log retains what the history does not, and only `revert` reads that.
        if let Some(undo) = way_back(&printed) {
            assert!(undo.starts_with("ratoon revert"), "`{command}`: {printed}");
            follow(&cluster, undo);
            assert_eq!(records(&cluster, "a/b"), before, "{command}");
        } else {
            let says_so =
                printed.contains("cannot be undone") || printed.contains(r#""undo":null"#);
            assert!(says_so, "`{command}`: {printed}");
        }
    }
}

#[test]
fn a_guarded_command_changes_nothing_without_its_flag() {
    let cluster = Cluster::of_one(&[]);
    script(&cluster, SETUP);
    script(
        &cluster,
        "ratoon remote add self profiles/profiles/test.toml
         ratoon namespace create far; ratoon mirror create self:a/b far/b",
    );
    let content = || (records(&cluster, "a/c"), script(&cluster, "cat lines"));
    let before = content();

    for (command, flag) in GUARDED {
        let refused = cluster.script(&format!("ratoon {command}"));
        assert!(refused.code != Some(0) && refused.stdout.contains(flag), "{command}: {refused:?}");
    }
    assert_eq!(content(), before);
    assert_ne!(cluster.script("ratoon put far/b k 1").code, Some(0), "it is still a mirror");

    for (command, source, test) in GUARDED_IN {
        assert!(source.contains(&format!(" {test}(")), "the test of `{command}` is gone");
    }
}

#[test]
fn what_cannot_be_undone_has_a_preview_and_asks_first() {
    let cluster = Cluster::of_one(&[]);
    script(&cluster, SETUP);
    script(
        &cluster,
        "ratoon collection create a/forgetful --history 5s; ratoon put a/forgetful e/1 1
         ratoon watch a/b --name w --no-follow; ratoon client create app --grant a=read
         ratoon namespace create origin; ratoon clone origin/ branch/
         ratoon remote add self profiles/profiles/test.toml
         ratoon namespace create far; ratoon mirror create self:a/b far/b",
    );
    // A node changes a remote by itself when it learns addresses.
    let changes = "ratoon log --since 1d | grep -v 'set remote'";
    let before = script(&cluster, changes);

    for (command, loss) in FINAL {
        // The preview of an import is its own, with exact counts.
        let preview = script(&cluster, &format!("ratoon {command} --dry-run"));
        let is_shown = preview.contains(loss) && preview.contains("cannot be undone");
        assert!(is_shown || is_example_of(command, "import"), "{command}: {preview}");

        let unasked = cluster.script(&format!("RATOON_YES= ratoon {command}"));
        assert!(unasked.stdout.contains(loss) && unasked.stdout.contains("--yes"), "{unasked:?}");
        assert_eq!(unasked.code, Some(3), "{command}");
    }
    let answer = |answer: &str| {
        let asking =
            "script --quiet --return --command 'RATOON_YES= $PROGRAM tag drop a/b t' /dev/null";
        cluster.script(&format!("echo {answer} | {asking}")).code
    };
    assert_eq!(answer("n"), Some(3));
    assert_eq!(script(&cluster, changes), before);
    assert_eq!(answer("y"), Some(0));
}

#[test]
fn a_deletion_says_how_much_it_has_removed_and_a_dry_run_what_would_return() {
    let cluster = Cluster::of_one(&[]);
    script(&cluster, r#"seq -f '{"id":"eu/%g"}' 137 | ratoon import - users --key id --create"#);
    let deleted = cluster.ok(&["delete", "users", "--prefix", "eu/"]);
    assert_eq!(deleted["records"], 137);
    let index = deleted["index"].as_u64().unwrap();
    assert!(script(&cluster, "ratoon log users").starts_with(&format!("@{index} ")));
    assert_eq!(cluster.ok(&["delete", "users", "--prefix", "eu/"])["records"], 0);

    for (command, count) in [
        (format!("restore users@{} --prefix eu/", index - 1), 137),
        (format!("restore users@{index} --prefix eu/"), 0),
        (format!("revert users@{index}"), 137),
    ] {
        let preview = script(&cluster, &format!("ratoon {command} --dry-run"));
        assert_eq!(preview.matches("add\teu/").count(), count, "{command}: {preview}");
    }
    assert!(records(&cluster, "default/users").is_empty());
}

#[test]
fn the_hint_of_a_plain_import_names_the_later_writes_and_spares_those_beside_its_prefix() {
    let cluster = Cluster::of_one(&[]);
    let printed = script(
        &cluster,
        r#"ratoon collection create c; ratoon put c eu/k old
           echo '{"id":"k"}' | ratoon import - c --key id --prefix eu/ --non-atomic
           ratoon put c us/k later"#,
    );
    assert!(printed.contains("all later writes"), "{printed}");

    follow(&cluster, way_back(&printed).unwrap());
    script(&cluster, "test $(ratoon get c eu/k) = old; test $(ratoon get c us/k) = later");
}

#[test]
fn the_revert_of_a_put_leads_to_the_restore_of_that_key_alone() {
    let cluster = Cluster::of_one(&[]);
    script(&cluster, "ratoon collection create c; ratoon put c k old");
    let index = &cluster.ok(&["put", "c", "k", "new"])["version"];
    cluster.put("c", "other", "later");

    let refused = cluster.script(&format!("ratoon revert c@{index}")).stdout;
    follow(&cluster, &refused.split('`').nth(1).unwrap().replace("KEY", "k"));
    script(&cluster, "test $(ratoon get c k) = old; test $(ratoon get c other) = later");
}

#[test]
fn a_hint_names_its_profile_and_asks_before_it_hands_data_to_a_new_namesake() {
    let cluster = Cluster::of_one(&[]);
    let printed = script(
        &cluster,
        "ratoon namespace create a; ratoon collection create a/b; ratoon put a/b k secret
         ratoon namespace drop a --recursive; ratoon namespace create a",
    );
    let undo = way_back(&printed).unwrap();
    assert!(undo.contains("--profile test"), "{undo}");

    let unasked = cluster.script(&format!("RATOON_YES= {undo}"));
    assert!(unasked.stdout.contains("was created later"), "{unasked:?}");
    assert!(!unasked.stdout.contains("cannot be undone"), "{unasked:?}");
    assert!(records(&cluster, "a/b").is_empty());

    let in_the_way = cluster.script(&format!("ratoon collection create a/b; RATOON_YES= {undo}"));
    assert!(in_the_way.stdout.contains("a name that is in use"), "{in_the_way:?}");
    assert!(!in_the_way.stdout.contains("--yes"), "{in_the_way:?}");
}

#[test]
fn a_restore_from_a_backup_brings_its_tags_or_names_the_tag_that_is_in_the_way() {
    let cluster = Cluster::of_one(&[]);
    script(
        &cluster,
        "ratoon collection create c; ratoon put c k tagged; ratoon tag create c v1; ratoon put c k good
         ratoon backup key key; ratoon backup create $PWD/backups --key-file key",
    );
    let restore = "ratoon restore c --from $PWD/backups --key-file key";

    for tag in ["v1", "newer"] {
        script(
            &cluster,
            &format!("ratoon tag drop c v1; ratoon put c k bad; ratoon tag create c {tag}"),
        );
        let refused = cluster.script(restore);
        let step = format!("ratoon tag drop default/c {tag}");
        assert!(refused.code != Some(0) && refused.stdout.contains(&step), "{refused:?}");
        assert_eq!(script(&cluster, "ratoon get c k").trim(), "bad");

        // The second restore finds the same tag at another index.
        script(&cluster, &format!("{step}; {restore}; {restore}"));
        script(&cluster, "test $(ratoon get c k) = good; test $(ratoon get c@v1 k) = tagged");
    }
}

#[test]
fn the_hints_after_a_purge_lead_to_a_restore_point_that_has_the_collection() {
    let cluster = Cluster::of_one(&[]);
    script(&cluster, "ratoon collection create c; ratoon put c k 1; ratoon backup key key");
    let back_up = || cluster.script("ratoon backup create $PWD/backups --key-file key --json");
    let oldest = back_up().document().unwrap()["index"].clone();
    script(&cluster, "ratoon collection drop c --purge");
    back_up();
    let restore = |what: &str| {
        cluster.script(&format!("ratoon restore {what} --from $PWD/backups --key-file key"))
    };

    let span = format!("the oldest restore point is index {oldest},");
    assert!(restore("c@-1d").stdout.contains(&span));
    let hint = restore("c").stdout;
    assert!(hint.contains(&span) && hint.contains("`ratoon log`"), "{hint}");

    let purge =
        script(&cluster, "ratoon log | grep -E 'drop|purge' | grep -o '[0-9]*' | head -n 1");
    let restored = restore(&format!("c@{}", purge.trim().parse::<u64>().unwrap() - 1));
    assert_eq!(restored.code, Some(0), "{restored:?}");
    assert_eq!(script(&cluster, "ratoon get c k").trim(), "1");
}

#[test]
fn a_restore_from_an_incomplete_backup_keeps_the_file_that_the_backup_has_lost() {
    let cluster = Cluster::of_one(&[]);
    script(
        &cluster,
        "head -c 300000 /dev/urandom >file; ratoon collection create c; ratoon put c file --file file
         ratoon put c k old; ratoon backup key key; ratoon backup create $PWD/backups --key-file key
         find backups -type f -size +290k -size -310k -delete; ratoon put c k new
         ratoon restore c --from $PWD/backups --key-file key --allow-missing || test $? = 6
         test $(ratoon get c k) = old; ratoon get c file | cmp - file",
    );
}
