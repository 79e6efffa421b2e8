//! Calls every method with Connect, and drops the connection within the request, just after it, and
//! within the response. The call must have its whole effect or none, and nothing may stay held.

use futures::TryStreamExt;
use ratoon_api::rpc::Method;
use ratoon_api::testing::{example, request};
use ratoon_node::MemoryPlan;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;
use crate::security::bad_input::callers::runtime;

/// More than the buffers of a connection hold, so that a stream is still running when it is dropped.
const STREAMED_BYTES: usize = 16 << 20;
/// The lowest setting, with which a node has the fewest slots for requests.
const MEMORY_BYTES: u64 = 512 << 20;
/// Their effect must show, or the walk would compare nothing.
const CHANGING: [&str; 7] =
    ["Put", "Delete", "DeleteRange", "Batch", "CreateClone", "Merge", "Restore"];

struct Node<'a> {
    cluster: &'a Cluster,
    client: Client,
    token: String,
}

/// The example of the schema, unless that would be refused or change only one thing.
fn message(method: &Method, scene: &Scene) -> Vec<u8> {
    let namespace = scene.namespace.as_str();
    match method.name {
        "Batch" => {
            let mut batch: v1::BatchRequest = request(namespace);
            let collection = Some((&scene.clone).into());
            batch.writes.push(v1::Write { collection, ..batch.writes[0].clone() });
            batch.encode_to_vec()
        }
        "CreateClone" => {
            let target = scene.vacant.to_string();
            v1::CreateCloneRequest { target, ttl_ms: 0, ..request(namespace) }.encode_to_vec()
        }
        "Merge" => v1::MergeRequest { clone: scene.clone.to_string(), ..request(namespace) }
            .encode_to_vec(),
        "Restore" => {
            let revision = (&Revision::Tag(name("v1"))).into();
            v1::RestoreRequest { revision, ..request(namespace) }.encode_to_vec()
        }
        _ => example(&method.descriptor().input(), namespace).encode_to_vec(),
    }
}

impl Node<'_> {
    fn of(cluster: &Cluster) -> Node<'_> {
        // A node refuses stale reads for a moment after its start. The command line waits for that.
        cluster.ok(&["namespace", "list", "--stale"]);

        let created = cluster.ok(&["client", "token", "create", "admin"]);
        let token = created["token"].as_str().unwrap().to_owned();
        Node { cluster, client: cluster.client(1), token }
    }

    async fn prepare(&self, method: &Method, namespace: &str) -> Scene {
        let scene = Scene::prepare(&self.client, &self.client, namespace).await;
        self.client.put(&scene.items, "after-the-tag", "").await.unwrap();
        if matches!(method.name, "ReadFile" | "PullCollection") {
            let mut bytes = vec![0; STREAMED_BYTES];
            blake3::Hasher::new().finalize_xof().fill(&mut bytes);
            let content = futures::stream::iter([Ok::<_, Failure>(Bytes::from(bytes))]);
            self.client.put_file(&scene.items, "k", content).await.unwrap();
        }
        scene
    }

    /// The head of a request, the body, and the end of the body. The body is chunked, so that a whole
    /// message can arrive although the request is incomplete.
    fn parts(&self, method: &Method, scene: &Scene) -> [Vec<u8>; 3] {
        let mut body = message(method, scene);
        let mut content_type = "application/proto";
        if method.streams_responses {
            body = [&[0][..], &(body.len() as u32).to_be_bytes(), &body].concat();
            content_type = "application/connect+proto";
        }
        if !body.is_empty() {
            body = [format!("{:x}\r\n", body.len()).as_bytes(), &body, b"\r\n"].concat();
        }

        let head = format!(
            "POST {} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {}\r\n\
             Content-Type: {content_type}\r\nTransfer-Encoding: chunked\r\n\r\n",
            method.path, self.token
        );
        [head.into(), body, b"0\r\n\r\n".into()]
    }

    async fn send(&self, bytes: &[u8]) -> TcpStream {
        let mut connection = TcpStream::connect(self.cluster.node(1).addresses.http).await.unwrap();
        connection.write_all(bytes).await.unwrap();
        connection
    }

    fn sockets(&self) -> usize {
        let files = std::fs::read_dir(format!("/proc/{}/fd", self.cluster.node(1).pid().unwrap()));
        let targets = files.unwrap().filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
        targets.filter(|target| target.to_string_lossy().starts_with("socket:")).count()
    }

    /// The collections of a scene with their records and tags, without what differs between two scenes.
    /// It includes every write that the node has proposed.
    async fn content(&self, scene: &Scene) -> Result<String, Failure> {
        self.client.put(&shared("barrier"), "k", "").await?;
        let mut content = String::new();
        for listed in self.client.list_collections(Some(&scene.namespace)).await? {
            let collection = ratoon_api::proto::collection_from(listed.name)?;
            let records = self.client.scan(&collection, Default::default());
            let records = records.map_ok(|record| match record.file() {
                Some(file) => (record.key, file.blake3),
                None => (record.key, record.value),
            });
            let records: Vec<_> = records.try_collect().await?;
            let mut tags = self.client.list_tags(&collection).await?;
            tags.retain(|tag| tag.expires_unix_ms.is_none());
            let tags = Vec::from_iter(tags.into_iter().map(|tag| tag.name));
            content += &format!("{}: {records:?} {tags:?}\n", collection.name);
        }
        Ok(content)
    }

    async fn drop_connections(&self, number: usize, method: &Method) {
        let first = self.prepare(method, &format!("first-{number}")).await;
        let second = self.prepare(method, &format!("second-{number}")).await;
        let before = self.content(&first).await.unwrap();
        let sockets = self.sockets();

        let parts = self.parts(method, &first);
        let request = parts.concat();
        let [head, body, _] = parts.map(|part| part.len());
        for sent in [head / 2, head, head + body / 2, head + body] {
            let mut connection = self.send(&request[..sent]).await;
            connection.shutdown().await.unwrap();
            // The node is done when it closes the connection, which may be a reset.
            let _closed = connection.read_to_end(&mut Vec::new()).await;
        }
        assert_eq!(self.content(&first).await.unwrap(), before, "{} was incomplete", method.name);

        let response = beginning_of_response(self.send(&request).await, method).await;
        let whole = self.content(&first).await.unwrap();
        assert!(whole != before || !CHANGING.contains(&method.name), "{}: {response}", method.name);

        let connection = self.send(&self.parts(method, &second).concat()).await;
        tokio::task::yield_now().await;
        drop(connection);
        sleep(TRANSIT).await;
        // The call may take effect between two reads of the content.
        while !self.content(&second).await.is_ok_and(|now| now == before || now == whole) {
            sleep(TRANSIT).await;
        }

        while self.sockets() > sockets {
            sleep(TRANSIT).await;
        }
        tokio::join!(first.wait_until_nothing_is_held(), second.wait_until_nothing_is_held());
    }
}

/// Reads the head of a response, and of a stream also some of the body. Then it resets the connection.
async fn beginning_of_response(mut connection: TcpStream, method: &Method) -> String {
    let mut received = Vec::new();
    let body_bytes = usize::from(method.streams_responses);
    let end_of_head = |received: &[u8]| memchr::memmem::find(received, b"\r\n\r\n");
    while end_of_head(&received).is_none_or(|end| received.len() < end + 4 + body_bytes) {
        received.reserve(1024);
        assert_ne!(connection.read_buf(&mut received).await.unwrap(), 0, "{}", method.name);
    }
    socket2::SockRef::from(&connection).set_linger(Some(Duration::ZERO)).unwrap();
    String::from_utf8_lossy(&received).into_owned()
}

#[test]
fn the_connection_of_every_call_with_connect_can_be_dropped() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "default/barrier"]);
    runtime().block_on(async {
        let node = Node::of(&cluster);
        // Connect does not serve the others.
        for (number, method) in METHODS.iter().filter(|it| !it.streams_requests).enumerate() {
            let ended = timeout(PATIENCE, node.drop_connections(number, method)).await;
            assert!(ended.is_ok(), "{} hangs, is half done, or still holds something", method.name);
        }
    });
}

#[test]
fn a_watch_with_connect_frees_its_slot_when_its_connection_is_dropped() {
    let cluster = Cluster::of_one(&[&format!("memory.bytes_max={MEMORY_BYTES}")]);
    runtime().block_on(async {
        let node = Node::of(&cluster);
        let method = v1::WatchRequest::METHOD;
        let request = node.parts(method, &node.prepare(method, "watched").await).concat();

        // One client has half of the slots.
        for _ in 0..=MemoryPlan::new(MEMORY_BYTES).requests / 2 {
            let response = beginning_of_response(node.send(&request).await, method);
            let response = timeout(PATIENCE, response).await.expect("it waits for a slot");
            let is_refused =
                !response.starts_with("HTTP/1.1 200") || response.contains("\"error\"");
            assert!(!is_refused, "{response}");
        }
    });
}
