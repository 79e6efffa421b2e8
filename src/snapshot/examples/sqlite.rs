//! A replicated SQLite database on raft-rs, whose snapshots travel out of band.
//!
//! ```sh
//! cargo run -p ratoon-snapshot --example sqlite --features raft-rs,testing
//! ```
//!
//! This file is one node. The numbered comments are the six steps in the documentation of
//! `ratoon_snapshot::raft_rs`. `story/` has a log and an RPC that stand in for yours, and the driver
//! that starts the nodes and causes the faults.

#[path = "story/raft_rs_log.rs"]
mod raft_log;
mod story;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use protobuf::Message as _;
use raft::StateRole;
use raft::prelude::*;
use raft_log::Log;
use ratoon_snapshot::raft_rs::{self, Gate, SnapshotStorage};
use ratoon_snapshot::transport::byte_stream::{serve_tcp, tcp};
use ratoon_snapshot::{Snapshot, Transfers};
use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, OpenFlags};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use story::rpc::{self, Blob};
use story::{
    Command, Example, FOUNDERS, LOG_ENTRIES_KEPT, Put, Result, Setup, Status, VALUE_BYTES,
};
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

/// The directory of the live database, or of a restored one.
const STATE: &str = "state";
const DATABASE: &str = "state.db";
const TICK: Duration = Duration::from_millis(100);

fn main() -> Result<()> {
    story::play(Example { file: DATABASE, digest }, run_node)
}

#[test]
fn nodes_join_through_crashes_and_elections() -> Result<()> {
    main()
}

async fn run_node(setup: Setup) -> Result<()> {
    let snapshots = setup.directory.join("snapshots");
    let mut config = ratoon_snapshot::Config::new(setup.id, &setup.address, snapshots);
    // A node that has fallen behind then pulls only the pages that its database lacks.
    config.reuse_from = Some(setup.directory.join(STATE));
    let transfers = Transfers::start(config, tcp()).await?;
    tokio::spawn(serve_tcp(setup.listener()?, transfers.clone()));
    setup.show(&transfers)?;

    let (events, inbox) = mpsc::channel();
    let rpc = setup.endpoint(setup.id);
    rpc.serve("message", &events, |events, Blob(message)| async move {
        Ok(events.send(Event::Message(Message::parse_from_bytes(&message)?.into()))?)
    })?;
    rpc.serve("command", &events, |events, command| async move {
        let (reply, replied) = oneshot::channel();
        events.send(Event::Command(command, reply))?;
        replied.await?
    })?;

    spawn_blocking(move || Node::open(setup, transfers)?.run(&inbox)).await?
}

// ---- The node.

enum Event {
    Message(Box<Message>),
    Command(Command, oneshot::Sender<Result<Status>>),
}

struct Node {
    setup: Setup,
    raft: RawNode<SnapshotStorage<Log>>,
    /// It prepares a snapshot by restoring it into a temporary directory.
    gate: Gate<TempDir>,
    database: Database,
}

impl Node {
    fn open(setup: Setup, transfers: Transfers) -> Result<Node> {
        // A crash may have left a restore behind.
        let scratch = setup.directory.join("scratch");
        if scratch.exists() {
            fs::remove_dir_all(&scratch)?;
        }
        fs::create_dir(&scratch)?;
        let restore = move |transfers: &Transfers, snapshot: &Snapshot| {
            let restored = TempDir::new_in(&scratch)?;
            transfers.restore(snapshot, restored.path().join(STATE))?;
            Ok(restored)
        };

        // 1. The database is durable, so it needs a snapshot only after a crash in step 5.
        let mut log = Log::open(&setup.directory.join("log.db"))?;
        let mut database = Database::open(setup.directory.join(STATE))?;
        if database.applied()?.0 + 1 < log.first_index()? {
            let snapshot = raft_rs::latest(&transfers, &log).ok_or("the snapshot is missing")?;
            database.replace(restore(&transfers, &snapshot)?)?;
        }
        let (applied, members) = database.applied()?;
        log.resume(applied, members);

        // 2. The gate wraps the log, which then offers snapshots instead of containing them.
        let gate = Gate::new(transfers, restore).with_durable_state();
        let config =
            Config { applied, pre_vote: true, max_size_per_msg: 1 << 20, ..Config::new(setup.id) };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raft = RawNode::new(&config, gate.storage(log), &logger)?;
        Ok(Node { setup, raft, gate, database })
    }

    fn run(mut self, inbox: &Receiver<Event>) -> Result<()> {
        let mut next_tick = Instant::now();
        loop {
            if next_tick <= Instant::now() {
                self.raft.tick();
                next_tick = Instant::now() + TICK;
            }

            // 3. Messages pass through the gate, which parks a MsgSnapshot until its state is ready.
            match inbox.recv_timeout(next_tick.saturating_duration_since(Instant::now())) {
                Ok(Event::Message(message)) => warn(self.gate.step(&mut self.raft, *message)),
                Ok(Event::Command(command, reply)) => drop(reply.send(self.execute(command))),
                Err(_) => {}
            }
            warn(self.gate.poll(&mut self.raft));

            // 4. Another thread copies the database as it is now, while this one goes on writing.
            if self.gate.wants_snapshot() {
                let reader = self.database.begin_read()?;
                let info = raft_rs::applied(&self.raft)?;
                self.gate
                    .save(info, move |target| export(&reader, target).map_err(io::Error::other));
            }

            if self.raft.has_ready() {
                self.handle_ready()?;
            }
        }
    }

    fn handle_ready(&mut self) -> Result<()> {
        let mut ready = self.raft.ready();
        self.send(ready.take_messages())?;

        // 5. The state is swapped after the log has recorded the snapshot.
        self.raft.mut_store().persist(&ready)?;
        if !ready.snapshot().is_empty() {
            let restored = self.gate.take(ready.snapshot())?.ok_or("the snapshot is inline")?;
            self.database.replace(restored)?;
        }
        self.send(ready.take_persisted_messages())?;
        self.apply(ready.take_committed_entries())?;

        let mut rest = self.raft.advance(ready);
        self.send(rest.take_messages())?;
        self.apply(rest.take_committed_entries())?;
        self.raft.advance_apply();

        // 6. The log must reach back to each snapshot that is in flight.
        let wanted = self.raft.raft.raft_log.applied.saturating_sub(LOG_ENTRIES_KEPT);
        let limit = self.gate.compaction_limit(&self.raft, wanted);
        self.raft.mut_store().compact(limit)
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<()> {
        for entry in entries {
            let mut put = None;
            if entry.get_entry_type() == EntryType::EntryConfChange {
                self.raft.apply_conf_change(&ConfChange::parse_from_bytes(&entry.data)?)?;
            } else if !entry.data.is_empty() {
                put = Some(rpc::decode(&entry.data)?);
            }

            let members = self.raft.raft.prs().conf().to_conf_state();
            self.database.apply(entry.index, &members, put)?;
        }
        Ok(())
    }

    /// Raft copes with messages that are lost or reordered.
    fn send(&self, messages: Vec<Message>) -> Result<()> {
        for message in messages {
            let peer = self.setup.endpoint(message.to);
            let message = Blob(message.write_to_bytes()?);
            tokio::spawn(async move { peer.call::<()>("message", message).await });
        }
        Ok(())
    }

    fn execute(&mut self, command: Command) -> Result<Status> {
        match command {
            Command::Status => {}
            Command::Put(put) => self.raft.propose(Vec::new(), rpc::encode(&put)?)?,
            // raft-rs would silently replace the change with an empty entry.
            Command::AddLearner(_) if self.raft.raft.has_pending_conf() => {
                return Err("another change may be in flight".into());
            }
            Command::AddLearner(node_id) => {
                let change_type = ConfChangeType::AddLearnerNode;
                let change = ConfChange { change_type, node_id, ..Default::default() };
                self.raft.propose_conf_change(Vec::new(), change)?;
            }
            Command::TransferLeader(id) => self.raft.transfer_leader(id),
        }

        let raft = &self.raft.raft;
        Ok(Status {
            is_leader: raft.state == StateRole::Leader,
            term: raft.term,
            compacted: raft.raft_log.first_index() - 1,
            applied: raft.raft_log.applied,
            last_index: raft.raft_log.last_index(),
        })
    }
}

/// The gate or the leader retries whatever has failed.
#[allow(clippy::print_stderr)]
fn warn(result: std::result::Result<(), raft_rs::GateError>) {
    if let Err(error) = result {
        eprintln!("{error:?}");
    }
}

// ---- The state machine.

struct Database {
    directory: PathBuf,
    connection: Connection,
}

impl Database {
    fn open(directory: PathBuf) -> Result<Database> {
        fs::create_dir_all(&directory)?;
        let connection = Connection::open(directory.join(DATABASE))?;
        // With a WAL, a save does not block writes. Commits are synced, because the log is compacted.
        connection.execute_batch(
            "PRAGMA journal_mode = WAL;
             PRAGMA synchronous = FULL;
             CREATE TABLE IF NOT EXISTS records (key INTEGER PRIMARY KEY, value BLOB);",
        )?;
        connection.execute(
            "CREATE TABLE IF NOT EXISTS applied AS SELECT 0 AS log_index, ? AS members",
            [ConfState::from((FOUNDERS, [])).write_to_bytes()?],
        )?;
        Ok(Database { directory, connection })
    }

    /// The index of the last applied entry, and the membership after it.
    fn applied(&self) -> Result<(u64, ConfState)> {
        let query = "SELECT log_index, members FROM applied";
        let (index, members): (i64, Vec<u8>) =
            self.connection.query_row(query, [], |row| row.try_into())?;
        Ok((index as u64, ConfState::parse_from_bytes(&members)?))
    }

    fn apply(&mut self, index: u64, members: &ConfState, put: Option<Put>) -> Result<()> {
        let transaction = self.connection.transaction()?;
        if let Some(Put { first_key, values }) = put {
            let mut upsert = transaction.prepare(
                "INSERT INTO records VALUES (?1, ?2) ON CONFLICT DO UPDATE SET value = ?2",
            )?;
            for record in (first_key..).zip(values.0.chunks(VALUE_BYTES)) {
                upsert.execute(record)?;
            }
        }

        let applied = (index as i64, members.write_to_bytes()?);
        transaction.execute("UPDATE applied SET log_index = ?, members = ?", applied)?;
        Ok(transaction.commit()?)
    }

    /// Opens a connection that sees no later writes. Its view is fixed by its first read.
    fn begin_read(&self) -> Result<Connection> {
        let reader = open_read_only(&self.directory)?;
        reader.execute_batch("BEGIN")?;
        reader.query_row("SELECT log_index FROM applied", [], |_| Ok(()))?;
        Ok(reader)
    }

    /// Swaps the two directories in one atomic step. So a crash leaves the old database or the new
    /// one, and never pairs one with the WAL of the other.
    fn replace(&mut self, restored: TempDir) -> Result<()> {
        let new = restored.path().join(STATE);
        renameat_with(CWD, &new, CWD, &self.directory, RenameFlags::EXCHANGE)?;
        File::open(self.directory.with_file_name(""))?.sync_all()?;

        // An old connection notices that its file has moved, and leaves the new WAL alone.
        *self = Database::open(self.directory.clone())?;

        // `restored` now has the old database, and deleting a large file is slow.
        thread::spawn(move || drop(restored));
        Ok(())
    }
}

/// A backup keeps each page in its place, so the snapshots of two nodes differ only in the pages that
/// were written between them. `VACUUM INTO` would rewrite the pages.
fn export(reader: &Connection, directory: &Path) -> Result<()> {
    let mut copy = Connection::open(directory.join(DATABASE))?;
    let all_pages = -1;
    match Backup::new(reader, &mut copy)?.step(all_pages)? {
        StepResult::Done => Ok(()),
        other => Err(format!("the backup is incomplete: {other:?}").into()),
    }
}

fn open_read_only(directory: &Path) -> rusqlite::Result<Connection> {
    Connection::open_with_flags(directory.join(DATABASE), OpenFlags::SQLITE_OPEN_READ_ONLY)
}

/// Lets the story compare the records of two nodes.
fn digest(node_directory: &Path) -> Result<blake3::Hash> {
    let connection = open_read_only(&node_directory.join(STATE))?;
    let mut query = connection.prepare("SELECT key, value FROM records ORDER BY key")?;
    let mut records = query.query([])?;

    let mut hasher = blake3::Hasher::new();
    while let Some(record) = records.next()? {
        hasher.update(&record.get::<_, u32>(0)?.to_be_bytes());
        hasher.update(record.get_ref(1)?.as_blob()?);
    }
    Ok(hasher.finalize())
}
