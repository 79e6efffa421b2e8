//! What other users of a node's machine can see.

use super::target;

#[test]
fn the_printed_join_command_does_not_reveal_the_token() {
    let mut cluster = target();
    let printed = cluster.script("ratoon node add").stdout;
    let token = printed.lines().find_map(|line| line.strip_prefix("token ")).unwrap().trim();
    let command = printed.lines().find(|line| line.contains("ratoon start")).unwrap();
    assert!(!command.contains(token), "the command contains the token");
    assert!(command.ends_with("--join-file token.txt"), "{command}");

    let file = cluster.directory().join("token.txt");
    std::fs::write(&file, format!("{token}\n")).unwrap();
    let second = cluster.add();
    cluster.node_mut(second).start_flags = vec!["--join-file".into(), file.display().to_string()];
    cluster.start(second);
    cluster.look_up_id(second);
}

#[test]
fn data_and_exports_are_private_whatever_the_umask() {
    let outcome = target().script(
        "set -e; umask 0; mkdir -p open/data
         ratoon init --data open/data --profile other >/dev/null 2>&1
         ratoon export default/notes open/tree >/dev/null 2>&1
         ratoon export default/notes open/notes.jsonl --format jsonl >/dev/null 2>&1
         find open -type f -perm /077",
    );
    assert_eq!((outcome.code, outcome.stdout.as_str()), (Some(0), ""));
}
