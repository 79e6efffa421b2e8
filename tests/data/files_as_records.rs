//! Files are records: what a command or a stream does with a value, it does with a file.

use futures::TryStreamExt;
use ratoon_client::v1::{CollectionChunk, PullCollectionRequest};
use ratoon_model::types::Code;

use crate::data::merges::script;
use crate::security::bad_input::callers::{Api, name, refused, runtime};
use crate::support::Cluster;

/// Commands on the collection `$c`, whose key `k` has the 1 MiB of the file `content`, each with a part of its
/// output. They run in this order.
const COMMANDS: &[(&str, &str)] = &[
    ("ratoon get $c k | cmp - content && echo equal", "equal"),
    ("ratoon get $c k --output got && cmp got content", "1.00 MiB"),
    ("ratoon scan $c --directories", "k\t1048576\t"),
    ("ratoon scan $c", "k\t1048576\t"),
    ("ratoon scan $c --count --json", r#""bytes":1048577"#),
    ("ratoon log $c k | cut -f 3", "1048576"),
    ("ratoon watch $c --after empty --no-follow | cut -f 2,4", "put\tk"),
    ("ratoon collection describe $c", "1 record with 1.00 MiB"),
    ("ratoon diff $c@empty $c || true", "add\tk"),
    ("ratoon diff $c@empty $c --stat || true", "+1.00 MiB"),
    ("ratoon restore $c@empty --dry-run", "delete\tk"),
    ("ratoon export $c tree --force && cmp tree/k content && rm -r tree", "1.00 MiB"),
    ("ratoon export $c lines --format jsonl --force", "1.00 MiB"),
    ("ratoon import lines $c --format jsonl --dry-run", "1 equal"),
    ("ratoon import lines $c-copy --format jsonl --create", "1.00 MiB"),
    ("ratoon clone $c $c-clone && ratoon collection describe $c-clone", "1 record with 1.00 MiB"),
    ("ratoon copy $c-clone k $c-clone l && ratoon merge $c-clone && ratoon scan $c", "l\t1048576"),
    ("ratoon restore $c@empty && ratoon scan $c --count", "0 records"),
];

#[test]
fn every_command_handles_a_file_like_a_value() {
    let cluster = Cluster::of_one(&[]);
    script(&cluster, "yes | head -c 1048576 >content || true");
    for (name, put) in [("value", "put $c k - <content"), ("file", "put $c k --file content")] {
        let run = |command: &str| script(&cluster, &format!("c=default/{name}; {command}"));
        run(&format!("ratoon collection create $c; ratoon tag create $c empty; ratoon {put}"));
        for (command, expected) in COMMANDS {
            let output = run(command);
            assert!(output.contains(expected), "with a {name}, `{command}` prints: {output}");
        }
    }
}

/// A cluster whose collection `default/c` has a value, a small file, and one with lists of chunks.
fn with_files() -> Cluster {
    let cluster = Cluster::of_one(&[]);
    script(
        &cluster,
        "head -c 9000000 /dev/urandom >large; echo small >small
        ratoon collection create default/c; ratoon put default/c value 1
        ratoon put default/c large --file large; ratoon put default/c small --file small --metadata kind=file",
    );
    cluster
}

fn assert_is_copy(copy: &Cluster, source: &Cluster) {
    let show = r#"ratoon get default/c large | cksum; ratoon scan default/c --json | sed 's/"version":[0-9]*//'"#;
    assert_eq!(script(copy, show), script(source, show));
}

#[test]
fn an_export_carries_its_files_to_another_cluster() {
    let source = with_files();
    let target = Cluster::of_one(&[]);
    let export = source.directory().join("export.jsonl").display().to_string();
    source.ok(&["export", "default/c", &export, "--format", "jsonl"]);
    let import = "ratoon import - default/c --format jsonl --create";
    assert_ne!(target.script(&format!("sed 3d {export} | {import}")).code, Some(0));
    assert_ne!(target.run(&["get", "default/c", "large", "--json"]).code, Some(0));
    script(&target, &format!("{import} <{export}"));
    assert_is_copy(&target, &source);
}

#[test]
fn a_pulled_stream_carries_its_files_to_another_cluster() {
    let source = with_files();
    let target = Cluster::of_one(&[]);
    runtime().block_on(async {
        let pull = async |without_files| -> Vec<CollectionChunk> {
            let request = PullCollectionRequest {
                collection: name("default", "c"),
                without_files,
                ..Default::default()
            };
            let stream =
                Api::new(&source, 1).replications().pull_collection(request).await.unwrap();
            stream.into_inner().try_collect().await.unwrap()
        };
        let push = async |chunks: Vec<CollectionChunk>| {
            Api::new(&target, 1).replications().push_collection(futures::stream::iter(chunks)).await
        };
        let only_values = pull(true).await;
        assert_eq!(only_values.iter().map(|chunk| chunk.records.len()).collect::<Vec<_>>(), [0, 1]);

        let whole = pull(false).await;
        let mut lacking = whole.clone();
        lacking.retain(|chunk| chunk.file_chunks.is_empty());
        refused("a stream without content", Code::ChunkMissing, push(lacking).await);
        assert!(target.try_ok(&["collection", "describe", "default/c"]).is_none());
        push(whole).await.unwrap();
    });
    assert_is_copy(&target, &source);
}

#[test]
fn fetch_push_and_mirror_leave_files_out_on_request() {
    let cluster = with_files();
    let other = Cluster::of_one(&[]);
    for (from, to) in [(&cluster, &other), (&other, &cluster)] {
        let profile = to.directory().join("peer.toml").display().to_string();
        to.ok(&["client", "create", "peer", "--grant", "default=own", "--output", &profile]);
        from.ok(&["remote", "add", "peer", &profile]);
    }
    script(&cluster, "ratoon push default/c peer:default/pushed --without-files");
    script(&other, "ratoon fetch peer:default/c default/fetched --without-files");
    script(&other, "ratoon mirror create peer:default/c default/mirrored --without-files");
    for name in ["pushed", "fetched", "mirrored"] {
        assert_eq!(script(&other, &format!("ratoon scan default/{name} --keys-only")), "value\n");
    }
}
