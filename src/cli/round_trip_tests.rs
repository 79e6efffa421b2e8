//! Complete command lines against an in-memory fake of a node: import and export round trips,
//! resumed imports, and exit codes.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::fake_node::FakeNode;

/// A running fake node, with a directory for its profile and the test's files.
struct Stage {
    node: FakeNode,
    directory: TempDir,
}

impl Stage {
    async fn new() -> Stage {
        let stage = Stage { node: FakeNode::default(), directory: tempfile::tempdir().unwrap() };
        stage.node.serve(stage.directory.path()).await;
        stage
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Runs `ratoon ARGUMENTS`, where `{NAME}` is replaced by the path of NAME, and returns its
    /// exit code.
    async fn run(&self, arguments: &str) -> u8 {
        let mut line: Vec<OsString> = vec!["ratoon".into(), "--timeout=5s".into()];
        line.push("--config-dir".into());
        line.push(self.directory.path().into());
        for argument in arguments.split(' ') {
            line.push(match argument.strip_prefix('{').and_then(|name| name.strip_suffix('}')) {
                Some(name) => self.path(name).into(),
                None => argument.into(),
            });
        }
        tokio::task::spawn_blocking(move || super::run(line, crate::node_commands::refuse))
            .await
            .unwrap()
    }

    /// Files below a directory, by relative path.
    fn files(&self, name: &str) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let root = self.path(name);
        let files = walkdir::WalkDir::new(&root).into_iter().map(|entry| entry.unwrap());
        files
            .filter(|entry| entry.file_type().is_file())
            .map(|entry| {
                let key = entry.path().strip_prefix(&root).unwrap().as_os_str().as_bytes();
                (key.to_vec(), fs::read(entry.path()).unwrap())
            })
            .collect()
    }
}

fn write_tree(root: &Path, files: usize) {
    for at in 0..files {
        let path = root.join(format!("d{}/e{}/f{at}", at % 3, at % 2));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, vec![at as u8; at * 7]).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_tree_is_exported_unchanged() {
    let stage = Stage::new().await;
    write_tree(&stage.path("in"), 20);
    assert_eq!(stage.run("import {in} lab/tree").await, 1, "no collection, and no --create");
    assert_eq!(stage.run("import {in} lab/tree --create").await, 0);
    assert_eq!(stage.node.0.lock().unwrap().gets, 0, "an empty collection needs no comparison");
    assert_eq!(stage.run("export lab/tree {out}").await, 0);
    assert_eq!(stage.files("out"), stage.files("in"));
    assert_eq!(stage.run("export lab/tree {out}").await, 3, "the directory is not empty");
    assert_eq!(stage.run("export lab/tree {out} --force").await, 0);
    assert_eq!(stage.files("out"), stage.files("in"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_import_writes_only_what_differs() {
    let stage = Stage::new().await;
    write_tree(&stage.path("in"), 20);
    assert_eq!(stage.run("import {in} lab/tree --create").await, 0);
    assert_eq!(stage.run("import {in} lab/tree").await, 0);
    assert_eq!(stage.node.0.lock().unwrap().writes, 20, "nothing was written twice");
    fs::write(stage.path("in/d0/e0/f0"), "changed").unwrap();
    fs::write(stage.path("in/new"), "new").unwrap();
    stage.node.0.lock().unwrap().records.remove(&b"d1/e1/f1"[..]).unwrap();
    assert_eq!(stage.run("import {in} lab/tree").await, 0);
    assert_eq!(stage.node.0.lock().unwrap().writes, 23);
    assert_eq!(stage.run("export lab/tree {out}").await, 0);
    assert_eq!(stage.files("out"), stage.files("in"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_import_compares_whole_batches() {
    let stage = Stage::new().await;
    let lines: String = (0..2500).map(|at| format!("{{\"id\":{at}}}\n")).collect();
    fs::write(stage.path("in"), lines).unwrap();
    assert_eq!(stage.run("import {in} lab/c --create --key id").await, 0);
    assert_eq!(stage.run("import {in} lab/c --key id").await, 0);
    let store = stage.node.0.lock().unwrap();
    assert_eq!((store.writes, store.batches), (2500, 1));
    assert_eq!(store.gets, 3, "one call for each batch");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_writes_exactly_the_changes_at_once() {
    let stage = Stage::new().await;
    write_tree(&stage.path("in"), 20);
    assert_eq!(stage.run("import {in} lab/tree --create --replace --prefix p/").await, 0);
    assert_eq!(stage.run("put lab/tree other value").await, 0);
    for name in ["in/d0/e0/f0", "in/d1/e1/f1"] {
        fs::remove_file(stage.path(name)).unwrap();
    }
    fs::write(stage.path("in/d2/e0/f2"), "changed").unwrap();
    fs::write(stage.path("in/new"), "new").unwrap();
    std::os::unix::fs::symlink("nowhere", stage.path("in/d0/e0/f0")).unwrap();
    let counts = || {
        let store = stage.node.0.lock().unwrap();
        (store.batches, store.writes, store.records.len())
    };
    let before = counts();
    assert_eq!(stage.run("import {in} lab/tree --replace --prefix p/ --dry-run").await, 0);
    assert_eq!(counts(), before, "a dry run writes nothing");
    assert_eq!(stage.run("import {in} lab/tree --replace --prefix p/").await, 0);
    // One file is new, one has changed, one is gone; a symbolic link keeps the record of its name.
    assert_eq!(counts(), (before.0 + 1, before.1 + 3, before.2));
    let records = &stage.node.0.lock().unwrap().records;
    assert!(records.contains_key(&b"other"[..]), "it does not have the prefix");
    assert!(records.contains_key(&b"p/d0/e0/f0"[..]) && !records.contains_key(&b"p/d1/e1/f1"[..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_keeps_its_limits_with_and_without_a_load() {
    let lines = |from: u32| -> String {
        (from..from + 10).map(|at| format!("{{\"id\":{at}}}\n")).collect()
    };
    for flags in ["--key id --replace", "--key id --replace --non-atomic"] {
        let stage = Stage::new().await;
        fs::write(stage.path("old"), lines(10)).unwrap();
        fs::write(stage.path("new"), lines(15)).unwrap();
        fs::write(stage.path("empty"), "").unwrap();
        assert_eq!(stage.run("import {old} lab/c --create --key id").await, 0);
        let records = || stage.node.0.lock().unwrap().records.clone();
        let before = records();
        for refused in
            ["{empty} lab/c", "{new} lab/c --max-removed 4", "{new} lab/c --max-removed 49%"]
        {
            assert_eq!(stage.run(&format!("import {refused} {flags}")).await, 3);
            assert_eq!(records(), before);
        }
        assert_eq!(stage.run(&format!("import {{new}} lab/c --max-removed 50% {flags}")).await, 0);
        assert!(records().into_keys().eq((15..25).map(|id| id.to_string().into_bytes())));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_that_expires_while_the_input_is_checked_is_skipped() {
    const HOUR_MS: u64 = 3_600_000;
    let stage = Stage::new().await;
    assert_eq!(stage.run("collection create lab/c").await, 0);
    let expires = super::fake_node::unix_ms() + HOUR_MS;
    fs::write(
        stage.path("in"),
        format!(r#"{{"key":"k","value":"v","expires_unix_ms":{expires}}}"#),
    )
    .unwrap();
    stage.node.0.lock().unwrap().clock_step_ms = 2 * HOUR_MS;
    assert_eq!(stage.run("import {in} lab/c --format jsonl").await, 0);
    assert_eq!(stage.node.0.lock().unwrap().writes, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_vanishes_stops_only_a_replacement() {
    let stage = Stage::new().await;
    fs::create_dir(stage.path("in")).unwrap();
    // More than an import reads ahead, so that the last file vanishes before it is read.
    for at in 10..30u8 {
        fs::write(stage.path("in").join(at.to_string()), vec![at; 1 << 20]).unwrap();
    }
    let vanish = || {
        fs::write(stage.path("in/zz.tmp"), "x").unwrap();
        stage.node.0.lock().unwrap().vanishing = Some(stage.path("in/zz.tmp"));
    };
    let records = || stage.node.0.lock().unwrap().records.len();
    vanish();
    assert_eq!(stage.run("import {in} lab/tree --values --create").await, 6);
    assert_eq!(records(), 20);
    vanish();
    fs::remove_file(stage.path("in/10")).unwrap();
    assert_eq!(stage.run("import {in} lab/tree --values --replace").await, 3);
    assert_eq!(records(), 20, "the file that could not be read might be any of them");
    assert_eq!(stage.run("import {in} lab/tree --values --replace").await, 0);
    assert_eq!(records(), 19);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_listed_key_can_be_typed() {
    let stage = Stage::new().await;
    let keys: [&[u8]; 7] =
        [b"a\\b", b"a\\\\b", b"\\x41", b"-f", b"\xff\n", b"a\0", "\u{200b}".as_bytes()];
    {
        let mut store = stage.node.0.lock().unwrap();
        store.created = true;
        for key in keys {
            store.records.insert(key.to_vec(), ("v".into(), String::new(), 1));
        }
    }
    for (at, key) in keys.into_iter().enumerate() {
        let printed = ratoon_api::types::escape(key);
        assert_eq!(stage.run(&format!("get lab/c {printed}")).await, 0, "{printed}");
        assert_eq!(stage.run(&format!("delete lab/c {printed}")).await, 0, "{printed}");
        let records = &stage.node.0.lock().unwrap().records;
        assert!(!records.contains_key(key) && records.len() == keys.len() - at - 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_that_fails_midway_is_resumed_by_the_same_command() {
    let stage = Stage::new().await;
    let big = stage.path("in");
    fs::create_dir(&big).unwrap();
    for at in 0..12u8 {
        fs::write(big.join(format!("f{at}")), vec![at; 600 << 10]).unwrap();
    }
    stage.node.0.lock().unwrap().batches_left = Some(4);
    assert_eq!(stage.run("import {in} lab/big --values --create --non-atomic").await, 3);
    let written = stage.node.0.lock().unwrap().writes;
    assert!((1..12).contains(&written), "{written} were written");
    stage.node.0.lock().unwrap().batches_left = None;
    assert_eq!(stage.run("import {in} lab/big --values --create --non-atomic").await, 0);
    assert_eq!(stage.node.0.lock().unwrap().writes, 12, "the first records were not written again");
    assert_eq!(stage.run("export lab/big {out}").await, 0);
    assert_eq!(stage.files("out"), stage.files("in"));
}

#[tokio::test(flavor = "multi_thread")]
async fn json_lines_survive_import_and_export() {
    let stage = Stage::new().await;
    let lines: Vec<String> =
        (10..40).map(|at| format!("{{\"id\": \"k{at}\",   \"n\":{at}.50}}\n")).collect();
    fs::write(stage.path("in"), lines.concat()).unwrap();
    assert_eq!(stage.run("import {in} lab/lines --create --key id").await, 0);
    assert_eq!(stage.run("export lab/lines {out} --format lines").await, 0);
    assert_eq!(fs::read_to_string(stage.path("out")).unwrap(), lines.concat());
    let before = stage.node.0.lock().unwrap().writes;
    assert_eq!(stage.run("import {in} lab/lines --key id").await, 0);
    assert_eq!(stage.node.0.lock().unwrap().writes, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn any_record_survives_jsonl_and_unsafe_keys_cannot_be_exported_as_files() {
    let stage = Stage::new().await;
    {
        let mut store = stage.node.0.lock().unwrap();
        store.created = true;
        for key in [&b"../up"[..], b"/abs", b"\xff\x00", b"plain", b"a", b"a/b"] {
            let value = [key, b"\n\xfe"].concat().into();
            store.records.insert(key.to_vec(), (value, "x/y".to_owned(), 5));
        }
    }
    assert_eq!(stage.run("export lab/odd {tree}").await, 3);
    assert!(!stage.path("tree").exists(), "nothing was created");
    assert_eq!(stage.run("export lab/odd {out} --format lines").await, 3);
    assert!(!stage.path("out").exists());
    assert_eq!(stage.run("export lab/odd {out} --format jsonl").await, 0);
    let content = |store: &super::fake_node::Store| -> Vec<_> {
        let records = store.records.iter();
        records.map(|(key, (value, kind, _))| (key.clone(), value.clone(), kind.clone())).collect()
    };
    let before = content(&stage.node.0.lock().unwrap());
    stage.node.0.lock().unwrap().records.clear();
    assert_eq!(stage.run("import {out} lab/odd --format jsonl").await, 0);
    assert_eq!(content(&stage.node.0.lock().unwrap()), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_adds_a_prefix_and_an_export_removes_it() {
    let stage = Stage::new().await;
    write_tree(&stage.path("in"), 6);
    assert_eq!(stage.run("import {in} lab/tree --create --prefix v1/").await, 0);
    assert!(stage.node.0.lock().unwrap().records.keys().all(|key| key.starts_with(b"v1/d")));
    assert_eq!(stage.run("put lab/tree other value").await, 0);
    assert_eq!(stage.run("export lab/tree {out} --prefix v1/").await, 0);
    assert_eq!(stage.files("out"), stage.files("in"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_of_a_prefix_as_jsonl_is_imported_under_the_same_keys() {
    let stage = Stage::new().await;
    assert_eq!(stage.run("collection create lab/c").await, 0);
    for key in ["eu/1", "us/1"] {
        assert_eq!(stage.run(&format!("put lab/c {key} value")).await, 0);
    }
    assert_eq!(stage.run("export lab/c {out} --format jsonl --prefix eu/").await, 0);
    stage.node.0.lock().unwrap().records.clear();
    assert_eq!(stage.run("import {out} lab/c --format jsonl").await, 0);
    assert!(stage.node.0.lock().unwrap().records.keys().map(|key| &key[..]).eq([b"eu/1"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn folder_markers_are_exported_as_directories() {
    let stage = Stage::new().await;
    fs::write(stage.path("value"), "").unwrap();
    assert_eq!(stage.run("collection create lab/c").await, 0);
    for key in ["t/", "t/empty/", "t/full/", "t/full/f"] {
        assert_eq!(stage.run(&format!("put lab/c {key} --file {{value}}")).await, 0);
    }
    assert_eq!(stage.run("export lab/c {out} --prefix t/").await, 0);
    assert!(stage.path("out").join("empty").is_dir() && stage.path("out").join("full/f").is_file());
    assert_eq!(stage.run("put lab/c t/empty/ content").await, 0);
    assert_eq!(stage.run("export lab/c {out} --prefix t/ --force").await, 6, "it is not dropped");
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_on_single_records_have_their_exit_codes() {
    let stage = Stage::new().await;
    assert_eq!(stage.run("collection create lab/c").await, 0);
    fs::write(stage.path("value"), b"\x00\xff").unwrap();
    assert_eq!(stage.run("put lab/c 00ff --key-hex --file {value} --content-type a/b").await, 0);
    let stored = stage.node.0.lock().unwrap().records[&b"\x00\xff"[..]].clone();
    assert_eq!((stored.0.as_ref(), stored.1.as_str()), (&b"\x00\xff"[..], "a/b"));
    assert_eq!(stage.run("get lab/c 00ff --key-hex --json").await, 0);
    assert_eq!(stage.run("get lab/c none").await, 1);
    assert_eq!(stage.run("scan lab/c --json --limit 1").await, 0);
    assert_eq!(stage.run("delete lab/c 00ff --key-hex").await, 0);
    assert_eq!(stage.run("delete lab/c 00ff --key-hex").await, 1);
    assert_eq!(stage.run("get lab/c k --endpoint 127.0.0.1:1 --timeout 300ms").await, 4);
    assert_eq!(stage.run("status --profile none").await, 2);
}
