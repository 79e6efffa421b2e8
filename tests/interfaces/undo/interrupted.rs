//! A restore that fails or is killed, in each of its phases, with a reader beside it.
//!
//! No kill depends on timing. The command reaches the node through a relay, which looks at the cluster
//! before it passes anything on. Once a phase has begun, it passes on nothing more.

use std::process::Stdio;
use std::time::Duration;

use futures::TryStreamExt;
use ratoon_client::{Client, Code, CollectionName, Failure, Record, ScanOptions, v1};
use ratoon_model::types::{Consistency, Index, Retry};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::data::merges::{FUNCTIONS, script};
use crate::security::bad_input::callers::runtime;
use crate::support::{Cluster, DEADLINE};

/// The difference between `good` and `bad` takes several log entries. The tag `v1` names a third content,
/// which no reader may ever see as current.
const SETUP: &str = "
    lines tagged 1 1 3000 >tagged; lines good 1 1 11000 >good; lines bad 1 1 11000 >bad
    write c tagged; ratoon tag create c v1; write c good
    head -c 100000 /dev/urandom >file; ratoon put c file --file file
    ratoon collection create d; ratoon put d k good
    ratoon backup key key; ratoon backup create $PWD/backups --key-file key";
const SPOIL: &str = "write c bad --replace; ratoon put d k bad";
/// With the tag, a restore writes into the collection. Without it, it replaces the collection.
const DROP_TAG: &str = "ratoon tag drop c v1";
const READER_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
enum Phase {
    /// The push to the staging namespace has begun.
    Loading,
    /// The copy has the content of the tag, but not yet the tag.
    Tagging,
    /// The cluster is staging the difference in the target.
    Publishing,
    /// The target is restored, and the staging namespace still exists.
    Purging,
}

struct Scene {
    cluster: Cluster,
    runtime: Runtime,
    client: Client,
    /// The index of the backup.
    good_index: Index,
    reader: JoinHandle<()>,
    stop_reader: CancellationToken,
}

type Content = Vec<(Vec<u8>, Vec<u8>)>;

#[test]
fn a_restore_that_is_killed_shows_the_old_content_or_the_new_and_the_same_command_finishes() {
    let mut scene = Scene::new();
    let from_history = format!("default/@{}", scene.good_index);
    let from_backup = scene.backup_of("default/");

    for arguments in [&from_history, &from_backup] {
        scene.run(SPOIL);
        scene.kill_in(Phase::Publishing, arguments);
        scene.finish(arguments);
    }

    scene.run(SPOIL);
    scene.kill_in(Phase::Publishing, &from_history);
    scene.cluster.kill(1);
    scene.cluster.start(1);
    scene.finish(&from_history);

    for phase in [Phase::Loading, Phase::Tagging, Phase::Purging] {
        scene.run(&format!("{SPOIL}; {DROP_TAG}"));
        scene.kill_in(phase, &from_backup);
        scene.finish(&from_backup);
    }
    scene.end();
}

#[test]
fn a_restore_that_fails_changes_nothing_and_the_same_command_finishes() {
    let scene = Scene::new();
    let arguments = scene.backup_of("default/c");
    let quota =
        |namespace: &str, size| format!("ratoon namespace set '{namespace}' --quota {size}");
    let staging = "default.restore-*";

    // These fail the reading of the backup, the copy of the tag, that of the content, and the change
    // of the target.
    for (cause, cure, error) in [
        ("mv backups/data away".to_owned(), "mv away backups/data".to_owned(), "corrupt"),
        (quota(staging, "100KiB"), quota(staging, "none"), "quota"),
        (quota(staging, "700KiB"), quota(staging, "none"), "quota"),
        (quota("default", "100KiB"), quota("default", "none"), "quota"),
    ] {
        scene.run(&format!("write c bad --replace; {DROP_TAG}; {cause}"));
        let failed = scene.cluster.script(&format!("ratoon restore {arguments}"));
        assert!(failed.code != Some(0) && failed.stdout.contains(error), "{cause}: {failed:?}");

        scene.run(&format!("expect bad; {cure}"));
        scene.finish(&arguments);
    }
    scene.end();
}

impl Scene {
    fn new() -> Scene {
        let cluster = Cluster::of_one(&[]);
        let runtime = runtime();
        let client = runtime.block_on(async { cluster.client(1) });

        script(&cluster, &format!("{FUNCTIONS}{SETUP}"));
        let good_index = runtime.block_on(applied(&client));
        let good = runtime.block_on(content(&client)).unwrap();
        script(&cluster, &format!("{FUNCTIONS}write c bad --replace"));
        let bad = runtime.block_on(content(&client)).unwrap();

        let stop_reader = CancellationToken::new();
        let reader = runtime.spawn(read(client.clone(), [good, bad], stop_reader.clone()));
        Scene { cluster, runtime, client, good_index, reader, stop_reader }
    }

    fn backup_of(&self, scope: &str) -> String {
        format!("{scope} --from {}/backups --key-file key", self.cluster.directory().display())
    }

    fn run(&self, steps: &str) {
        script(&self.cluster, &format!("{FUNCTIONS}{steps}"));
    }

    /// Runs a restore, and kills it in a phase. Fails the test if it does not get there.
    fn kill_in(&self, phase: Phase, arguments: &str) {
        self.runtime.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let mut command = self.cluster.launcher.command();
            command.arg("restore").args(arguments.split(' ')).current_dir(self.cluster.directory());
            command.env("RATOON_ENDPOINT", listener.local_addr().unwrap().to_string());
            command.env("TMPDIR", self.cluster.directory());
            let mut restore = command.stdin(Stdio::null()).spawn().unwrap();

            let relayed = tokio::time::timeout(DEADLINE, self.relay_until(phase, &listener)).await;
            let ended = restore.try_wait().unwrap();
            restore.kill().unwrap();
            restore.wait().unwrap();
            assert!(relayed.is_ok() && ended.is_none(), "{arguments}: not killed in {phase:?}");
        });
    }

    async fn relay_until(&self, phase: Phase, listener: &TcpListener) {
        let node = self.cluster.node(1).addresses.api;
        let first_index = applied(&self.client).await;
        let connection = async |mut near: tokio::net::TcpStream| {
            let mut far = tokio::net::TcpStream::connect(node).await.unwrap();
            let mut seen_index = first_index;
            let mut request = vec![0; 1 << 20];
            let mut response = vec![0; 1 << 20];
            loop {
                let (read, buffer, to) = tokio::select! {
                    read = near.read(&mut request) => (read, &request, &mut far),
                    read = far.read(&mut response) => (read, &response, &mut near),
                };
                let Ok(length @ 1..) = read else { return std::future::pending().await };
                if self.is_in(phase, &mut seen_index).await {
                    return;
                }
                // The next read shows if the connection has ended.
                let _written = to.write_all(&buffer[..length]).await;
            }
        };

        let mut connections = futures::stream::FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => connections.push(connection(accepted.unwrap().0)),
                Some(()) = futures::StreamExt::next(&mut connections) => return,
            }
        }
    }

    /// `seen_index` is the index up to which earlier calls have looked for the restore's merge.
    async fn is_in(&self, phase: Phase, seen_index: &mut Index) -> bool {
        let client = &self.client;
        match phase {
            Phase::Loading => {
                let listed = client.call(v1::ListReplicationsRequest::default()).await.unwrap();
                !listed.replications.is_empty()
            }
            Phase::Tagging => {
                let Some(copy) = staged_copy(client).await else { return false };
                let has_content = client.get(&copy, "003000").await.is_ok_and(|it| it.is_some());
                has_content && client.list_tags(&copy).await.unwrap().is_empty()
            }
            Phase::Publishing => is_merging(client, seen_index).await,
            Phase::Purging => {
                let is_restored = client.get(&target(), "file").await.unwrap().is_some();
                is_restored && staged_copy(client).await.is_some()
            }
        }
    }

    /// Runs a restore to its end, and checks the records, the file, the tag and the cleanup.
    fn finish(&self, arguments: &str) {
        self.run(&format!(
            r#"ratoon restore {arguments}
               ratoon get c file | cmp - file; test $(ratoon get d k) = good
               ratoon export c actual --format lines --prefix 0 --force; cmp actual good
               ratoon export c@v1 actual --format lines --force; cmp actual tagged
               test -z "$(ratoon namespace list | grep '^default.restore-[0-9a-f]')""#
        ));
    }

    fn end(self) {
        self.stop_reader.cancel();
        self.runtime.block_on(self.reader).unwrap();
    }
}

fn target() -> CollectionName {
    "default/c".parse().unwrap()
}

/// Reads the target again and again. Panics unless it sees both expected contents, and nothing else.
async fn read(client: Client, expected: [Content; 2], stop: CancellationToken) {
    let mut seen = [false; 2];
    let mut is_last = false;
    while !is_last {
        is_last = stop.is_cancelled();
        match content(&client).await {
            Ok(found) => {
                let position = expected.iter().position(|content| *content == found);
                seen[position.expect("the reader sees the old content or the new")] = true;
                tokio::time::sleep(READER_PAUSE).await;
            }
            // The collection was replaced between two pages.
            Err(Failure { code: Code::CursorInvalid, .. }) => {}
            // Otherwise, only a node that is down may fail a read. A missing collection is a violation.
            Err(failure) => assert_ne!(failure.retry, Retry::Never, "{failure:?}"),
        }
    }
    assert_eq!(seen, [true; 2]);
}

async fn content(client: &Client) -> Result<Content, Failure> {
    let records = client.scan(&target(), ScanOptions::default());
    records.map_ok(|Record { key, value, .. }| (key.to_vec(), value.to_vec())).try_collect().await
}

/// A stale read, which does not wait for the entry that the node is applying.
async fn applied(client: &Client) -> Index {
    let request =
        v1::ListNamespacesRequest { consistency: Some(Consistency::Stale { min_index: 0 }.into()) };
    client.call(request).await.unwrap().index
}

/// Whether a merge that has begun after `seen_index` is still running.
async fn is_merging(client: &Client, seen_index: &mut Index) -> bool {
    let last_index = applied(client).await;
    while *seen_index < last_index {
        *seen_index += 1;
        let request = v1::DescribeMergeRequest {
            namespace: "default".to_owned(),
            began_index: *seen_index,
            consistency: Some(Consistency::Stale { min_index: 0 }.into()),
        };
        match client.call(request).await {
            Ok(merge) => return merge.index == 0,
            Err(failure) => assert_eq!(failure.code, Code::InvalidArgument),
        }
    }
    false
}

async fn staged_copy(client: &Client) -> Option<CollectionName> {
    let mut namespaces = client.list_namespaces().await.unwrap().into_iter();
    let staging = namespaces.find(|namespace| namespace.name.contains(".restore-"))?;
    Some(format!("{}/c", staging.name).parse().unwrap())
}
