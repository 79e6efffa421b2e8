//! An in-memory cluster for unit tests, with helpers to write, read, and wait for its jobs.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use ratoon_core::FEATURES;
use ratoon_files::messages::PackRow;
use ratoon_files::{Chunk, ChunkSource, File, FileReader, FileWriter, LocalChunks, Packs, User};
use ratoon_jobs::host::{Host, Priority, Task};
use ratoon_jobs::supervise;
use ratoon_mirrors::Direct;
use ratoon_model::kv::View;
use ratoon_model::pack::{Pack, PackId};
use ratoon_model::proto::internal::v1::{AddChunks, NewPack};
use ratoon_model::proto::v1;
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::MemoryState;
use ratoon_store::{State, read};

use crate::memory::{Machine, MemoryHost};
use crate::*;

/// The chunk size in tests. It is so small that files of a few hundred bytes have several chunks.
const CHUNK_BYTES: usize = 256;
const PATIENCE_MS: u64 = 600_000;

pub struct Cluster {
    pub machine: Rc<Machine>,
    /// The nodes of the cluster. The first is the leader.
    pub nodes: Vec<Arc<MemoryHost>>,
    supervisors: Vec<Task<()>>,
}

/// Bytes that repeat no chunk.
pub fn noise(seed: u8, bytes: usize) -> Vec<u8> {
    let mut content = vec![0; bytes];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut content);
    content
}

/// The records of a collection in `default`, like "a=1 b=2".
pub fn shown_in(view: &dyn View, name: &str) -> Result<String, Failure> {
    let page = read::scan(view, &collection(name), &ScanOptions::default())?;
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let shown = |record: &Record| match record.file() {
        Some(file) => format!("{}=file({})", text(&record.key), file.size),
        None => format!("{}={}", text(&record.key), text(&record.value)),
    };
    Ok(page.records.iter().map(shown).collect::<Vec<_>>().join(" "))
}

impl Cluster {
    /// Creates a cluster of this many voters, with the empty collection `default/c`. No jobs run.
    pub fn of(voters: u64) -> Cluster {
        Cluster::of_releases(&vec![Release::THIS; voters as usize])
    }

    /// Like `of`, with one voter for each release. The first release must be the current one.
    pub fn of_releases(releases: &[Release]) -> Cluster {
        let cluster = Cluster::on(Rc::default(), 1, releases);
        cluster.run(create_with_history("c", 0)).unwrap();
        cluster
    }

    /// Another cluster with the same clock and stores. It has one node, and no collection.
    pub fn neighbour(&self) -> Cluster {
        Cluster::on(self.machine.clone(), 2, &[Release::THIS])
    }

    /// Like `neighbour`, with yet another id.
    pub fn second_neighbour(&self) -> Cluster {
        Cluster::on(self.machine.clone(), 3, &[Release::THIS])
    }

    fn on(machine: Rc<Machine>, id: u8, releases: &[Release]) -> Cluster {
        assert_eq!(releases[0], Release::THIS);
        let voters = releases.len() as u64;
        let store = machine.found(id).db.clone();
        let state = State::load(&*store.view(), FEATURES).unwrap();
        let mut founder = Replica { store, state, clock_ms: 0, ..Replica::new() };
        for number in 2..=voters {
            let node = founder.enrol(&format!("n{number}"));
            let earlier = Vec::from_iter(1..number);
            founder.conf_change(Command::add_learner(node), members(&earlier, &[number]));
            let all = members(&Vec::from_iter(1..=number), &[]);
            founder.conf_change(Command::promote_node(node), all).reply.unwrap();
        }
        founder.write_batch();
        let mut nodes = vec![machine.resume(founder.store)];
        for (number, release) in (2..).zip(&releases[1..]) {
            nodes.push(machine.add_node(&nodes[0], NodeId(number), *release));
        }
        Cluster { machine, nodes, supervisors: Vec::new() }
    }

    /// A cluster of one node with this state.
    pub fn resumed(&self, node: Arc<MemoryHost>) -> Cluster {
        Cluster { machine: self.machine.clone(), nodes: vec![node], supervisors: Vec::new() }
    }

    /// A new process with a copy of the first node's disk. No jobs run.
    pub fn copy(&self) -> Cluster {
        let original = &self.nodes[0];
        let node =
            self.machine.resume(MemoryState::from_checkpoint(&original.db.checkpoint().unwrap()));
        node.packs.content().extend(original.packs.content().clone());
        self.resumed(node)
    }

    /// Ends the process of a cluster of one node, and starts a new one with its jobs.
    pub fn restarted(mut self) -> Cluster {
        self.stop_jobs();
        self.copy().with_jobs()
    }

    /// The health conditions that the first node reports.
    pub fn health_conditions(&self) -> Vec<v1::HealthCondition> {
        let host = self.host();
        host.conditions(&self.machine.run(host.status()))
    }

    pub fn with_jobs(mut self) -> Cluster {
        self.restart_jobs();
        self
    }

    /// Restarts the jobs, so that they forget everything that is not in the state, as after a
    /// change of the leader.
    pub fn restart_jobs(&mut self) {
        self.stop_jobs();
        let start =
            |host: Arc<dyn Host>| host.spawn(Priority::Normal, supervise(host.clone()).map(Ok));
        self.supervisors = self.nodes.iter().map(|node| start(node.host())).collect();
    }

    pub fn stop_jobs(&mut self) {
        self.supervisors.clear();
        self.machine.pass(1);
    }

    pub fn host(&self) -> Arc<dyn Host> {
        self.nodes[0].host()
    }

    pub fn view(&self) -> Arc<dyn View> {
        self.nodes[0].db.inspect()
    }

    pub fn cut_off(&self, position: usize, is_cut_off: bool) {
        self.nodes[position].is_cut_off.store(is_cut_off, Ordering::Relaxed);
    }

    /// Commits a command, and returns the index of its entry.
    pub fn run(&self, command: impl Into<Command>) -> Result<Index, Failure> {
        Ok(self.machine.run(self.host().commit(command.into()))?.index)
    }

    /// Writes to `default/c`: `key=value` puts, `key-` deletes.
    pub fn edit(&self, writes: &str) {
        for write in writes.split(' ') {
            let command = match write.split_once('=') {
                Some((key, value)) => put_to("c", key, value),
                None => delete_from("c", write.trim_end_matches('-')),
            };
            self.run(command).unwrap();
        }
    }

    /// The records of `default/c`; empty if they cannot be read.
    pub fn shown(&self) -> String {
        shown_in(&*self.view(), "c").unwrap_or_default()
    }

    /// Stores the content, and no record for it.
    pub fn upload(&self, content: &[u8]) -> Result<File, Failure> {
        let user = User { namespace: name("default"), client: None };
        let mut upload = LocalChunks::new(self.host(), user).upload();
        upload.chunk_bytes = CHUNK_BYTES;
        self.machine.run(async {
            let mut writer = FileWriter::default();
            writer.write(&mut upload, content).await?;
            let file = writer.finish(&mut upload, File::default()).await?;
            upload.flush().await.map(|()| file)
        })
    }

    pub fn write_file(&self, key: &'static str, content: &[u8]) {
        let write = Write::new(&collection("c"), key, self.upload(content).unwrap().put());
        self.run(Command::write([write].into())).unwrap();
    }

    pub fn read_file(&self, key: &str) -> Result<Vec<u8>, Failure> {
        self.read_file_from(&*self.view(), &Packs::new(self.host()), key)
    }

    pub fn read_file_from(
        &self,
        view: &dyn View,
        chunks: &dyn ChunkSource,
        key: &str,
    ) -> Result<Vec<u8>, Failure> {
        let record = read::get(view, &collection("c"), key.as_bytes(), &Revision::Now)?;
        let file = record.unwrap().file().unwrap();
        self.machine.run(async {
            let mut reader = FileReader::new(&file, 0..file.size);
            let mut content = Vec::new();
            while let Some(data) = reader.next(chunks).await? {
                content.extend(data);
            }
            Ok(content)
        })
    }

    /// Returns the packs that have a row in the state.
    pub fn packs(&self) -> Vec<(PackId, PackRow)> {
        ratoon_files::packs(&*self.view(), |_, _| true).unwrap()
    }

    /// Commits packs of one chunk each, which are said to be in the object store `s3://rows`.
    pub fn add_rows_of_stored_packs(&self, count: u32) {
        let deadline = self.host().now().monotonic + Duration::from_hours(1);
        for number in 0..count {
            let chunk = Chunk::new(Bytes::copy_from_slice(&number.to_be_bytes()), false).unwrap();
            let index = Pack::new(deadline, vec![chunk]).pieces.remove(0);
            let pack = NewPack {
                deadline_ms: deadline.as_millis(),
                index,
                holders: Vec::new(),
                store: "s3://rows".into(),
            };
            let add =
                AddChunks { namespace: "default".into(), pack: Some(pack), ..Default::default() };
            self.run(Command::from(FileCommand::Add(add))).unwrap();
        }
    }

    /// Registers another cluster as a remote with this name.
    pub fn connect(&self, remote: &str, other: &Cluster) {
        let profile =
            v1::Remote { name: remote.into(), endpoints: "other:1".into(), ..Default::default() };
        let direct = Direct::new(self.host(), Arc::new(other.host()), profile.clone());
        self.machine.add_remote(remote, Arc::new(direct));
        self.run(Command::set_remote(profile, false)).unwrap();
    }

    /// The jobs of the leader with this name.
    pub fn jobs(&self, name: &str) -> Vec<v1::Job> {
        let host = self.host();
        let mut jobs = host.jobs().board.status(host.local_time());
        jobs.retain(|job| job.name == name);
        jobs
    }

    /// Runs the jobs until something holds. Returns the time that this took, ms.
    #[track_caller]
    pub fn until(&self, mut holds: impl FnMut() -> bool) -> u64 {
        for waited_ms in (0..PATIENCE_MS).step_by(100) {
            if holds() {
                return waited_ms;
            }
            self.machine.pass(100);
        }
        let host = self.host();
        panic!("it never holds; the jobs: {:#?}", host.jobs().board.status(host.local_time()));
    }
}
