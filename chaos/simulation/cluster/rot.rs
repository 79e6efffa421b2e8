//! Bit rot: corrupts the states of nodes, alongside all other faults, and compares them with the
//! fault-free reference replica.
//!
//! No row is ever corrupt on a majority of nodes. Corruption spreads from any row that entries
//! read, so such rows are corrupted only on a minority. Cold rows, which no entry reads, may be
//! corrupted on all nodes at the same time. A single voter is corrupted only in ways that its
//! checksums detect. A snapshot would copy the corruption, so it is built as if the bit had flipped
//! just afterwards.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use ratoon_core::features::files;
use ratoon_core::features::integrity::{CallKind, ScrubCall, Trust};
use ratoon_core::host::ScrubOptions;
use ratoon_core::store::read;
use ratoon_core::store::sessions::compared;
use ratoon_model::codec::{decode_entry, decode_request};
use ratoon_model::kv::{Batch, Family, KvError, View};
use ratoon_model::log::LogStore;
use ratoon_model::proto::v1::Transfer;
use ratoon_model::storage::memory::{Flip, MemoryCheckpoint, MemoryState};
use ratoon_model::storage::{Generations, StateStorage, Storage};
use ratoon_model::types::{Command, Committed, Index, NodeId, Payload};
use ratoon_raft::{ClientRequest, Condition, RequestId};

use super::boot::FOUNDER;
use super::faults::Fault;
use super::machine::{Disk, Machine};
use super::{Ask, Cluster, Event, Reference};

/// The layer of the cold rows. No collection ever gets this layer.
const COLD_LAYER: [u8; 8] = [1; 8];
const COLD_ROWS: u8 = 40;
/// Meta rows of collections. A node that has wrong members or keys in spite of its checksums is
/// outside Raft's fault model.
const CATALOG_TAGS: std::ops::Range<u8> = 0x10..0x20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Plan {
    /// There are no scrubs, so the hash chain of the writes must detect the wrong entries.
    WrongEntries,
    Minority,
    ColdRows,
    /// `Minority` and `ColdRows` together. Logs are kept: a node that needs a snapshot lacks rows, too.
    Both,
}

/// What may happen to stored rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Corruption {
    /// Only corruption that checksums detect. Until a scrub finds wrong rows, they would be copied
    /// to mirrors and backups, and no node could know.
    Unreadable,
    Any,
}

pub struct Rot {
    pub options: ScrubOptions,
    plan: Plan,
    every_us: u64,
    /// The cold rows that may still be corrupted. Each is corrupted at most once.
    cold_rows: Vec<u8>,
    /// No cold row becomes unreadable. Then only a complete scrub finds the wrong rows: the repair
    /// of an unreadable row would fix them, too.
    hides_from_checksums: bool,
    corruption: Corruption,
}

/// The corruption that was injected into a node's live state.
#[derive(Clone, Copy, Default, Debug)]
pub struct Taint {
    /// The node may be blamed, even if the corruption has been overwritten since.
    pub was_corrupt: bool,
    pub differs: bool,
    /// The node has not detected the corruption yet, so its responses may be wrong.
    is_silent: bool,
    /// The node has rows that are readable but wrong, so an operator must not trust it.
    is_wrong: bool,
    is_spreading: bool,
    skips_next_write: bool,
}

type Rows = Vec<(Bytes, Bytes)>;

fn rows(view: &dyn View, family: Family) -> Result<Rows, KvError> {
    let mut cursor = view.cursor(family);
    let mut rows = Rows::new();
    cursor.seek(b"");
    while let Some((key, value)) = cursor.entry() {
        rows.push((key.to_vec().into(), compared(family, key, value).to_vec().into()));
        cursor.next();
    }
    cursor.status().map(|()| rows)
}

fn differing_family(one: &dyn View, other: &dyn View) -> Option<Family> {
    Family::ALL.into_iter().find(|family| rows(one, *family) != rows(other, *family))
}

fn cold_key(number: u8) -> Vec<u8> {
    [&COLD_LAYER[..], &[1 + number, 0, 1], &[0xff; 8]].concat()
}

fn voter_lacks_packs(reference: &Reference) -> bool {
    let storage = files::storage(&*reference.newest()).expect("the reference has no faults");
    reference.state().conf_state().voters.iter().any(|voter| storage.lacking(NodeId(*voter)) > 0)
}

impl Disk {
    pub fn state(&self) -> Option<MemoryState> {
        self.data.directory().state(self.data.directory().current_generation().ok()??)
    }
}

impl Machine {
    fn condition(&self) -> Option<Condition> {
        self.process.as_ref().map(|process| process.live.health.condition())
    }
}

impl Cluster {
    /// Starts the bit rot. Call it before the first step.
    pub fn begin_rot(&mut self, corruption: Corruption) -> Result<()> {
        let db = self.machine(FOUNDER).disk.state().context("no state")?;
        let mut batch = Batch::default();
        for number in 0..COLD_ROWS {
            batch.put(
                Family::Records,
                cold_key(number),
                vec![number; self.random.magnitude(1, 100) as usize],
            );
        }
        db.write(&batch)?;
        let random = &mut self.random;
        let plan = *random.pick(&[
            Plan::WrongEntries,
            Plan::Minority,
            Plan::Minority,
            Plan::ColdRows,
            Plan::Both,
        ]);
        let plan = match (plan, corruption) {
            (Plan::WrongEntries, Corruption::Unreadable) => Plan::Minority,
            _ => plan,
        };
        let every_ms = if plan == Plan::WrongEntries { 0 } else { random.between(1_000, 8_000) };
        let hides_from_checksums = corruption == Corruption::Any && random.chance(400);
        let range_bytes_max = if hides_from_checksums { 2_000 } else { 400_000 };
        self.rot = Some(Rot {
            options: ScrubOptions {
                every: Duration::from_millis(every_ms),
                bytes_per_second: 1 << 20,
                range_bytes: random.magnitude(300, range_bytes_max),
            },
            plan,
            every_us: random.magnitude(100_000, 2_000_000),
            // Cursors of other layers stop at the first one.
            cold_rows: (1..COLD_ROWS).collect(),
            hides_from_checksums,
            corruption,
        });
        let settings = &mut self.settings;
        settings.members_wanted = settings.members_wanted.max(3);
        settings.learners /= 4;
        if plan == Plan::Both {
            settings.log_bytes_soft = 1 << 40;
            settings.log_bytes_hard = 1 << 40;
            settings.faults.maintenance_ms = 0;
            settings.faults.absence_ms = 0;
            // The first fault of each kind is already planned.
            self.queue.retain(|_, event| {
                !matches!(event, Event::Fault(Fault::Maintenance | Fault::Absence))
            });
        }
        self.push(1_000, Event::Rot);
        Ok(())
    }

    pub(super) fn right_state(&mut self, index: Index) -> Result<MemoryCheckpoint> {
        self.follow_log()?;
        Ok(self.reference().entry(index).context("the index is not committed")?.state.clone())
    }

    /// Compares every stored row.
    pub(super) fn check_rows(&mut self, node: NodeId) -> Result<()> {
        let Some(view) = self.machine(node).disk.state().map(|db| db.inspect()) else {
            return Ok(());
        };
        let right = self.right_state(read::applied(&*view)?)?.view();
        match differing_family(&*view, &*right) {
            Some(family) => bail!("node {node} stores wrong rows in {family:?}"),
            None => Ok(()),
        }
    }

    /// Compares every row that a pull of key ranges has staged, if the run has a reference. Only a
    /// source with silent corruption and without a witness can pass on a wrong row. In that case,
    /// this returns the right state instead.
    pub(super) fn check_staged(
        &mut self,
        staged: &dyn View,
        index: Index,
    ) -> Result<Option<MemoryCheckpoint>> {
        if self.reference.is_none() {
            return Ok(None);
        }
        let right = self.right_state(index)?;
        let Some(family) = differing_family(staged, &*right.view()) else { return Ok(None) };
        let has_wrong_rows = self.rot.as_ref().is_some_and(|rot| rot.corruption == Corruption::Any)
            && self.figures.rows_corrupt + self.figures.wrong_entries > 0;
        ensure!(has_wrong_rows, "it has pulled wrong rows in {family:?} by key ranges");
        Ok(Some(right))
    }

    /// Fails if a pull blames intact members. A pull that mixes up two views falls back to files
    /// and still succeeds, so only its reason shows the bug.
    pub(super) fn check_reason_for_files(&mut self, node: NodeId) -> Result<()> {
        let choice = &self.machine_mut(node).alive().live.transfer;
        let reason = choice.shown(Some(Transfer::default())).unwrap_or_default().reason;
        let is_accusation = reason.contains("different rows");
        ensure!(self.rot.is_some() || !is_accusation, "all members are intact, but {reason}");
        Ok(())
    }

    pub(super) fn tainted(&self) -> Vec<NodeId> {
        let is_tainted = |it: &Machine| {
            it.disk.taint.differs
                || (it.disk.taint.was_corrupt && it.condition() != Some(Condition::Intact))
        };
        self.members().into_iter().filter(|node| is_tainted(self.machine(*node))).collect()
    }

    pub(super) fn rot(&mut self) -> Result<()> {
        let Some(Rot { plan, every_us, .. }) = self.rot else { return Ok(()) };
        let pause = if self.calm { 2_000_000 } else { self.random.interval(every_us) };
        self.push(pause, Event::Rot);
        self.tainted().into_iter().try_for_each(|node| self.forget_overwritten(node))?;
        let Some(members) = self.newest_members(|_| true) else { return Ok(()) };
        if self.calm {
            self.end_dispute(&members.voters);
            return Ok(());
        }
        let nodes = self.members();
        let voters = members.voters.len();
        let node = *self.random.pick(&nodes);
        let is_shrinking = self.is_shrinking();
        let is_installing = self.machine(node).disk.data.directory().install_plan()?.is_some();
        let Some(db) = self.machine(node).disk.state() else {
            return Ok(());
        };
        if voters < 3 || is_shrinking || is_installing {
            return Ok(());
        }
        let others = nodes
            .iter()
            .filter(|it| **it != node && self.machine(**it).disk.taint.is_spreading)
            .count();
        if plan == Plan::ColdRows || (plan == Plan::Both && self.random.chance(700)) {
            self.corrupt_cold_row(node, &db);
        } else if 2 * (others + 1) < voters {
            self.corrupt_any_row(node, &db, plan);
        }
        Ok(())
    }

    /// Whether this node may get a wrong row. After a snapshot, a wrong row may need an operator,
    /// who needs another voter to trust.
    fn may_be_wrong(&self, node: NodeId) -> bool {
        let voters = self.newest_members(|_| true).unwrap_or_default().voters;
        self.rot.as_ref().is_some_and(|rot| rot.corruption == Corruption::Any)
            && voters
                .into_iter()
                .map(NodeId)
                .any(|it| it != node && !self.machine(it).disk.taint.is_wrong)
    }

    fn corrupt_cold_row(&mut self, node: NodeId, db: &MemoryState) {
        let may_be_wrong = self.may_be_wrong(node);
        let Some(rot) = self.rot.as_mut().filter(|rot| !rot.cold_rows.is_empty()) else { return };
        let number =
            rot.cold_rows.swap_remove(self.random.below(rot.cold_rows.len() as u64) as usize);
        let flips = [Flip::Value(number % 8), Flip::Lost, Flip::Unreadable];
        let flips = match (may_be_wrong, rot.hides_from_checksums) {
            (true, true) => &flips[..2],
            (true, false) => &flips[..],
            (false, _) => &flips[2..],
        };
        let flip = *self.random.pick(flips);
        self.flip(node, db, (Family::Records, &cold_key(number)), flip);
    }

    fn corrupt_any_row(&mut self, node: NodeId, db: &MemoryState, plan: Plan) {
        let may_be_wrong = self.may_be_wrong(node);
        if may_be_wrong && (plan == Plan::WrongEntries || self.random.chance(100)) {
            let taint = &mut self.machine_mut(node).disk.taint;
            return (taint.skips_next_write, taint.is_spreading, taint.is_wrong) =
                (true, true, true);
        }
        // Mirrors and watches read these rows at each request, and so hit the corruption before a scrub does.
        let is_catalog = self.random.chance(300);
        let family =
            *self.random.pick(&[&Family::ALL[..], &[Family::Meta, Family::Records]].concat());
        let family = if is_catalog { Family::Meta } else { family };
        let mut rows = rows(&*db.inspect(), family).unwrap_or_default();
        rows.retain(|(key, _)| !key.starts_with(&COLD_LAYER));
        rows.retain(|(key, _)| !is_catalog || CATALOG_TAGS.contains(&key[0]));
        if rows.is_empty() {
            return;
        }
        let (key, _) = self.random.pick(&rows);
        let bit = self.random.below(8) as u8;
        let is_silent = may_be_wrong
            && self.random.chance(500)
            && (family != Family::Meta || CATALOG_TAGS.contains(&key[0]));
        let silent = *self.random.pick(&[Flip::Value(bit), Flip::Key(bit), Flip::Lost]);
        self.flip(node, db, (family, key), if is_silent { silent } else { Flip::Unreadable });
        let taint = &mut self.machine_mut(node).disk.taint;
        taint.is_silent = taint.is_silent || is_silent;
        taint.is_spreading = true;
    }

    fn flip(&mut self, node: NodeId, db: &MemoryState, (family, key): (Family, &[u8]), flip: Flip) {
        self.trace
            .describe(self.now_us, node, || format!("flip: {flip:?} in {family:?} at {key:02x?}"));
        db.flip(family, key, flip);
        let taint = &mut self.machine_mut(node).disk.taint;
        taint.was_corrupt = true;
        taint.differs = true;
        taint.is_wrong |= flip != Flip::Unreadable;
        self.figures.rows_corrupt += 1;
        self.figures.all_corrupt += u64::from(self.tainted() == self.members());
    }

    /// Simulates a bug on one node, which skips a write.
    pub(super) fn maybe_skip_write(&mut self, node: NodeId, entries: &mut [Committed]) {
        let is_write = |entry: &&mut Committed| {
            let Payload::Command(bytes) = &entry.payload else { return false };
            let request =
                decode_entry(bytes.clone()).and_then(|(_, request)| decode_request(request));
            request.is_ok_and(|it| matches!(it.command, Command::Batch(_)))
        };
        let taint = self.machine(node).disk.taint;
        if taint.skips_next_write
            && let Some(entry) = entries.iter_mut().find(is_write)
        {
            self.trace.note(self.now_us, node, "skips", [entry.index]);
            entry.payload = Payload::Empty;
            self.figures.wrong_entries += 1;
            self.machine_mut(node).disk.taint = Taint {
                was_corrupt: true,
                differs: true,
                is_silent: true,
                skips_next_write: false,
                ..taint
            };
        }
    }

    /// Whether losing a node could cause quorum loss, leave the corrupt replicas in the majority,
    /// or destroy the last copy of a pack.
    pub(super) fn needs_all_nodes(&self) -> bool {
        if self.has_lost_log()
            || self.has_corrupt_pack
            || self.reference.as_ref().is_some_and(voter_lacks_packs)
        {
            return true;
        }
        let is_needed = |taint: Taint| taint.was_corrupt || taint.is_spreading;
        self.members().into_iter().any(|node| is_needed(self.machine(node).disk.taint))
    }

    /// Whether a member is being removed, or has lost its data or its log.
    pub fn is_shrinking(&self) -> bool {
        self.operator_removes() || !self.lost_members().is_empty() || self.has_lost_log()
    }

    /// Forgets injected corruption that is gone. A later write or a crash may undo corruption
    /// before it is detected.
    fn forget_overwritten(&mut self, node: NodeId) -> Result<()> {
        let machine = self.machine(node);
        let is_idle = machine
            .process
            .as_ref()
            .is_some_and(|it| it.inbox.is_empty() && it.workers.apply_jobs.is_empty());
        if is_idle
            && machine.condition() == Some(Condition::Intact)
            && self.check_rows(node).is_ok()
        {
            let disk = &mut self.machine_mut(node).disk;
            if disk.state().is_some_and(|db| db.flush().is_ok()) {
                disk.taint.differs = false;
                disk.taint.is_silent = false;
            }
            self.halts_by_disk(node)?;
        }
        Ok(())
    }

    /// Has the operator end a dispute about digests by trusting an intact node. The operator acts
    /// only if there is an alarm, and the voter that would decide needs a snapshot first, or may
    /// have copied the corruption with a snapshot.
    fn end_dispute(&mut self, voters: &[u64]) {
        let tainted = self.tainted();
        let log = |node| self.machine(node).disk.data.log();
        let mut alarmed = self.members();
        alarmed.retain(|node| {
            self.machine(*node).process.as_ref().is_some_and(|it| it.live.doubt().is_some())
        });
        let start = alarmed.iter().map(|node| log(*node).start().index).max().unwrap_or(0);
        let lags = |voter: &u64| {
            self.machine(NodeId(*voter))
                .process
                .as_ref()
                .is_some_and(|it| it.core.commit_index() < start)
        };
        let suspects_copy = |node: &NodeId| {
            let process = self.machine(*node).process.as_ref();
            process.and_then(|it| it.live.doubt()).is_some_and(|it| it.contains("may have copied"))
        };
        let right = alarmed.into_iter().find(|node| !tainted.contains(node) && !lags(&node.0));
        let Some(trusted) = right.filter(|it| voters.iter().any(lags) || suspects_copy(it)) else {
            return;
        };
        for node in tainted {
            let trust = Trust { node: trusted.0, client: "admin".to_owned() };
            let call = ScrubCall { kind: Some(CallKind::Trust(trust)), ..ScrubCall::default() };
            self.figures.overruled += u64::from(self.answer_scrub(node, call).is_ok());
        }
    }

    /// Fails if a node is blamed without a reason.
    pub(super) fn check_blame(&self, node: NodeId) -> Result<()> {
        let machine = self.machine(node);
        let Some(health) = machine.process.as_ref().map(|it| &it.live.health) else {
            return Ok(());
        };
        let is_blamed = health.condition() != Condition::Intact;
        ensure!(
            !is_blamed || machine.disk.taint.was_corrupt,
            "an intact node is blamed: {:?}",
            health.status()
        );
        ensure!(self.rot.is_some() || !health.has_mismatch(), "the chains of intact nodes differ");
        Ok(())
    }

    /// Whether a response is exempt from the checks, because the node could not know that it is
    /// wrong. Fails if a quarantined node serves a client.
    pub(super) fn is_unreliable(
        &self,
        node: NodeId,
        id: RequestId,
        ask: &Ask,
        is_ok: bool,
    ) -> Result<bool> {
        let machine = self.machine(node);
        let Some(jobs) = machine.process.as_ref().and_then(|it| it.jobs.as_ref()) else {
            return Ok(false);
        };
        let is_of_client = match ask {
            Ask::Request(ClientRequest::Propose(bytes)) => !matches!(
                decode_request(bytes.clone()).map(|it| it.command),
                Ok(Command::ComputeDigest(_) | Command::Scrub(_) | Command::UpdateNode(_))
            ),
            other => matches!(other, Ask::Get(_) | Ask::Request(ClientRequest::ProposeData(_))),
        };
        let is_known = jobs.refuses_after.is_some_and(|last| id > last);
        ensure!(!(is_of_client && is_known && is_ok), "a quarantined node serves {ask:?}");
        Ok(is_of_client && !is_known && machine.disk.taint.is_silent)
    }
}
