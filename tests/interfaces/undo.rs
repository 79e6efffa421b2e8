//! Every command that destroys data either says how to undo it, or asks first. A new command must be
//! added to one of the lists here.

use std::collections::BTreeSet;

use super::command_line_rules::{CALLING, HARMLESS, LOCAL, examples, is_example_of, names};
use crate::data::merges::{FUNCTIONS, script};
use crate::support::Cluster;

/// Commands that print how to undo them. After `SETUP`, each removes or overwrites a record of `a/b`.
const UNDOABLE: &[&str] = &[
    "put a/b k new --json",
    "put a/b k --file large --json",
    "patch a/b j '{\"id\":null}' --json",
    "copy a/b j a/b k",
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
    "import lines a/b --key id --replace",
    "import lines a/b --key id --replace --non-atomic",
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

/// Commands that are refused, with what they would destroy, until they get `--force` or `--overwrite`.
/// The tests of each command show that.
const GUARDED: &str = "
    export, fetch, push, mirror create, mirror drop, node remove, cluster recover";

/// Gives every destructive command something to destroy, in a new namespace `a`.
const SETUP: &str = r#"
    ratoon namespace drop a --recursive --purge || true
    ratoon namespace create a; ratoon collection create a/b; ratoon put a/b k 1; ratoon tag create a/ t
    test -e key || ratoon backup key key; ratoon backup create $PWD/backups --key-file key
    echo '{"id":"k"}' >lines; echo '{"id":"j"}' >more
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

/// The keys of a collection, each with a checksum of its content. Empty if it does not exist.
fn records(cluster: &Cluster, name: &str) -> BTreeSet<String> {
    let listing = format!(
        r#"ratoon scan {name} --keys-only 2>/dev/null | while read -r key; do
             echo "$key $(ratoon get {name} "$key" | cksum)"
           done"#
    );
    cluster.script(&listing).stdout.lines().map(str::to_owned).collect()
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
    for name in &names(&ratoon_cli::grammar()) {
        let is_destructive = previewed().chain(examples(GUARDED)).any(|it| is_example_of(it, name));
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
            let undo = way_back(&printed).unwrap_or_else(|| panic!("`{command}`: {printed}"));
            follow(&cluster, undo);

            if reuse.is_empty() {
                assert_eq!(records(&cluster, "a/b"), before, "{command}");
            }
            let homes = ["a/b", "a/old"].map(|name| records(&cluster, name));
            assert!(homes.iter().any(|home| lost.is_subset(home)), "`{command}`, then `{reuse}`");
        }
    }
}

#[test]
fn what_cannot_be_undone_has_a_preview_and_asks_first() {
    let cluster = Cluster::of_one(&[]);
    script(&cluster, SETUP);
    script(
        &cluster,
        "ratoon collection create a/forgetful --history 0s; ratoon put a/forgetful k 1
         ratoon namespace create origin; ratoon clone origin/ branch/
         ratoon remote add self profiles/profiles/test.toml
         ratoon namespace create far; ratoon mirror create self:a/b far/b",
    );
    // A node changes a remote by itself when it learns addresses.
    let changes = "ratoon log --since 1d | grep -v 'set remote'";
    let before = script(&cluster, changes);

    for (command, loss) in FINAL {
        let preview = script(&cluster, &format!("ratoon {command} --dry-run"));
        assert!(
            preview.contains(loss) && preview.contains("cannot be undone"),
            "{command}: {preview}"
        );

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
    assert!(records(&cluster, "users").is_empty());
}

/// The tag `v1` names other content than the backup has, and no reader may ever see that as current.
const GOOD_AND_BAD: &str = r#"
    lines tagged 1 1 3000 >tagged; lines good 1 1 6000 >good; lines bad 2 1 6001 >bad
    write c tagged; ratoon tag create default/c v1; write c good
    ratoon backup key key; ratoon backup create $PWD/backups --key-file key --json |
      grep -o '"index":[0-9]*' | head -n 1 | cut -d : -f 2 >index
    from_history="default/c@$(cat index)" from_backup="default/c --from $PWD/backups --key-file key"
    spoil() { write c bad --replace; }
    while [ ! -e stop ]; do
      ratoon export default/c read --format lines --force >/dev/null 2>&1 && cksum <read
    done >seen &
    check_reader() { touch stop; wait; test "$(sort -u seen)" = "$( (cksum <good; cksum <bad) | sort)"; }"#;

#[test]
fn a_restore_that_is_killed_or_fails_shows_the_old_content_or_the_new_and_the_same_command_finishes()
 {
    let cluster = Cluster::of_one(&[]);
    let steps = r#"
        finish() { ratoon restore $1; expect good; test "$(ratoon scan default/c@v1 --count --json | grep -o 3000)"; }
        for seconds in 0.1 0.5 1 2; do
          spoil; timeout -s KILL $seconds "$PROGRAM" restore $from_history || true; finish "$from_history"
        done
        # With the tag, the restore writes into the collection. Without it, it replaces the collection.
        for seconds in 0.5 1 2 3; do
          spoil; timeout -s KILL $seconds "$PROGRAM" restore $from_backup || true; finish "$from_backup"
          spoil; ratoon tag drop default/c v1
          timeout -s KILL $seconds "$PROGRAM" restore $from_backup || true; finish "$from_backup"
        done

        # A quota fails the copy of the tag, the copy of the content, and the change of the target.
        for limit in 'default.restore-* 100KiB' 'default.restore-* 500KiB' 'default 100KiB'; do
          spoil; ratoon tag drop default/c v1; ratoon namespace set "${limit% *}" --quota "${limit#* }"
          if ratoon restore $from_backup; then exit 1; fi
          expect bad; ratoon namespace set "${limit% *}" --quota none; finish "$from_backup"
        done
        check_reader; test -z "$(ratoon namespace list | grep restore-)"
    "#;
    script(&cluster, &format!("{FUNCTIONS}\ntrap 'touch stop' EXIT\n{GOOD_AND_BAD}\n{steps}"));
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
    assert!(records(&cluster, "a/b").is_empty());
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
