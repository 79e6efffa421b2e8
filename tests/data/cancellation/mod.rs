//! Cancellation safety: drops every future of the client library after its first, second, ... poll.
//!
//! The connection stalls just before that poll. The same client then writes over another connection, and only
//! afterwards does the node get the stalled request. It must change nothing, and nothing may stay held.

mod connect;
mod methods;
mod order;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::ops::Deref;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use futures::{FutureExt, Stream};
use prost::Message;
use ratoon_api::limits::SCAN_PAGE_RECORDS_MAX;
use ratoon_api::rpc::{self, METHODS, Rpc};
use ratoon_client::*;
use ratoon_harness::TcpProxy;
use tokio::time::{sleep, timeout};

use crate::support::Cluster;

/// Time for a request to get to the proxy, or from there into the log. If it is too short, a trial only
/// tests less.
const TRANSIT: Duration = Duration::from_millis(10);
/// Only a test that fails waits this long. It is shorter than the time in which a temporary tag expires.
const PATIENCE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
/// Two pages.
const LARGE_RECORDS: usize = SCAN_PAGE_RECORDS_MAX + 1;
const FILE_BYTES: usize = 100_000;

/// One cancellation, in a namespace of its own.
struct Trial {
    method: &'static str,
    polls: usize,
    /// The future needs no more polls than that.
    has_finished: Cell<bool>,
    proxy: Arc<TcpProxy>,
    client: Client,
    scene: Scene,
}

/// What a cancelled call works on.
struct Scene {
    /// It bypasses the proxy. In a trial, it is a copy of `client`.
    direct: Client,
    namespace: Name,
    /// Has the record `k` and the tag `v1`.
    items: CollectionName,
    /// A clone of `items` that has changed `k`.
    clone: CollectionName,
    /// Does not exist.
    vacant: CollectionName,
}

fn name(text: &str) -> Name {
    Name::parse("name", text).unwrap()
}

fn shared(collection: &str) -> CollectionName {
    CollectionName::parse("default", collection).unwrap()
}

fn content() -> Bytes {
    (0..FILE_BYTES).map(|_| rand::random::<u8>()).collect()
}

fn content_stream() -> impl Stream<Item = Result<Bytes, Failure>> {
    futures::stream::iter([Ok(content())])
}

fn cloning(source: &CollectionName, target: &CollectionName) -> CloneCollection {
    CloneCollection {
        source: source.clone(),
        target: target.clone(),
        revision: Revision::Now,
        settings: SettingsChange::default(),
    }
}

impl Deref for Trial {
    type Target = Scene;

    fn deref(&self) -> &Scene {
        &self.scene
    }
}

impl Trial {
    /// Cancels a future, and checks the order of writes. Returns its output if it has finished before.
    async fn cancel<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut output = None;
        self.cancel_boxed(future.map(|done| output = Some(done)).boxed_local()).await;
        output
    }

    async fn cancel_boxed(&self, mut future: LocalBoxFuture<'_, ()>) {
        let mut polls = 0;
        let polling = poll_fn(|context| {
            polls += 1;
            match future.poll_unpin(context) {
                Poll::Pending if polls < self.polls => Poll::Pending,
                last => Poll::Ready(last.is_ready()),
            }
        });
        self.has_finished.set(polling.await);
        if self.has_finished.get() {
            return;
        }
        // The runtime has one thread, so the transport has not sent anything for the last poll yet.
        self.proxy.deliver_up_to(self.proxy.client_bytes());
        sleep(TRANSIT).await;
        let request_end = self.proxy.client_bytes();
        drop(future);

        // The first put is invalid. It keeps the second from being safe merely by reusing the cancelled session.
        let (_, later) = tokio::join!(
            self.direct.put(&self.vacant, "", ""),
            self.direct.put(&self.items, "k", "3")
        );
        if let Err(failure) = later {
            assert_eq!(failure.retry, Retry::Never, "{}: {failure}", self.method);
        }
        let expected = self.observe().await;
        // The reset of its stream comes later.
        self.proxy.deliver_up_to(request_end);
        sleep(TRANSIT).await;
        self.proxy.deliver_up_to(u64::MAX);
        self.client.list_nodes().await.unwrap();
        assert_eq!(self.observe().await, expected, "{} after poll {polls}", self.method);
    }
}

impl Scene {
    async fn prepare(client: &Client, direct: &Client, namespace: &str) -> Scene {
        let collection = |name| CollectionName::parse(namespace, name).unwrap();
        let items = collection(ratoon_api::testing::COLLECTION);
        let clone = collection("clone");
        let namespace = name(namespace);

        client.create_namespace(&namespace).await.unwrap();
        client.create_collection(&items).await.unwrap();
        client.put(&items, "k", "1").await.unwrap();
        let tag = CreateTag { collection: items.clone(), tag: name("v1"), revision: Revision::Now };
        client.create_tag(&tag).await.unwrap();
        client.clone_collection(&cloning(&items, &clone)).await.unwrap();
        client.put(&clone, "k", "2").await.unwrap();
        Scene { direct: direct.clone(), namespace, items, clone, vacant: collection("vacant") }
    }

    async fn observe(&self) -> String {
        let record = self.direct.get(&self.items, "k").await;
        let tags = self.direct.list_tags(&self.items).await;
        let tags = tags.map(|tags| tags.iter().filter(|tag| tag.expires_unix_ms.is_none()).count());
        let collections =
            self.direct.list_collections(Some(&self.namespace)).await.unwrap_or_default();
        let names: Vec<_> = collections.iter().map(|collection| &collection.name).collect();
        format!("{record:?} {tags:?} {names:?}")
    }

    async fn wait_until_nothing_is_held(&self) {
        let has_ttl = |tag: &v1::Tag| tag.expires_unix_ms.is_some();
        while self.direct.list_tags(&self.items).await.is_ok_and(|tags| tags.iter().any(has_ttl)) {
            sleep(TRANSIT).await;
        }
        // It fails if the trial has dropped the collection.
        if let Ok(lock) = self.direct.lock(&self.items, "lock", HOUR).await {
            assert!(lock.release().await.unwrap());
            // A load would keep the collection busy.
            self.direct.delete_all(&self.items).await.unwrap();
        }
    }
}

async fn create_shared_collections(client: &Client) {
    for collection in ["empty", "large", "files"] {
        client.create_collection(&shared(collection)).await.unwrap();
    }
    let puts: Vec<_> =
        (0..LARGE_RECORDS).map(|key| Write::put(&shared("large"), key.to_string(), "")).collect();
    for batch in puts.chunks(1_000) {
        client.write(batch.to_vec()).await.unwrap();
    }
    client.put_file(&shared("files"), "file", content_stream()).await.unwrap();
}

async fn cancel_every_method(cluster: &Cluster) {
    create_shared_collections(&cluster.client(1)).await;
    let node = cluster.node(1).addresses.api.to_string();
    let proxy =
        Arc::new(TcpProxy::open(std::slice::from_ref(&node), Duration::ZERO).await.unwrap());
    let mut profile = cluster.launcher.profile().unwrap();
    profile.endpoints = proxy.endpoints.clone();
    let options = ClientOptions { attempt_timeout: Duration::from_secs(2), ..Default::default() };
    for (number, (method, run)) in methods::all().into_iter().chain(methods::of_api()).enumerate() {
        let client = Client::connect_with(&profile, options.clone()).unwrap();
        let direct = client.pinned(&node).unwrap();
        for polls in 1.. {
            println!("{method}, poll {polls}");
            let trial = Trial {
                method,
                polls,
                has_finished: Cell::new(false),
                proxy: proxy.clone(),
                client: client.clone(),
                scene: Scene::prepare(&client, &direct, &format!("trial-{number}-{polls}")).await,
            };
            timeout(PATIENCE, run(&trial)).await.expect("it hangs");
            timeout(PATIENCE, trial.wait_until_nothing_is_held())
                .await
                .expect("something is still held");
            if trial.has_finished.get() {
                break;
            }
        }
    }
}

#[test]
fn every_future_can_be_dropped_after_any_poll() {
    let cluster = Cluster::of_one(&[]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(cancel_every_method(&cluster));
}

/// `Type::method` for each public method in a source file that returns a future or a stream.
fn asynchronous_methods(source: &str) -> Vec<String> {
    let identifier = |text: &str| -> String {
        text.chars().take_while(|letter| letter.is_alphanumeric() || *letter == '_').collect()
    };
    let mut found = Vec::new();
    for block in source.split("\nimpl").skip(1) {
        let header = block.split_once('{').unwrap().0;
        let owner = identifier(header.split_whitespace().last().unwrap());
        for item in block.split("\n    pub ").skip(1) {
            let signature = item.split('{').next().unwrap();
            if let Some(rest) = signature.strip_prefix("async fn ") {
                found.push(format!("{owner}::{}", identifier(rest)));
            } else if let Some(rest) = signature.strip_prefix("fn ")
                && let Some((_, result)) = rest.rsplit_once("->")
                && (result.contains("Stream<") || result.contains("Future<"))
            {
                found.push(format!("{owner}::{}", identifier(rest)));
            }
        }
    }
    found
}

#[test]
fn every_asynchronous_method_of_the_client_has_a_trial() {
    let sources = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut public = BTreeSet::new();
    // The client exports the types of these two files, too.
    for root in ["client", "api/files/writer.rs", "api/files/upload.rs"] {
        for entry in walkdir::WalkDir::new(sources.join(root)) {
            let path = entry.unwrap().into_path();
            if path.extension().is_some_and(|extension| extension == "rs") {
                public.extend(asynchronous_methods(&std::fs::read_to_string(path).unwrap()));
            }
        }
    }
    let listed: BTreeSet<_> = methods::all().iter().map(|(method, _)| method.to_string()).collect();
    let differing: Vec<_> = public.symmetric_difference(&listed).collect();
    assert!(
        differing.is_empty(),
        "add or remove in tests/data/cancellation/methods.rs: {differing:?}"
    );
}
