//! docs/tutorials/cluster.md on a machine that also has the profile of a real cluster.

use crate::data::merges::script;
use crate::support::Cluster;

const PAGE: &str = include_str!("../../docs/tutorials/cluster.md");

/// Makes the test cluster the profile `default`, and runs `ratoon dev` until the script ends.
const SETUP: &str = "
    cp profiles/profiles/test.toml profiles/profiles/default.toml; unset RATOON_PROFILE
    export HOME=$PWD; mkdir photos; echo cat >photos/cat.jpg
    $PROGRAM dev >dev.log 2>&1 & dev=$!; trap 'kill $dev; wait' EXIT
    until grep -q 'is ready' dev.log; do kill -0 $dev; sleep 0.1; done";

#[test]
fn the_tutorial_writes_to_its_temporary_cluster_and_other_commands_say_that_they_do_not() {
    let real = Cluster::of_one(&[]);
    let (_, section) = PAGE.split_once("## Load your data").unwrap();
    let (section, _) = section.split_once("\n## ").unwrap();
    let commands: Vec<&str> = section.lines().filter_map(|line| line.strip_prefix("$ ")).collect();

    let tutorial = commands.join("\n");
    let printed = script(&real, &format!("{SETUP}\nratoon du\n{tutorial}\nratoon scan photos"));

    assert_eq!(printed.matches("uses the profile `default`").count(), 1, "{printed}");
    assert!(printed.contains("cat.jpg"), "{printed}");
    assert_eq!(real.ok(&["collection", "list"])["collections"], serde_json::json!([]));
}
