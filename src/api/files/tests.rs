use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use proptest::prelude::*;

use super::*;

/// Like a cluster, it refuses a list whose chunks it lacks.
#[derive(Default)]
struct Memory(Mutex<BTreeMap<Bytes, Chunk>>);

#[async_trait]
impl ChunkSource for Memory {
    async fn read(&self, wanted: &[ChunkRef]) -> Result<Vec<Chunk>, Failure> {
        Ok(wanted.iter().take(3).map(|it| self.0.lock().unwrap()[&it.digest].clone()).collect())
    }
}

#[async_trait]
impl ChunkSink for Memory {
    async fn missing(&self, chunks: &[ChunkRef]) -> Result<Vec<bool>, Failure> {
        Ok(chunks.iter().map(|it| !self.0.lock().unwrap().contains_key(&it.digest)).collect())
    }

    fn store(&self, chunks: Vec<Chunk>) -> BoxFuture<'static, Result<(), Failure>> {
        let mut stored = self.0.lock().unwrap();
        for chunk in chunks {
            assert!(chunk.children().iter().all(|it| stored.contains_key(&it.digest)));
            stored.insert(chunk.reference.digest.clone(), chunk);
        }
        Box::pin(async { Ok(()) })
    }

    fn elapsed(&self) -> Duration {
        Duration::ZERO
    }
}

fn now<T>(work: impl Future<Output = Result<T, Failure>>) -> T {
    work.now_or_never().unwrap().unwrap()
}

/// Random bytes that depend only on the seed.
pub(super) fn noise(seed: usize, size: usize) -> Bytes {
    let mut bytes = vec![0; size];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes.into()
}

fn write(memory: &Arc<Memory>, content: &[u8], piece: usize, chunk_bytes: usize) -> File {
    let mut upload = Upload::new(memory.clone(), 2);
    let mut writer = FileWriter::default();
    upload.chunk_bytes = chunk_bytes;
    content.chunks(piece).for_each(|data| now(writer.write(&mut upload, data)));
    let file = now(writer.finish(&mut upload, File::default()));
    now(upload.flush());
    File::parse(&file.encode_to_vec()).unwrap()
}

proptest! {
    #[test]
    #[ignore = "slow: make test-all"]
    fn any_range_of_a_copy_has_the_written_bytes(
        length in 0..60_000_usize, repeats in 1..4_usize, piece in 1..5_000_usize, start in 0..70_000_usize, count in 0..200_000_usize
    ) {
        let content = noise(0, length).repeat(repeats);
        let original = Arc::default();
        let copy = Arc::<Memory>::default();
        let file = write(&original, &content, piece, 256);
        prop_assert_eq!(&file.md5[..], &Md5::digest(&content)[..]);
        prop_assert_eq!(&file, &write(&original, &content, usize::MAX, 256));
        now(Upload::new(copy.clone(), 2).copy(&*original, &file.chunks));
        let mut reader = FileReader::new(&file, start as u64..(start + count) as u64);
        let read = std::iter::from_fn(|| now(reader.next(&*copy))).flatten();
        prop_assert!(read.eq(content.into_iter().skip(start).take(count)));
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn an_inserted_byte_changes_at_most_two_chunks() {
    let memory = Arc::<Memory>::default();
    let mut content = noise(0, 8 << 20).to_vec();
    let stored = |content: &[u8]| {
        write(&memory, content, 1 << 20, crate::limits::FILE_CHUNK_BYTES);
        memory.0.lock().unwrap().values().filter(|it| !it.reference.is_list()).count()
    };
    let mut before = stored(&content);
    for at in (0..content.len()).step_by(400_001) {
        content.insert(at, 1);
        let after = stored(&content);
        assert!((1..=2).contains(&(after - std::mem::replace(&mut before, after))), "at {at}");
    }
}

#[test]
fn a_file_whose_size_is_not_that_of_its_chunks_is_refused() {
    let file = write(&Arc::default(), &[0; 5_000_000], 999, 256);
    assert!(File { size: file.size + 1, ..file.clone() }.validate().is_err());
    assert!(File { size: file.size + 1, inline: "x".into(), ..file }.validate().is_err());
}

#[test]
fn a_copy_opens_each_list_once() {
    let original = Memory::default();
    let copy = Arc::<Memory>::default();
    let mut row: Vec<_> = (0..4).map(|it| Chunk::new(vec![it].into(), false).unwrap()).collect();
    let mut chunks = Vec::new();
    for _ in 0..20 {
        chunks = row.iter().map(|it| it.reference.clone()).collect();
        now(original.store(row));
        let lists = (0..4).map(|at| ChunkList { chunks: [&chunks[at..], &chunks[..at]].concat() });
        row = lists.map(|it| Chunk::new(it.encode_to_vec().into(), true).unwrap()).collect();
    }
    now(Upload::new(copy.clone(), 2).copy(&original, &chunks));
    assert_eq!(copy.0.lock().unwrap().len(), 80);
}

#[test]
fn a_copy_counts_what_the_sink_has_as_arrived() {
    let original = Arc::default();
    let copy = Arc::<Memory>::default();
    let content = noise(0, 60_000).to_vec();
    let (known, unknown) = content.split_at(20_000);
    write(&copy, known, usize::MAX, 256);
    let files = [known, unknown].map(|content| write(&original, content, usize::MAX, 256).chunks);
    let upload = Upload::new(copy, 2);
    let meter = upload.meter.clone();
    now(upload.copy(&*original, &files.concat()));
    meter.count(1);
    let awaited = meter.take_progress().unwrap().awaited;
    assert_eq!((awaited.is_files, awaited.arrived_bytes, awaited.bytes), (true, 20_001, 60_000));
}

#[test]
fn files_are_equal_if_their_content_and_metadata_are() {
    let file = File { size: 1, inline: "a".into(), ..File::default() };
    let with = |name: &str| [(name.to_owned(), "1".to_owned())].into();
    let again = File { modified_unix_ms: 7, headers: with(UPLOAD_ID_HEADER), ..file.clone() };
    assert!(file.is_equal_to(&again));
    for other in [
        File { inline: "b".into(), ..file.clone() },
        File { content_type: "text/plain".into(), ..file.clone() },
        File { metadata: with("owner"), ..file.clone() },
        File { headers: with("cache-control"), ..file.clone() },
    ] {
        assert!(!file.is_equal_to(&other), "{other:?}");
    }
}
