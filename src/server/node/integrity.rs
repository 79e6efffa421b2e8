//! Runs `ratoon_core::integrity` with the disk and the peers of this node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use futures::future::join_all;
use slog::Logger;

use super::{Handle, NodeError, background, calls};
use crate::objects::ended;
use crate::storage::{self, StateDb};
use ratoon_core::files::{self, PackId};
use ratoon_core::integrity::{self, CallKind, Host, ScrubAnswer, ScrubCall, ScrubOptions, Trust};
use ratoon_core::kv::{KvError, StoreFault, View};
use ratoon_core::limits::SCRUB_RANGE_BYTES;
use ratoon_core::proto::internal::v1::RowsRequest;
use ratoon_core::raft::{Condition, Input, LogStore};
use ratoon_core::replica::Live;
use ratoon_core::replica::calls::{decode_response, encode_scrub, scrub_answer};
use ratoon_core::storage::{Generations, StateStorage, Storage};
use ratoon_core::types::{Code, Command, CommitTime, Failure, Index, Name, NodeId};

/// The other node may have to read many rows, at a low priority.
const CALL_TIME_MAX: Duration = Duration::from_secs(50);
const OPEN_TIME_MAX: Duration = Duration::from_secs(10);
const SEEDS_CHECK_EVERY: Duration = Duration::from_secs(1);

/// What a repair has opened of a damaged state.
#[derive(Default)]
pub(super) struct Salvage {
    remains: Mutex<Option<StateDb>>,
    /// The state without these files.
    partial: Mutex<(BTreeSet<u64>, Option<StateDb>)>,
}

impl Salvage {
    /// Open files keep their disk space, even after a snapshot has replaced their state.
    pub fn close(&self) {
        *self.remains.lock() = None;
        *self.partial.lock() = Default::default();
    }
}

impl Handle {
    fn damaged_state(&self) -> Option<StateDb> {
        let (shared, mut remains) = (&self.shared, self.shared.salvage.remains.lock());
        if let Some((_, db)) = shared.live.current() {
            return Some(db);
        }
        if remains.is_none() {
            // If this fails, the repair fetches all rows.
            let directory =
                shared.storage.data.generation(shared.storage.data.current_generation().ok()??);
            *remains =
                StateDb::open_damaged(&directory, &shared.databases, &shared.options.storage).ok();
        }
        remains.clone()
    }

    pub(super) async fn answer_scrub(self, call: ScrubCall) -> Result<ScrubAnswer, Failure> {
        if matches!(call.kind, Some(CallKind::Chain(_))) {
            return integrity::answer(&self, call).await;
        }
        background::spawn(async move { integrity::answer(&self, call).await })
            .await
            .map_err(ended)?
    }

    pub(super) async fn keep_integrity(self) {
        let [scrubs, checks, repairs] = [(); 3].map(|()| self.clone());
        let _tasks = [
            background::spawn(async move { integrity::scrub(&scrubs).await }),
            background::spawn(async move { integrity::check_own(&checks).await }),
            background::spawn(async move { integrity::repair(&repairs).await }),
        ];
        tokio::join!(integrity::monitor(&self), self.keep_seeds());
    }

    /// A node that cannot read its state must still find the others, and know their keys.
    async fn keep_seeds(&self) {
        let (shared, mut changes, mut saved) = (&self.shared, self.shared.nodes.subscribe(), None);
        loop {
            let (mut nodes, register) =
                (changes.borrow_and_update().clone(), shared.live.register());
            nodes.retain(|node| node.id != shared.id());
            let is_saved = saved
                .as_ref()
                .is_some_and(|(old, keys)| *old == nodes && Arc::ptr_eq(keys, &register));
            let is_alone = nodes.is_empty() && saved.is_none() && shared.options.seeds.is_empty();
            if !is_saved && !is_alone && shared.live.health.mark().is_some() {
                let data = shared.storage.data.clone();
                let saving = move || data.save_seeds(&nodes, &register).map(|()| (nodes, register));
                // It is repeated after a failure, such as a full disk.
                if let Ok(Ok(written)) = tokio::task::spawn_blocking(saving).await {
                    saved = Some(written);
                }
            }
            let _or_due = tokio::time::timeout(SEEDS_CHECK_EVERY, changes.changed()).await;
        }
    }

    /// Returns the nodes that have begun to replace their state.
    pub async fn trust(&self, client: &Name, trusted: NodeId) -> Result<Vec<u64>, Failure> {
        // This node may not know that the caller has lost its rights.
        self.shared.live.health.condition().admit_client()?;
        let status = self.status(false).await?;
        let refuse =
            |message: String, hint| Err(Failure::new(Code::ConditionFailed, message).hint(hint));
        let mut findings = status.nodes.iter().filter_map(|node| node.integrity.as_ref());
        let has_alarm = findings.any(|it| !it.alarm.is_empty() || !it.repair_failure.is_empty())
            || status.scrub.is_some_and(|it| !it.alarm.is_empty());
        let node = status.nodes.iter().find(|node| node.id == trusted.0);
        let node = node.ok_or_else(|| {
            Failure::new(Code::NodeNotFound, format!("no node {trusted} is enrolled"))
        })?;
        if !has_alarm {
            return refuse(
                "there is no dispute to end".to_owned(),
                "`ratoon scrub --now` compares the nodes",
            );
        }
        if node.data_age_ms.is_none() || node.integrity.as_ref().is_none_or(|it| it.quarantined) {
            return refuse(
                format!("node {trusted} is quarantined, or unreachable"),
                "trust another node, or restore a backup",
            );
        }
        // The others could not continue their logs from its state.
        if status.nodes.iter().any(|it| it.first_index > node.applied_index + 1) {
            return refuse(
                format!("node {trusted} lacks acknowledged writes"),
                "trust a node that is up to date",
            );
        }
        slog::warn!(self.shared.logger, "an operator trusts one node"; "trusted" => trusted.0, "client" => %client);
        // A damaged node needs the votes of the others first.
        let is_damaged = node.integrity.iter().any(|it| !it.damage.is_empty());
        // A node that waits for its first snapshot has nothing to replace.
        let called = status
            .nodes
            .iter()
            .filter(|it| (it.id == trusted.0) == is_damaged && it.last_index > 0);
        let trust = Trust { node: trusted.0, client: client.to_string() };
        let calls: Vec<_> =
            called.map(|node| self.send_trust(NodeId(node.id), trust.clone())).collect();
        join_all(calls).await.into_iter().collect()
    }

    async fn send_trust(&self, node: NodeId, trust: Trust) -> Result<u64, Failure> {
        let call = ScrubCall { kind: Some(CallKind::Trust(trust)), ..ScrubCall::default() };
        integrity::ask(self, node, &call, 0).await.map(|_| node.0)
    }
}

/// A running node rarely reads its log, but could not start again with a damaged one.
fn log_damage(log: &impl LogStore) -> Option<String> {
    let (began, mut next, end) = (Instant::now(), 0, log.last_index() + 1);
    while began.elapsed() < OPEN_TIME_MAX / 3 {
        next = next.max(log.start().index + 1);
        match log.entries(next, end, SCRUB_RANGE_BYTES) {
            Ok(entries) => next = entries.last()?.index + 1,
            Err(error) => return (error.fault == StoreFault::Corrupt).then(|| error.to_string()),
        }
    }
    None
}

#[tonic::async_trait]
impl Host for Handle {
    type State = StateDb;

    fn id(&self) -> NodeId {
        self.shared.id()
    }

    fn options(&self) -> ScrubOptions {
        self.shared.options.scrub
    }

    fn logger(&self) -> &Logger {
        &self.shared.logger
    }

    fn live(&self) -> &Live<StateDb> {
        &self.shared.live
    }

    fn storage(&self) -> &impl Storage {
        &self.shared.storage
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.shared.addresses.all().into_iter().map(|(node, _)| node).collect()
    }

    fn leads(&self) -> bool {
        files::Host::leads(self)
    }

    fn now(&self) -> CommitTime {
        files::Host::now(self)
    }

    fn elapsed_ms(&self) -> u64 {
        self.shared.clock.now().monotonic_ms
    }

    async fn sleep(&self, ms: u64) {
        files::Host::sleep(self, ms).await;
    }

    async fn call(&self, node: NodeId, call: ScrubCall) -> Result<ScrubAnswer, Failure> {
        let limit = match call.kind {
            Some(CallKind::Rows(range)) => {
                let request =
                    RowsRequest { index: call.index, is_stale: call.is_stale, range: Some(range) };
                let rows = self.shared.bulk.read_rows(node, request).await?;
                return scrub_answer(decode_response(node, rows)?);
            }
            Some(CallKind::Open(_) | CallKind::Chain(_)) => OPEN_TIME_MAX,
            _ => CALL_TIME_MAX,
        };
        scrub_answer(calls::call(&self.shared, node, encode_scrub(call), limit).await?)
    }

    async fn propose(&self, command: Command) -> Result<Index, Failure> {
        Ok(self.execute(command.into()).await?.0)
    }

    fn report(&self, condition: Condition, is_doubted: bool) {
        self.shared.inbox.report(Input::Health { condition, is_doubted });
    }

    fn refresh(&self) -> Result<(), KvError> {
        let (shared, options) = (&self.shared, &self.shared.options.storage);
        shared.databases.clear_block_cache(options);
        shared.live.health.note_log_damage(log_damage(&shared.storage.log).unwrap_or_default());
        let Some((_, db)) = shared.live.current() else { return Ok(()) };
        let opened = shared.storage.data.scratch().and_then(|scratch| {
            let directory = scratch.path().join("checkpoint");
            db.checkpoint(&directory)?;
            StateDb::open_read_only(&directory, &shared.databases, options)
        });
        match opened.map_err(KvError::from) {
            // The rows can still be compared.
            Err(error) if error.fault == StoreFault::DiskFull => Ok(()),
            other => other.map(drop),
        }
    }

    async fn verify_pack(&self, id: PackId) -> Result<bool, Failure> {
        self.packs().verify(id).await
    }

    fn remains(&self) -> Option<Arc<dyn View>> {
        self.damaged_state().map(|db| db.view_for_sweep())
    }

    fn salvage(&self) -> Option<Arc<dyn View>> {
        let (shared, db) = (&self.shared, self.damaged_state()?);
        let (omitted, partial) = &mut *shared.salvage.partial.lock();
        // One damaged file may have hidden another.
        let damaged =
            &db.damaged_files() | &partial.iter().flat_map(StateDb::damaged_files).collect();
        if !damaged.is_subset(omitted) {
            omitted.extend(damaged);
            let scratch = shared.storage.data.scratch().ok()?;
            let salvaged =
                db.salvage(omitted, scratch.path(), &shared.databases, &shared.options.storage);
            *partial = salvaged.inspect_err(|error| {
                slog::warn!(shared.logger, "the repair fetches all rows that the damage hides"; "error" => %error);
            }).ok();
        }
        partial.as_ref().map(StateDb::view_for_sweep)
    }

    fn begin_rebuild(&self) -> Result<StateDb, Failure> {
        let (shared, options) = (&self.shared, &self.shared.options.storage);
        let needed = self.damaged_state().map_or(Ok(0), |db| db.approximate_bytes())?;
        if shared.published.borrow().spare_disk_bytes <= needed {
            let message = format!("the disk has no space for a second state of {needed} bytes");
            return Err(Failure::new(Code::DiskFull, message));
        }
        if let Some((_, db)) = shared.live.current() {
            // Only flushed rows can be salvaged. The damage may prevent this.
            let _flushed = db.flush();
        }
        *shared.salvage.partial.lock() = Default::default();
        // Memtables that cannot be flushed must not use up the budget of the new state.
        let databases = storage::Shared::new(options, shared.logger.clone());
        databases.stop_waiting();
        Ok(StateDb::create(&shared.storage.data.rebuilding(), &databases, options)
            .map_err(KvError::from)?)
    }

    fn finish_rebuild(&self, state: StateDb, index: Index) -> Result<(), Failure> {
        state.close()?;
        Ok(self.shared.storage.data.finish_rebuild(index).map_err(KvError::from)?)
    }

    fn restart(&self) {
        self.shared.fail(NodeError::Rebuilt);
    }
}
