//! Large merges and replacements on real nodes, compared with what shell tools compute.

use std::collections::BTreeSet;

use crate::support::Cluster;

/// Runs a script that must succeed, and returns its output.
pub fn script(cluster: &Cluster, script: &str) -> String {
    let outcome = cluster.script(&format!("set -e\n{script}"));
    assert_eq!(outcome.code, Some(0), "{}", outcome.stdout);
    outcome.stdout
}

/// `lines VALUE FIRST STEP LAST` prints records, and `write` imports them. `expect` compares the
/// collection `default/c` with files of such records, in which the last line of a key counts.
pub const FUNCTIONS: &str = r#"
lines() { seq -f "{\"id\":\"%06g\",\"v\":\"$1\"}" "${@:2}"; }
write() {
  ratoon import "$2" "default/$1" --key id --create "${@:3}" 2>&1 >/dev/null | sed '/^to undo it/d' >&2
  return "${PIPESTATUS[0]}"
}
expect() {
  rm -f actual; ratoon export default/c actual --format lines >/dev/null
  awk -F '"' '{ line[$4] = $0 } END { for (key in line) print line[key] }' "$@" | grep -v deleted | sort | cmp - actual
}
"#;

#[test]
fn every_step_of_a_review_names_the_drops_and_renames() {
    let cluster = Cluster::of_one(&[]);
    script(&cluster,
        "ratoon namespace create shop; ratoon collection create shop/gone; ratoon collection create shop/old
         ratoon clone shop/ pr/; ratoon put shop/gone k 1
         ratoon collection drop pr/gone; ratoon collection rename pr/old pr/new");
    let revert = "revert shop/@$(ratoon log shop/ | grep -o '^@[0-9]*' | tr -d @)";
    let conflict = "conflict collection\tgone\twould be dropped, but shop has changed it";
    let rename = "rename collection\told\tnew";
    for (command, code, lines) in [
        ("diff pr/", 1, [conflict, rename]),
        ("diff pr/ --stat --theirs", 1, ["delete collection\tgone", rename]),
        ("merge pr/", 1, [conflict, "has 1 conflict"]),
        ("merge pr/ --theirs --dry-run", 0, ["delete collection\tgone", rename]),
        (
            "merge pr/ --theirs-key gone/",
            0,
            ["gone: dropped with 1 record", "new: renamed from old"],
        ),
        ("log shop/", 0, ["gone: dropped with 1 record", "new: renamed from old"]),
        (revert, 0, ["gone: added with 1 record", "old: renamed from new"]),
    ] {
        let outcome = cluster.script(&format!("ratoon {command} 2>&1"));
        assert_eq!(outcome.code, Some(code), "{command}: {outcome:?}");
        assert!(lines.iter().all(|line| outcome.stdout.contains(line)), "{command}: {outcome:?}");
    }
}

#[test]
fn a_merge_of_10000_changes_reports_exactly_its_conflicts_and_loses_no_update() {
    let mut cluster = Cluster::of_three(&[]);
    let run = |text: &str| script(&cluster, &format!("{FUNCTIONS}{text}"));
    run("lines base 1 1 30000 >base; write c base; ratoon clone default/c default/d
         lines clone 4 4 39600 >clone; write d clone
         ratoon delete default/d --prefix 0001; lines deleted 100 1 199 >>clone
         lines source 201 4 30000 >source; lines clone 4000 4 4400 >>source
         lines source 28000 400 31600 >>source; write c source");
    let refused = run("ratoon merge default/d 2>/dev/null || echo exit $?; expect base source");
    let conflicts: String =
        (0..10).map(|it| format!("conflict\t{:06}\n", 28_000 + it * 400)).collect();
    assert_eq!(refused, conflicts + "exit 1\n");
    run("lines both 28000 400 29600 >both; write c both; write d both
         ratoon merge default/d --theirs; expect base source clone both");
    // The source changes merged records, and the clone returns to values of the first base.
    run("lines later 800 4 1600 >later; write c later; lines base 2000 4 3000 >back; write d back
         ratoon merge default/d; expect base source clone both later back");
    let late =
        run("lines late 201 1 201 >late; write d late; ratoon merge default/d 2>/dev/null || true");
    assert_eq!(late, "conflict\t000201\n");
    cluster.wait_until_equal();
}

#[test]
fn a_reader_never_sees_a_part_of_a_replacement_or_of_a_reset() {
    let cluster = Cluster::of_one(&[]);
    let seen = script(
        &cluster,
        &format!(
            "{FUNCTIONS}
             lines old 1 1 45000 >old; lines new 5001 1 50000 >new; write c old
             ratoon tag create default/c old >/dev/null
             read_all() {{ ratoon export default/c - --format lines 2>/dev/null | grep -o 'old\\|new' | uniq -c | xargs; }}
             (while [ ! -e stop ]; do read_all; done) & trap 'touch stop; wait' EXIT
             write c new --replace --max-removed 5000; expect new; read_all
             ratoon restore default/c@old >/dev/null 2>&1; expect old; read_all"
        ),
    );
    assert!(seen.lines().count() > 4, "{seen}");
    assert_eq!(seen.lines().collect::<BTreeSet<_>>(), ["45000 new", "45000 old"].into());
    assert_eq!(cluster.ok(&["collection", "list"])["collections"].as_array().unwrap().len(), 1);
}

#[test]
fn a_reset_of_a_prefix_undoes_its_deletion_and_keeps_later_writes_to_other_keys() {
    let cluster = Cluster::of_one(&[]);
    let steps = "
        lines old 1 1 25000 >old; write c old; ratoon tag create default/c old >/dev/null
        ratoon delete default/c --prefix 01 >/dev/null
        lines new 9990 1 9999 >new; lines new 20000 1 20009 >>new; write c new
        ratoon restore default/c@old --prefix 01; expect old new";
    let printed = script(&cluster, &format!("{FUNCTIONS}{steps}"));
    assert!(printed.contains(": 10000 records changed\n"), "{printed}");
}

#[test]
fn a_writer_replaces_more_than_a_batch_atomically() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["client", "create", "app", "--grant", "default=write"]);
    let steps = "
        lines old 1 1 12000 >old; lines new 101 1 12100 >new; write c old
        ratoon import new default/c --key id --replace --profile app --json; expect new";
    let printed = script(&cluster, &format!("{FUNCTIONS}{steps}"));
    assert!(printed.contains(r#""atomic":true"#), "{printed}");
}

#[test]
fn of_two_replacements_of_an_empty_collection_only_one_remains() {
    let cluster = Cluster::of_one(&[]);
    // Usually both find the collection empty, and one then waits for the load of the other.
    let steps = "
        lines one 1 1 30000 >one; lines two 50001 1 80000 >two; ratoon collection create c
        write c one --replace --max-removed 100% & write c two --replace --max-removed 100% & wait
        ratoon scan c --count";
    let printed = script(&cluster, &format!("{FUNCTIONS}{steps}"));
    assert!(printed.contains("\n30000 records"), "{printed}");
}

#[test]
fn an_import_into_an_empty_collection_writes_all_of_its_documents_or_none() {
    let cluster = Cluster::of_one(&[]);
    let run = |steps: &str| script(&cluster, &format!("{FUNCTIONS}{steps}"));
    let refused = run("
        lines new 1 1 30000 | shuf >new; ratoon collection create c
        ratoon namespace set default --quota 500KiB; write c new 2>&1 || ratoon scan c --count");
    for line in ["\nnothing was written\n", "of its quota", "\n0 records"] {
        assert!(refused.contains(line), "{refused}");
    }
    let log = run("
        ratoon namespace set default --quota 1GiB; lines again 5 1 5 | cat new - >twice
        write c twice --skip-bad-lines; expect new; ratoon log c --json");
    assert_eq!(log.matches(r#""changed":30000"#).count(), 1, "{log}");
}

#[test]
fn a_review_counts_by_directory_and_shows_what_changed_within_records_and_files() {
    let cluster = Cluster::of_one(&[]);
    let setup = r#"
        ratoon collection create c; seq 100000 >text; ratoon put c docs/text --file text
        ratoon put c eu/1 '{"name":"Ada","price":1}'; ratoon put c us/1 gone; ratoon clone c d
        sed -i 's/^70000$/seventy/' text; ratoon put d docs/text --file text; ratoon put d docs/ ''
        ratoon patch d eu/1 '{"price":2}'; ratoon delete d us/1"#;
    script(&cluster, setup);
    let review = |flags: &str| {
        let outcome = cluster.script(&format!("ratoon diff d {flags}"));
        assert_eq!(outcome.code, Some(1), "{outcome:?}");
        outcome.stdout.split("to merge no later change: ").next().unwrap().to_owned()
    };
    assert_eq!(review("--patch --prefix eu/"), "change\teu/1\n-/price: 1\n+/price: 2\n");
    let of_file = review("--patch --prefix docs/");
    assert!(of_file.contains("\n 69999\n-70000\n+seventy\n 70001\n"), "{of_file}");
    assert!(of_file.ends_with("not shown: 1 folder marker\n"), "{of_file}");
    let stat: serde_json::Value = serde_json::from_str(&review("--stat --json")).unwrap();
    assert_eq!(["added", "changed", "deleted"].map(|name| &stat["total"][name]), [0, 2, 1]);
}

#[test]
fn a_file_that_both_sides_have_written_alike_is_neither_a_difference_nor_a_conflict() {
    let both = "ratoon collection create c; ratoon clone c d; seq 100000 >text
                ratoon put c f --file text; ratoon put d f --file text; ratoon diff c d; ratoon merge d";
    assert!(script(&Cluster::of_one(&[]), both).contains("0 records changed"));
}

#[test]
fn the_direction_of_a_merge_follows_from_which_side_is_the_clone() {
    let cluster = Cluster::of_one(&[]);
    script(&cluster, "ratoon collection create c; ratoon clone c d; ratoon clone c sibling");
    script(&cluster, "ratoon put c from-c 1; ratoon put d from-d 1");
    let keys = |name| script(&cluster, &format!("ratoon scan {name} --keys-only | xargs"));

    script(&cluster, "ratoon merge c --into d");
    assert_eq!([keys("c"), keys("d")], ["from-c\n", "from-c from-d\n"]);

    let refused = cluster.script("ratoon merge d --into sibling");
    assert!(refused.stdout.contains("the target is default/c"), "{refused:?}");

    script(&cluster, "ratoon merge d --into c");
    assert_eq!(keys("c"), "from-c from-d\n");
}
