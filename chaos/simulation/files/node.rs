//! What the code of a node sees of the world.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::{BufMut, Bytes};
use futures::channel::oneshot;
use futures::future::{BoxFuture, FutureExt};
use ratoon_core::backup::{BackupHost, OpenParts};
use ratoon_core::codec::encode_request;
use ratoon_core::files::{Chunk, ChunkRef, ChunkSink, Host, Packs, Place, User};
use ratoon_core::kv::{Family, View};
use ratoon_core::manifest::Part;
use ratoon_core::objects::{Objects, PutMode};
use ratoon_core::proto::internal::v1::LoggedEntry;
use ratoon_core::snapshots::{PartReader, Sums, sum_bytes};
use ratoon_core::state::read;
use ratoon_core::types::{Code, CommitTime, Failure, Index, NodeId, Request};

use super::world::{Executed, Sim};
use super::{DELAY_MS_MAX, actors, checks};

const SNAPSHOT_CHUNK_BYTES: u32 = 1_024;

#[derive(Clone)]
pub struct Node {
    pub sim: Sim,
    pub id: NodeId,
}

fn no_answer() -> Failure {
    Failure::new(Code::Unavailable, "no answer")
}

impl Sim {
    /// A request that may be lost, late or repeated, and whose answer may be lost. It outlives its sender.
    async fn call<T: Send + 'static>(
        &self,
        effect: impl Fn(&Sim) -> anyhow::Result<Result<T, Failure>> + Send + Sync + 'static,
    ) -> Result<T, Failure> {
        let delay = |sim: &Sim| {
            sim.sleep(if sim.has_fault() {
                sim.random().magnitude(500, DELAY_MS_MAX)
            } else {
                sim.random().magnitude(1, 60)
            })
        };
        let ((sender, answer), sim) = (oneshot::channel(), self.clone());
        self.spawn(None, async move {
            delay(&sim).await;
            if !sim.has_fault() {
                // The caller may have gone.
                let _sent = sender.send(effect(&sim)?);
            }
            if sim.has_fault() {
                sim.sleep(sim.random().magnitude(1, DELAY_MS_MAX)).await;
                let _unheard = effect(&sim)?;
            }
            Ok(())
        });
        if self.has_fault() {
            self.sleep(self.random().magnitude(1, 200)).await;
            return Err(no_answer());
        }
        answer.await.unwrap_or(Err(no_answer()))
    }
}

impl Node {
    pub fn packs(&self) -> Arc<Packs> {
        let mut world = self.sim.lock();
        Arc::new(Packs {
            host: Arc::new(self.clone()),
            options: world.options,
            suspects: world.machine(self.id).suspects.clone(),
            pipeline: world.machine(self.id).pipeline.clone(),
        })
    }

    fn apply_to(&self, index: Index) {
        let mut world = self.sim.lock();
        let machine = world.machine(self.id);
        machine.applied = machine.applied.max(index);
    }
}

#[async_trait]
impl Host for Node {
    fn id(&self) -> NodeId {
        self.id
    }

    fn leads(&self) -> bool {
        self.sim.lock().machine(self.id).leads
    }

    fn state(&self) -> Result<Arc<dyn View>, Failure> {
        let mut world = self.sim.lock();
        let applied = world.machine(self.id).applied;
        Ok(world.log[applied as usize].1.clone())
    }

    fn is_doubted(&self) -> bool {
        self.sim.has_fault()
    }

    fn now(&self) -> CommitTime {
        CommitTime::new(self.sim.lock().now_ms)
    }

    fn objects(&self, place: &Place) -> Result<Arc<dyn Objects>, Failure> {
        Ok(Arc::new(SimObjects { sim: self.sim.clone(), place: place.clone(), is_perfect: false }))
    }

    async fn commit(&self, request: Request) -> Executed {
        let committing = self.sim.call(move |sim| {
            let executed = sim.lock().append(encode_request(&request), false)?;
            executed.iter().try_for_each(|_| checks::after(sim, &request.command))?;
            Ok(executed)
        });
        committing.await.inspect(|(index, _)| self.apply_to(*index))
    }

    async fn catch_up(&self) -> Result<(), Failure> {
        self.sim
            .call(|sim| Ok(Ok(sim.lock().state.applied())))
            .await
            .map(|index| self.apply_to(index))
    }

    async fn sleep(&self, ms: u64) {
        self.sim.sleep(ms).await;
    }
}

fn user() -> User {
    User { namespace: actors::namespace(), client: None }
}

#[async_trait]
impl ChunkSink for Node {
    async fn missing(&self, chunks: &[ChunkRef]) -> Result<Vec<bool>, Failure> {
        self.packs().missing(&user(), chunks).await
    }

    fn store(&self, chunks: Vec<Chunk>) -> BoxFuture<'static, Result<(), Failure>> {
        let packs = self.packs();
        let (task, result) = async move { packs.store(&user(), chunks).await }.remote_handle();
        self.sim.spawn(Some(self.id), task.map(Ok));
        result.boxed()
    }

    fn now_ms(&self) -> u64 {
        self.now().monotonic_ms
    }
}

struct MemoryPart(Vec<u8>);

impl PartReader for MemoryPart {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> std::io::Result<()> {
        buffer.copy_from_slice(&self.0[offset as usize..][..buffer.len()]);
        Ok(())
    }
}

#[async_trait]
impl BackupHost for Node {
    fn open(&self, url: &str, _: &[u8]) -> Result<Arc<dyn Objects>, Failure> {
        self.objects(&Place::Store(url.to_owned()))
    }

    fn is_busy(&self) -> bool {
        self.sim.random().chance(300)
    }

    fn take_written_bytes(&self) -> u64 {
        0
    }

    fn entries(&self, after: Index, to: Index) -> Result<Option<Vec<LoggedEntry>>, Failure> {
        let mut world = self.sim.lock();
        let (has_them, count) =
            (world.machine(self.id).log_start <= after, world.random.magnitude(5, 200));
        Ok(has_them.then(|| {
            (after + 1..=to.min(after + count))
                .map(|index| world.log[index as usize].0.clone())
                .collect()
        }))
    }

    /// A part for each family: its keys and values, each after its length.
    async fn snapshot(&self) -> Result<OpenParts, Failure> {
        let view = self.state()?;
        let parts = Family::ALL.map(|family| {
            let (mut cursor, mut content) = (view.cursor(family), Vec::new());
            cursor.seek(b"");
            while let Some((key, value)) = cursor.entry() {
                for field in [key, value] {
                    content.put_u32(field.len() as u32);
                    content.put_slice(field);
                }
                cursor.next();
            }
            let Sums { bytes, digest, chunk_crc32c } = sum_bytes(&content, SNAPSHOT_CHUNK_BYTES);
            (
                Part { name: family.name().to_owned(), bytes, digest, chunk_crc32c },
                Arc::new(MemoryPart(content)) as Arc<dyn PartReader>,
            )
        });
        Ok(OpenParts {
            index: read::applied(&*view)?,
            chunk_bytes: SNAPSHOT_CHUNK_BYTES.into(),
            parts: parts.into(),
        })
    }
}

#[derive(Clone)]
pub struct SimObjects {
    pub sim: Sim,
    pub place: Place,
    /// For the checks: it answers at once, and rightly.
    pub is_perfect: bool,
}

impl SimObjects {
    async fn call<T: Send + 'static>(
        &self,
        name: &str,
        effect: impl Fn(&mut super::world::Stored, &str, bool) -> Result<T, Failure>
        + Send
        + Sync
        + 'static,
    ) -> Result<T, Failure> {
        if self.is_perfect {
            return effect(self.sim.lock().stored(&self.place), name, false);
        }
        let (place, name) = (self.place.clone(), name.to_owned());
        let calling = self.sim.call(move |sim| {
            let (lies, mut world) =
                (!matches!(place, Place::Node(_)) && sim.has_fault(), sim.lock());
            if matches!(place, Place::Node(node) if world.machine(node).tasks.is_empty()) {
                return Ok(Err(no_answer()));
            }
            let before = world.stored(&place).len();
            let result = effect(world.stored(&place), &name, lies);
            world.figures.wrong_answers += u64::from(lies);
            if world.stored(&place).len() < before {
                checks::pack_is_stored(&world, &name)?;
            }
            Ok(result)
        });
        calling.await
    }
}

#[async_trait]
impl Objects for SimObjects {
    async fn put(&self, name: &str, pieces: Vec<Bytes>, mode: PutMode) -> Result<(), Failure> {
        if let Place::Pipeline(nodes) = &self.place {
            self.sim.lock().figures.broken_pipelines += 1;
            for node in nodes {
                let next = SimObjects { place: Place::Node(*node), ..self.clone() };
                next.put(name, pieces.clone(), mode).await?;
            }
            let figures = &mut self.sim.lock().figures;
            figures.broken_pipelines -= 1;
            figures.pipelines += 1;
            return Ok(());
        }
        let putting = self.call(name, move |stored, name, lies| {
            if mode == PutMode::Create && (lies || stored.contains_key(name)) {
                return Err(Failure::new(Code::AlreadyExists, "409 or 412"));
            }
            stored.insert(name.to_owned(), pieces.concat().into());
            Ok(())
        });
        putting.await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>, Failure> {
        let getting = self.call(name, move |stored, name, lies| {
            let Some(object) = stored.get(name) else { return Ok(None) };
            let bytes = range
                .as_ref()
                .map_or(object.clone(), |it| object.slice(it.start as usize..it.end as usize));
            Ok(match (lies, bytes.len() % 3) {
                (false, _) => Some(bytes),
                (true, 0) => None,
                (true, 1) => Some(bytes.slice(1..)),
                (true, _) => Some([&[!bytes[0]], &bytes[1..]].concat().into()),
            })
        });
        getting.await
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, Failure> {
        let listing = self.call(directory, |stored, directory, lies| {
            let names: Vec<_> = stored
                .keys()
                .filter_map(|it| {
                    Some(it.strip_prefix(directory)?.trim_start_matches('/').to_owned())
                })
                .collect();
            Ok(if lies { names[..names.len() / 2].to_vec() } else { names })
        });
        listing.await
    }

    async fn delete(&self, name: &str) -> Result<(), Failure> {
        self.call(name, |stored, name, lies| Ok((!lies).then(|| stored.remove(name))))
            .await
            .map(drop)
    }
}
