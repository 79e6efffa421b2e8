//! A malicious source causes a typed error, and can write nothing outside the staging directory.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use prost::encoding::{bytes as bytes_field, string, uint32, uint64};
use ratoon_snapshot::transport::{Connection, Connector, RecvStream, SendStream, Stream};
use ratoon_snapshot::{FailureKind, PullError};
use ratoon_snapshot_proto::{
    ChunkHeader, Digest, PullRequest, PullResponse, SnapshotOffer, SnapshotReference,
    SnapshotSource, wire,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::*;

const CONTENT: &[u8] = b"content";

/// Encodes what `encode_manifest` would refuse. Each part claims `CONTENT` and this length.
fn manifest(names: &[String], length: u64) -> Bytes {
    let mut encoded = Vec::new();
    uint32::encode(1, &1, &mut encoded);
    bytes_field::encode(2, &vec![0; 16], &mut encoded);
    uint32::encode(6, &(MIB as u32), &mut encoded);
    for name in names {
        let mut part = Vec::new();
        string::encode(1, name, &mut part);
        uint64::encode(2, &length, &mut part);
        bytes_field::encode(3, &Digest::of(CONTENT).0.to_vec(), &mut part);
        bytes_field::encode(4, &crc32c::crc32c(CONTENT).to_le_bytes().to_vec(), &mut part);
        bytes_field::encode(7, &part, &mut encoded);
    }
    encoded.into()
}

fn framed(response: &PullResponse) -> Vec<u8> {
    let payload = wire::encode_pull_response(response);
    [&(payload.len() as u32).to_be_bytes()[..], &payload].concat()
}

fn chunk(offset: u64, is_compressed: bool, data: &[u8]) -> Vec<u8> {
    let (bytes, crc32c) = (CONTENT.len() as u32, crc32c::crc32c(data));
    let header = ChunkHeader { part: 0, offset, bytes, crc32c, is_compressed };
    let follows = framed(&PullResponse::RangesFollow { frames: 1 });
    [&follows[..], &wire::encode_chunk_header(&header), data].concat()
}

/// Responds with this manifest, and to every request for data with the same bytes.
#[derive(Clone)]
struct Liar {
    manifest: Bytes,
    data: Bytes,
    closed: CancellationToken,
}

#[async_trait]
impl Connector for Liar {
    async fn connect(&self, _: &SnapshotSource) -> io::Result<Arc<dyn Connection>> {
        Ok(Arc::new(Liar { closed: CancellationToken::new(), ..self.clone() }))
    }
}

#[async_trait]
impl Connection for Liar {
    async fn open(&self) -> io::Result<Stream> {
        let (sender, answers) = mpsc::unbounded_channel();
        Ok((Box::new(Request(self.clone(), sender)), Box::new(Answer(answers, Bytes::new()))))
    }

    async fn accept(&self) -> io::Result<Stream> {
        unreachable!()
    }

    fn close(&self, _: &str) {
        self.closed.cancel();
    }

    async fn closed(&self) -> String {
        self.closed.cancelled().await;
        String::new()
    }
}

struct Request(Liar, mpsc::UnboundedSender<Bytes>);

#[async_trait]
impl SendStream for Request {
    async fn write(&mut self, frame: Bytes) -> io::Result<()> {
        let Liar { manifest, data, .. } = &self.0;
        let answer = match wire::decode_pull_request(&frame[4..]).unwrap() {
            PullRequest::Manifest { .. } => {
                let follows = PullResponse::ManifestFollows { bytes: manifest.len() as u64 };
                [&framed(&follows)[..], manifest].concat().into()
            }
            PullRequest::Ranges { .. } | PullRequest::Sums { .. } => data.clone(),
            PullRequest::Suspect { .. } => {
                framed(&PullResponse::Verdict { part_is_good: true }).into()
            }
        };
        self.1.send(answer).map_err(io::Error::other)
    }

    async fn finish(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Answer(mpsc::UnboundedReceiver<Bytes>, Bytes);

#[async_trait]
impl RecvStream for Answer {
    async fn read(&mut self, bytes_max: usize) -> io::Result<Option<Bytes>> {
        if let Ok(answer) = self.0.try_recv() {
            self.1 = answer;
        }
        Ok((!self.1.is_empty()).then(|| self.1.split_to(bytes_max.min(self.1.len()))))
    }
}

async fn pull(names: &[String], length: u64, data: Vec<u8>) -> Result<Snapshot, PullError> {
    let root = tempfile::tempdir().unwrap();
    let manifest = manifest(names, length);
    let reference = SnapshotReference {
        id: Digest::of(&manifest),
        cluster: Default::default(),
        total_bytes: length.wrapping_mul(names.len() as u64),
        parts: names.len().min(200_000) as u32,
        manifest_bytes: manifest.len() as u64,
        sources: vec![SnapshotSource { node: 1, address: "liar".to_owned() }],
    };
    let offer = SnapshotOffer { reference, index: 0, message_bytes: 0, embedded: None };
    // Five levels, so that a name that escapes stays inside the temporary directory.
    let mut config = Config::new(2, "unused", root.path().join("a/b/c/d/e"));
    config.source_timeout = Duration::from_millis(500);
    let liar = Liar { manifest, data: data.into(), closed: CancellationToken::new() };
    let transfers = Transfers::start(config, liar).await.unwrap();
    let result = timeout(PATIENCE, transfers.pull(offer.try_into().unwrap())).await.unwrap();
    transfers.shutdown().await;

    let is_own =
        |name: &String| name.starts_with("a/b/c/d/e/incoming/") || name == "a/b/c/d/e/secret";
    let written = list_files(root.path()).unwrap();
    assert!(result.is_ok() || written.iter().all(is_own), "{written:?}");
    result
}

#[track_caller]
fn assert_bad_source(case: &str, result: Result<Snapshot, PullError>) {
    let is_refused = matches!(result, Err(PullError::Failed { kind: FailureKind::BadSource, .. }));
    assert!(is_refused, "{case:.40}: {result:?}");
}

#[tokio::test]
async fn a_hostile_manifest_is_refused() {
    let length = CONTENT.len() as u64;
    let honest = || chunk(0, false, CONTENT);
    pull(&["a/b".to_owned()], length, honest()).await.expect("the liar can also tell the truth");

    let long = "a/".repeat(600) + "a";
    for name in ["../../../x", "/tmp/x", "a/../../../../x", "", ".", "a/", "a\0b", "..\\x", &long] {
        assert_bad_source(name, pull(&[name.to_owned()], length, honest()).await);
    }
    for names in [["a", "a"], ["a", "a/b"]] {
        assert_bad_source(names[1], pull(&names.map(str::to_owned), length, honest()).await);
    }
    for length in [0, 2 * MIB as u64, u64::MAX] {
        assert_bad_source("a wrong length", pull(&["a".to_owned()], length, honest()).await);
    }
    let many: Vec<String> = (0..200_001).map(|number| number.to_string()).collect();
    assert_bad_source("too many files", pull(&many, length, honest()).await);
}

#[tokio::test]
#[ignore = "slow: make test-all"]
async fn hostile_data_is_refused() {
    let bomb = zstd::bulk::compress(&vec![0; 64 * MIB], 1).unwrap();
    let block =
        |length: u32, data: &[u8]| chunk(0, true, &[&length.to_be_bytes()[..], data].concat());
    for (case, data) in [
        ("other bytes", chunk(0, false, b"CONTENT")),
        ("another offset", chunk(u64::MAX - 9, false, CONTENT)),
        ("a bomb", block(bomb.len() as u32, &bomb)),
        ("no zstd", block(3, b"abc")),
        ("a huge frame", vec![0xff; 100]),
        ("no response", b"\0\0\0\x02\xff\xff".to_vec()),
    ] {
        let result = pull(&["a".to_owned()], CONTENT.len() as u64, data).await;
        // Errors that a broken stream could also cause are retried, until the source counts as unreachable.
        if !matches!(result, Err(PullError::Unavailable(_))) {
            assert_bad_source(case, result);
        }
    }
}

#[tokio::test]
async fn a_second_offer_cannot_make_the_record_of_a_pull_too_large() {
    let source = Node::start(1).await;
    let receiver = Node::start(2).await;
    let tree = files(&[("file", 2 * MIB)]);
    let offer = source.offer(1, &tree);
    let mut padded = SnapshotOffer::from(offer.clone());
    let reference = &mut padded.reference;
    (reference.total_bytes, reference.parts, reference.manifest_bytes) = (0, 0, 1);
    reference.sources.extend(vec![SnapshotSource { node: 9, address: "a".repeat(235) }; 16]);
    reference.sources.push(SnapshotSource { node: 9, address: "a".to_owned() });
    while reference.encode().unwrap().len() < 4_096 {
        reference.sources.last_mut().unwrap().address.push('a');
    }
    receiver.transfers.pull_if_idle(offer);
    assert_is(&receiver.pull(padded.try_into().unwrap()).await, &tree);
}

#[tokio::test]
async fn a_hostile_receiver_is_disconnected_and_harms_nobody() {
    let source = Node::start(1).await;
    let receiver = Node::start(2).await;
    let tree = files(&[("file", MIB)]);
    let greeting = [&b"ratsnap1"[..], &9_u64.to_be_bytes()].concat();
    for start in [&[][..], &greeting] {
        let mut stream = tokio::net::TcpStream::connect(&source.link.endpoints[0]).await.unwrap();
        stream.write_all(&[start, &[0xff; 1_000]].concat()).await.unwrap();
        // The proxy notices the end when the next bytes arrive. A reset is as good as an end.
        let closed =
            async { while stream.write_u8(0).await.is_ok() && !is_at_end(&mut stream).await {} };
        timeout(PATIENCE, closed).await.unwrap();
    }
    assert_is(&receiver.pull(source.offer(1, &tree)).await, &tree);
}

async fn is_at_end(stream: &mut tokio::net::TcpStream) -> bool {
    matches!(
        timeout(Duration::from_millis(20), stream.read(&mut [0; 64])).await,
        Ok(Ok(0) | Err(_))
    )
}

#[tokio::test]
async fn a_manifest_does_not_reach_files_behind_a_symbolic_link() {
    let outside = tempfile::tempdir().unwrap();
    let live = tempfile::tempdir().unwrap();
    let tree = files(&[("link/secret", 100)]);
    write_files(outside.path(), &tree).unwrap();
    std::os::unix::fs::symlink(outside.path().join("link"), live.path().join("link")).unwrap();
    let source = Node::start(1).await;
    let receiver = Node::with(2, |config| config.reuse_from = Some(live.path().to_owned())).await;
    receiver.pull(source.offer(1, &tree)).await;
    assert_eq!(receiver.transfers.status().unwrap().reused_bytes, 0);
}

#[tokio::test]
#[ignore = "slow: make test-all"]
async fn a_manifest_is_no_answer_to_a_request_for_data() {
    let mut data = framed(&PullResponse::ManifestFollows { bytes: MIB as u64 });
    data.extend([0; 100]);
    let result = pull(&["a".to_owned()], CONTENT.len() as u64, data).await;
    assert!(matches!(result, Err(PullError::Unavailable(reason)) if !reason.is_empty()));
}

#[tokio::test]
async fn an_invalid_offer_does_not_end_a_pull() {
    let source = Node::start(1).await;
    let receiver = Node::start(2).await;
    let offer = source.offer(1, &files(&[("file", MIB)]));
    let mut foreign = SnapshotOffer::from(offer.clone());
    foreign.reference.id = Digest([1; 32]);
    foreign.reference.cluster.0[0] ^= 1;
    let (_, refused) = tokio::join!(biased; receiver.pull(offer), async {
        tokio::task::yield_now().await;
        receiver.transfers.pull(foreign.try_into().unwrap()).await
    });
    assert!(matches!(refused, Err(PullError::Failed { kind: FailureKind::InvalidOffer, .. })));
}

/// What a receiver does not ask for tells the source that it has guessed right, byte after byte.
#[tokio::test]
async fn a_manifest_cannot_guess_the_secret_of_its_receiver() {
    let source = Node::start(1).await;
    let receiver =
        Node::with(2, |config| config.reuse_from = config.directory.parent().map(Path::to_owned))
            .await;
    let guess = fs::read(receiver.path("snapshots/secret")).unwrap()[..1].to_vec();
    receiver.pull(source.offer(1, &Files::from([("snapshots/secret".to_owned(), guess)]))).await;
    assert_eq!(receiver.transfers.status().unwrap().reused_bytes, 0);
}

/// Such a snapshot would pass every verification, but could be neither read nor served.
#[tokio::test]
async fn a_wrong_crc_is_refused_even_if_the_file_is_here_already() {
    let tree = files(&[("file", 2 * MIB)]);
    let receiver = Node::start(2).await;
    save(&receiver.transfers, 1, &tree);
    let (_liar, offer) = forge(&tree, |manifest| manifest.parts[0].chunk_crc32c[1] ^= 1).await;
    timeout(PATIENCE, receiver.transfers.pull(offer)).await.unwrap().unwrap_err();
}
