//! Plans the next step of garbage collection or of a materialization.
//!
//! Only the leader plans steps, from a view of the state and its clock, and proposes them. Every
//! replica checks a step again when it applies it. The progress of a pass is in the state, so that
//! the next leader continues it. A planner only remembers which layer is next, and how far the
//! leader's clock is ahead of the commit time.
//!
//! A pass reads a whole layer, so it starts only if one version in eight is superseded, or if the
//! layer can no longer be read (it is *dead*). Expired records and range deletions are not counted,
//! so passes for them start after a time that grows with the size of the layer. Other passes wait
//! for a part of that time, because each also steps over the store's tombstones from earlier
//! passes, until the store compacts them. Near a quota, any superseded version is treated like an
//! expired one.
//!
//! Under steady writes, one pass may directly follow another. So the change log is also trimmed
//! during a pass. Trimming and the pass take turns, so that a backlog of either does not starve the
//! other.
//!
//! A *round* inspects all layers, but one call inspects only some of them. So among very many
//! layers a round takes a minute, and one step for each round would not keep up with a busy layer.
//! Therefore the layers that have had a step get further steps whenever a call has found nothing
//! else.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use ratoon_api::limits::HISTORY_MS_DEFAULT;
use ratoon_model::codec::encode_request;
use ratoon_model::kv::View;
use ratoon_model::limits::{
    GARBAGE_STEP_BYTES_MAX, GARBAGE_STEP_ROWS_MAX, SUPERFLUOUS_SHARE, TIMES_TRIMMED_MIN,
};
use ratoon_model::proto::internal::v1::{AdvanceLayer, Expire, TrimChanges, TrimTimes};
use ratoon_model::types::{
    Capability, ClusterTime, Command, CommitTime, Index, LayerId, Purge, Request, RunningTime,
};

use super::gc::loans::Keepers;
use super::gc::rules::{VersionRow, versions};
use super::gc::{first_to_trim, is_dead, position, retained_commits};
use crate::collections::next_step;
use crate::commits::last_of_age;
use crate::error::StateError;
use crate::history::temporary_tags::yielding_tags;
use crate::read::covers::RangeDeletion;
use crate::read::hiding;
use crate::read::lookup::Lookup;
use crate::read::merge_iterator::ScanBudget;
use crate::read::read_view::{BEFORE_EXPIRY, ReadView};
use crate::stored::{Applied, Commit, FreezeReason, Horizons, Layer, LayerRef, Pass};
use crate::table::KeyRange;
use crate::tables::{self, APPLIED, COUNTERS, LAYERS, LOANS, TIMES};
use crate::transaction::hooks::{Features, Holds, Shortage};
use crate::{change_log, deadlines, expiries};

/// The number of consecutive steps that a merge or a rollback gets, because clients wait for it.
const ADVANCES_PER_TURN: u32 = 50;
/// The number of steps that busy layers get before an interrupted round continues.
const BUSY_STEPS_PER_TURN: u32 = 20;
/// The maximum time by which the size of a layer delays its next pass. Without this limit, garbage
/// would delay its own collection.
const PASS_DELAY_MAX: Duration = Duration::from_secs(20);
/// Minimum time between the starts of two passes over one layer. Each pass reads the whole layer.
const PASS_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Expired records and range deletions are not counted, so a pass for them may delete little. Such
/// passes read at most this many rows per millisecond on average, a tenth of what a leader can
/// read.
const PASS_UNCOUNTED_ROWS_PER_MS: u64 = 10;
/// Minimum time between passes that only count the loans of a layer again.
const RECOUNT_INTERVAL: Duration = Duration::from_mins(1);
/// Layers that the planner of garbage collection inspects in one call.
const LAYERS_PER_PLAN_MAX: usize = 2_000;
/// Minimum interval between entries that an idle cluster commits only to let records expire.
const TIME_STEP_MIN: Duration = Duration::from_secs(3);
/// A cluster with slots keeps its commit times at least this long, to validate the cursors of
/// replications. Otherwise a slow replication from a source without history would restart its
/// comparison with each request.
const CURSOR_PROOF: Duration = Duration::from_millis(HISTORY_MS_DEFAULT);

/// A step for the leader to propose.
#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant, reason = "the planner returns one step at a time")]
pub enum Step {
    /// An entry that only advances the time, which expires records.
    Time,
    Collect(Command),
}

impl Step {
    /// Encodes the request of the step's entry. The result is empty if the entry has no request.
    pub fn encode(self) -> Bytes {
        match self {
            Step::Time => Bytes::new(),
            Step::Collect(step) => encode_request(&Request::from(step)),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StepSizes {
    /// Number of rows that a step reads. A step that deletes changes or commit times deletes this
    /// many, and the rest of the last batch.
    pub rows: usize,
    /// The bytes of records that a step reads. Its last row may exceed this limit.
    pub bytes: u64,
    /// Minimum number of obsolete commit times to delete.
    pub times: usize,
    /// Layers that the planner inspects in one call.
    pub layers: usize,
}

impl Default for StepSizes {
    fn default() -> Self {
        StepSizes {
            rows: GARBAGE_STEP_ROWS_MAX,
            bytes: GARBAGE_STEP_BYTES_MAX,
            times: TIMES_TRIMMED_MIN,
            layers: LAYERS_PER_PLAN_MAX,
        }
    }
}

/// Schedules layers round-robin: one step each per round.
#[derive(Debug, Default)]
pub struct Planner {
    sizes: StepSizes,
    /// The layer that was inspected last in this round.
    last_layer: Option<LayerId>,
    round: Round,
    busy: BusyLayers,
    /// The layers whose last step has trimmed changes during a pass. During a call, the set is
    /// moved into the inspector.
    pass_is_next: BTreeSet<LayerId>,
    /// Set if the last step has deleted commit times, or has prepared that: the oldest one to keep.
    trimming_to: Option<ClusterTime>,
    /// Trimming commit times is not worthwhile until the oldest needed one has reached this time.
    times_due: ClusterTime,
    /// The layer of the last step of a rollback, and how many more it gets out of turn.
    advancing: Option<(LayerId, u32)>,
    /// The background task that has had the last step. The next field counts such steps since the
    /// layers last had a turn.
    last_task: Index,
    task_steps: u32,
    superseded: u64,
    /// The applied index when the last step was returned, until that step is applied.
    returned_at: Option<Index>,
    /// How far the leader's clock is ahead of the commit time.
    ahead: Duration,
    /// The time before which materializations copy nothing.
    copies_from: ClusterTime,
    /// Whether the last step of a merge was refused because a disk is full.
    is_disk_full: bool,
    lacks_space: bool,
}

/// The layers that have had a step, and may need more.
#[derive(Debug, Default)]
struct BusyLayers {
    ids: BTreeSet<LayerId>,
    last: LayerId,
    /// The steps that they get before the round continues.
    steps_left: u32,
}

impl BusyLayers {
    /// Returns the next step of a busy layer, round-robin. A layer that needs no step is removed
    /// from the set.
    fn next_step(&mut self, inspector: &mut Inspector<'_>) -> Result<Option<Step>, StateError> {
        while self.steps_left > 0
            && let Some(&id) = self.ids.range(self.last.next()..).next().or(self.ids.first())
        {
            self.last = id;
            self.steps_left -= 1;
            if let Some(layer) = LAYERS.get(inspector.view, &id)? {
                let horizon = inspector.horizon(&layer)?;
                let step = match inspector.advance(id, &layer) {
                    None => inspector.step(id, &layer, horizon)?,
                    advance => advance,
                };
                if step.is_some() {
                    return Ok(step);
                }
            }
            self.ids.remove(&id);
        }
        self.steps_left = 0;
        Ok(None)
    }
}

/// What the planner has found in the layers of a round so far.
#[derive(Debug)]
struct Round {
    has_acted: bool,
    was_interrupted: bool,
    /// The oldest commit time that a layer needs.
    needed: ClusterTime,
    /// Whether visible records have expired, or may have.
    has_expired: bool,
    superseded: u64,
}

impl Default for Round {
    fn default() -> Self {
        Round {
            has_acted: false,
            was_interrupted: false,
            needed: ClusterTime::MAX,
            has_expired: false,
            superseded: 0,
        }
    }
}

#[expect(clippy::large_enum_variant, reason = "it is only returned, never stored")]
enum Inspection {
    Due(Step),
    /// The limit of layers per call was reached.
    Interrupted,
    /// The last layer was inspected.
    RoundEnded,
}

impl Planner {
    pub fn new(sizes: StepSizes) -> Planner {
        assert!(sizes.rows > sizes.times && sizes.bytes > 0, "every step makes progress");
        Planner { sizes, ..Planner::default() }
    }

    /// Returns the next step when the monotonic clock of the state shows `clock`, or None if
    /// nothing is due.
    ///
    /// Call it again once the step is applied and visible in `view`. After None, call it again a
    /// second later.
    pub fn next(
        &mut self,
        view: &dyn View,
        features: &Features,
        clock: ClusterTime,
    ) -> Result<Option<Step>, StateError> {
        let applied = APPLIED.read(view)?;
        // `clock` is an estimate, and can be ahead of the time in the next entry. A step that is
        // due only by the estimate would have no effect, and would be due again immediately. So the
        // planner subtracts the difference that it has seen.
        if self.returned_at.take_if(|index| *index < applied.index).is_some() {
            self.ahead = clock - applied.time.monotonic;
        }
        let now = applied.time.after(clock - self.ahead - applied.time.monotonic);
        let mut inspector = Inspector {
            view,
            now,
            applied,
            features,
            holds: features.holds(view)?,
            sizes: self.sizes,
            copies: clock >= self.copies_from,
            pass_is_next: std::mem::take(&mut self.pass_is_next),
            commits: BTreeMap::new(),
            expiries: BTreeMap::new(),
        };
        let step = self.plan(&mut inspector)?;
        self.pass_is_next = inspector.pass_is_next;
        self.is_disk_full &= step.is_some();
        if step.is_some() {
            self.returned_at = Some(applied.index);
        }
        Ok(step)
    }

    fn plan(&mut self, inspector: &mut Inspector<'_>) -> Result<Option<Step>, StateError> {
        let has_expired = !deadlines::due(inspector.view, inspector.now)?.is_empty();
        let lacks_space = std::mem::take(&mut self.lacks_space);
        if has_expired
            || !yielding_tags(inspector.view, inspector.features, lacks_space)?.is_empty()
        {
            return Ok(Some(Step::Collect(Command::Expire(Expire { lacks_space }))));
        }
        let task = self.next_task(inspector)?;
        let is_turn_of_layers = task.is_none() || self.task_steps >= ADVANCES_PER_TURN;
        if is_turn_of_layers {
            self.task_steps = 0;
            if let Some(step) = self.plan_layers(inspector)? {
                return Ok(Some(step));
            }
        }
        let Some((began_index, step)) = task else { return Ok(None) };
        self.last_task = began_index;
        self.task_steps += 1;
        Ok(Some(Step::Collect(step)))
    }

    /// Chooses the background task of a feature that gets the next step, round-robin.
    fn next_task(&self, inspector: &Inspector<'_>) -> Result<Option<(Index, Command)>, StateError> {
        let Inspector { view, features, .. } = *inspector;
        let first = |from| features.find(|it| it.next_step(view, from, self.is_disk_full));
        match first(self.last_task + 1)? {
            None => first(0),
            later => Ok(later),
        }
    }

    fn plan_layers(&mut self, inspector: &mut Inspector<'_>) -> Result<Option<Step>, StateError> {
        if let Some((id, left @ 1..)) = self.advancing.take()
            && let Some(layer) = LAYERS.get(inspector.view, &id)?
            && let Some(step) = inspector.advance(id, &layer)
        {
            self.advancing = Some((id, left - 1));
            return Ok(Some(step));
        }
        if let Some(needed) = self.trimming_to.take()
            && let Some(step) = inspector.continue_trimming(needed)?
        {
            self.trimming_to = Some(needed);
            return Ok(Some(step));
        }
        if let Some(step) = self.busy.next_step(inspector)? {
            return Ok(Some(step));
        }
        self.continue_round(inspector)
    }

    fn continue_round(
        &mut self,
        inspector: &mut Inspector<'_>,
    ) -> Result<Option<Step>, StateError> {
        let mut layers_left = self.sizes.layers;
        loop {
            match self.inspect_layers(inspector, &mut layers_left)? {
                Inspection::Due(step) => {
                    self.round.has_acted = true;
                    self.busy.ids.extend(self.last_layer);
                    return Ok(Some(step));
                }
                Inspection::Interrupted => {
                    self.round.was_interrupted = true;
                    if inspector.is_time_step_due(&self.round) {
                        self.round.has_expired = false;
                        return Ok(Some(Step::Time));
                    }
                    self.busy.steps_left = BUSY_STEPS_PER_TURN;
                    return self.busy.next_step(inspector);
                }
                Inspection::RoundEnded => {}
            }

            let round = std::mem::take(&mut self.round);
            self.last_layer = None;
            self.superseded = round.superseded;
            if !round.was_interrupted {
                self.busy.ids.clear();
            }

            if inspector.is_time_step_due(&round) {
                return Ok(Some(Step::Time));
            }
            if let Some(step) = self.begin_trimming(inspector, round.needed)? {
                return Ok(Some(step));
            }
            // A layer that had a step may need another step.
            if !round.has_acted {
                return Ok(None);
            }
        }
    }

    /// The first step that deletes commit times, if enough of them are obsolete. During a pass, a round ends after
    /// every step, so this counts them only when their number can have become large enough.
    fn begin_trimming(
        &mut self,
        inspector: &Inspector<'_>,
        needed: ClusterTime,
    ) -> Result<Option<Step>, StateError> {
        if needed < self.times_due {
            return Ok(None);
        }
        let obsolete = inspector.obsolete_times(needed)?;
        // Each further millisecond adds at most one commit time.
        let missing = self.sizes.times.saturating_sub(obsolete.count) as u64;
        self.times_due =
            needed.min(inspector.applied.time.monotonic) + Duration::from_millis(missing);
        let step = obsolete.step(self.sizes);
        if step.is_some() {
            self.trimming_to = Some(needed);
            self.times_due = ClusterTime::ZERO;
        }
        Ok(step)
    }

    /// Pauses materializations until this time, by the clock passed to `next`, because a disk is
    /// full. Running merges are aborted.
    pub fn pause_copies_until(&mut self, clock: ClusterTime) {
        self.copies_from = clock;
        self.is_disk_full = true;
    }

    /// Lets the next step release what readers retain, because a disk is full.
    pub fn note_full_disk(&mut self) {
        self.lacks_space = true;
    }

    /// Superseded versions in all layers as of the last round; an estimate.
    pub fn superseded(&self) -> u64 {
        self.superseded
    }

    /// Inspects the layers after the last one until a step is due.
    fn inspect_layers(
        &mut self,
        inspector: &mut Inspector<'_>,
        left: &mut usize,
    ) -> Result<Inspection, StateError> {
        let from = self.last_layer.map_or(LayerId(0), LayerId::next);
        for row in LAYERS.scan().starting_at(&from).rows(inspector.view) {
            if *left == 0 {
                return Ok(Inspection::Interrupted);
            }
            *left -= 1;
            let (id, layer) = row?;
            self.last_layer = Some(id);
            let horizon = inspector.horizon(&layer)?;
            let round = &mut self.round;
            round.needed = round.needed.min(inspector.needed(&layer, horizon)?);
            round.has_expired |= layer.closed_at.is_none()
                && layer.frozen.is_none()
                && inspector.has_expired(id, &layer)?;
            round.superseded += layer.stored.superseded;
            if let Some(step) = inspector.advance(id, &layer) {
                self.advancing = Some((id, ADVANCES_PER_TURN));
                return Ok(Inspection::Due(step));
            }
            if let Some(step) = inspector.step(id, &layer, horizon)? {
                return Ok(Inspection::Due(step));
            }
        }
        Ok(Inspection::RoundEnded)
    }
}

/// Commit times that no layer needs.
struct ObsoleteTimes {
    count: usize,
    newest: ClusterTime,
}

impl ObsoleteTimes {
    /// The step that deletes all these commit times except the newest; None if there are too few.
    fn step(&self, sizes: StepSizes) -> Option<Step> {
        let trim = Command::TrimTimes(TrimTimes { to_ms: self.newest.as_millis() });
        (self.count > sizes.times).then_some(Step::Collect(trim))
    }
}

struct Inspector<'a> {
    view: &'a dyn View,
    now: CommitTime,
    applied: Applied,
    features: &'a Features,
    holds: Holds,
    sizes: StepSizes,
    /// Whether materializations may copy.
    copies: bool,
    pass_is_next: BTreeSet<LayerId>,
    /// Cached results of `last_of_age`: most layers have a history of the same length.
    commits: BTreeMap<Duration, Option<Commit>>,
    /// The earliest expiry of layers that clones read.
    expiries: BTreeMap<LayerId, Option<RunningTime>>,
}

impl Inspector<'_> {
    /// Whether a record that is visible through a layer has expired, or may have.
    fn has_expired(&mut self, id: LayerId, layer: &Layer) -> Result<bool, StateError> {
        let now = self.now;
        if layer.stored.next_expiry.is_some_and(|expiry| expiry.has_passed(now)) {
            return Ok(true);
        }
        let mut may_be_hidden = layer.stored.next_expiry.is_some_and(|it| it.may_have_passed(now));
        for below in &layer.below {
            let expiry = match self.expiries.entry(below.layer) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(unknown) => {
                    let row = LAYERS.get(self.view, &below.layer)?;
                    *unknown.insert(row.and_then(|row| row.stored.next_expiry))
                }
            };
            let expiry = below.shifted(expiry);
            if expiry.is_some_and(|expiry| expiry.has_passed(now)) {
                return Ok(true);
            }
            // A clone of an earlier revision may extend the life of a record beyond the history of
            // its source, whose `next_expiry` then no longer covers it.
            may_be_hidden |= below.shift != RunningTime::default()
                || expiry.is_some_and(|expiry| expiry.may_have_passed(now));
        }
        if !may_be_hidden {
            return Ok(false);
        }

        // Only the expiry index can tell whether a watch waits for an event.
        let layers = ReadView::of_layer(id, layer, self.applied.index, now).layers;
        let set_backs = hiding::set_backs_of(self.view, &layers)?;
        for layer in &layers {
            if expiries::expires_between(self.view, layer, &set_backs, self.applied.time..now)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn advance(&self, id: LayerId, layer: &Layer) -> Option<Step> {
        let is_due = matches!(layer.frozen?.reason, FreezeReason::Rollback(_));
        let step = AdvanceLayer { layer: id.0, rows: self.sizes.rows as u32 };
        is_due.then_some(Step::Collect(Command::AdvanceLayer(step)))
    }

    /// The step that is due in one layer.
    fn step(
        &mut self,
        id: LayerId,
        layer: &Layer,
        horizon: Commit,
    ) -> Result<Option<Step>, StateError> {
        let is_turn_of_pass = self.pass_is_next.remove(&id);
        let step = match &layer.pass {
            Some(pass) if pass.everything => self.step_of_dead(id, layer, pass)?,
            Some(_) if !is_turn_of_pass && self.are_changes_due(id, layer, horizon)? => {
                self.pass_is_next.insert(id);
                self.trim_changes(id, layer, self.trim_limit(id, layer, horizon)?)?
            }
            Some(pass) => self.purge(id, &layer.below, &pass.next_key, pass.next_above)?,
            // Copy before another pass, which would remove the copies.
            None if layer.is_copying() && self.copies => {
                let budget = ScanBudget { rows: self.sizes.rows, bytes: self.sizes.bytes };
                next_step(self.view, id, layer, budget)?
            }
            None if self.is_pass_due(id, layer, horizon)? => {
                self.purge(id, &layer.below, &[], 0)?
            }
            None if self.are_changes_due(id, layer, horizon)? => {
                self.trim_changes(id, layer, self.trim_limit(id, layer, horizon)?)?
            }
            None => return Ok(None),
        };
        Ok(Some(Step::Collect(step)))
    }

    /// Deletes the records of a dead layer, then its changes, then the layer.
    fn step_of_dead(&self, id: LayerId, layer: &Layer, pass: &Pass) -> Result<Command, StateError> {
        let start = position(id, &pass.next_key, pass.next_above);
        let left = KeyRange { start, ..tables::records(id) };
        let has_records = versions(self.view, &left).next().transpose()?.is_some();
        if !has_records && first_to_trim(self.view, id, layer)?.is_some() {
            return self.trim_changes(id, layer, Index::MAX);
        }
        self.purge(id, &[], &pass.next_key, pass.next_above)
    }

    fn is_pass_due(&self, id: LayerId, layer: &Layer, horizon: Commit) -> Result<bool, StateError> {
        let elapsed = self.now.monotonic - layer.passed_at;
        if elapsed < PASS_INTERVAL_MIN {
            return Ok(false);
        }

        match layer.closed_at {
            // Until the layer's end is below the horizon, nothing more is superseded; then
            // everything is.
            Some(closed_at) if closed_at > horizon.index => return Ok(false),
            Some(_) => {
                let layer = Layer { gc_horizon: horizon, ..layer.clone() };
                if is_dead(self.view, id, &layer)? {
                    return Ok(true);
                }
            }
            None => {}
        }

        if layer.copies.have_begun() {
            // Copies of a cancelled or failed materialization.
            return Ok(true);
        }

        let horizon = expiries::for_all_readers(self.view, id, layer, horizon)?;
        let stored = &layer.stored;
        // Nothing was written below the horizon, so nothing is superseded there.
        if elapsed < interval(layer) || stored.first_write >= horizon.index {
            return Ok(false);
        }

        let delay = Duration::from_millis(stored.versions / PASS_UNCOUNTED_ROWS_PER_MS);
        if stored.superseded > 0 && stored.superseded * SUPERFLUOUS_SHARE >= stored.versions {
            return Ok(elapsed >= delay.min(PASS_DELAY_MAX));
        }
        if elapsed < delay {
            return Ok(false);
        }

        // One superseded version among many may be a large file.
        if stored.superseded > 0
            && self.features.has_shortage(self.view, layer.collection_id, Shortage::Scarce)?
        {
            return Ok(true);
        }
        Ok(stored.next_expiry.is_some_and(|expiry| expiry.has_passed(horizon.time))
            || self.has_obsolete_range(id, layer, horizon.index)?
            || self.may_loans_be_stale(id, layer)?)
    }

    /// Whether a pass may relieve a borrower whose clone is gone, or a source that is nearly full.
    /// No entry tells the source of an upgrade, or that a clone has moved to another namespace.
    fn may_loans_be_stale(&self, id: LayerId, layer: &Layer) -> Result<bool, StateError> {
        let has_loans = || LOANS.get(self.view, &id).map(|loans| loans.is_some());
        if layer.stored.superseded > 0 {
            return has_loans();
        }
        Ok(layer.stored.retained > 0
            && self.now.monotonic - layer.passed_at >= RECOUNT_INTERVAL
            && Capability::ClonesPayForHistory.is_in(COUNTERS.read(self.view)?.feature_level)
            && self.features.has_shortage(self.view, layer.collection_id, Shortage::NearlyFull)?
            && (has_loans()? || !Keepers::of(self.view, id, layer)?.foreign.is_empty()))
    }

    /// Whether a range deletion will hide nothing once a pass has deleted the records that it
    /// covers.
    fn has_obsolete_range(
        &self,
        id: LayerId,
        layer: &Layer,
        horizon: Index,
    ) -> Result<bool, StateError> {
        if layer.stored.ranges == 0 || !layer.below.is_empty() {
            return Ok(false);
        }
        let retained = retained_commits(self.view, id)?;
        let passed = retained.first().map_or(horizon, |lowest| lowest.index.min(horizon));
        for deletion in RangeDeletion::each(self.view, id) {
            if deletion?.index <= passed {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The next range of a pass. Applying it also looks for values in the layers below, which costs
    /// budget as well.
    fn purge(
        &self,
        id: LayerId,
        below: &[LayerRef],
        from: &[u8],
        above: Index,
    ) -> Result<Command, StateError> {
        let left = KeyRange { start: position(id, from, above), ..tables::records(id) };
        let from = Bytes::copy_from_slice(from);
        let mut purge = Purge { layer: id.0, from, to: Bytes::new(), to_above: 0 };

        let layers = below.to_vec();
        let below = ReadView { index: Index::MAX, time: BEFORE_EXPIRY, layers, hiding: None };
        let mut lookup = Lookup::new(self.view);

        let mut rows = 0;
        let mut bytes = 0;
        let mut first_key = None;
        let mut last_index = 0;
        for row in versions(self.view, &left) {
            let VersionRow { key, version, row_bytes } = row?;
            if rows >= self.sizes.rows || bytes >= self.sizes.bytes {
                if first_key.as_ref() == Some(&key) {
                    // This key has more versions than a step may read.
                    purge.to_above = last_index - 1;
                }
                purge.to = key;
                break;
            }

            rows += 1;
            bytes += row_bytes;
            if !below.layers.is_empty() && (version.is_tombstone || version.expires.is_some()) {
                let found = lookup.find_size(&below, &key)?;
                rows += below.layers.len();
                bytes += found.map_or(0, |found| found.taken as u64);
            }

            first_key.get_or_insert(key);
            last_index = version.index;
        }
        Ok(Command::Purge(purge))
    }

    /// Whether changes have been unreadable for a minimum time. Without that minimum, every entry
    /// would be followed by another entry that deletes old changes.
    fn are_changes_due(
        &mut self,
        id: LayerId,
        layer: &Layer,
        horizon: Commit,
    ) -> Result<bool, StateError> {
        let Some(first) = first_to_trim(self.view, id, layer)? else { return Ok(false) };
        Ok(self.last_to_trim(layer)?.is_some_and(|last| first <= last.index)
            && first <= self.trim_limit(id, layer, horizon)?)
    }

    /// The last commit that is old enough for `are_changes_due`.
    fn last_to_trim(&mut self, layer: &Layer) -> Result<Option<Commit>, StateError> {
        self.last_of_age(layer.settings.history() + interval(layer))
    }

    /// The oldest commit time that a layer needs. That is usually before its GC horizon: without the time of
    /// `last_to_trim`, its changes would never be due.
    fn needed(&mut self, layer: &Layer, horizon: Commit) -> Result<ClusterTime, StateError> {
        let last_to_trim = self.last_to_trim(layer)?.unwrap_or_default();
        let proof = if self.holds.readers.is_empty() { Duration::ZERO } else { CURSOR_PROOF };
        let provable_from = self.now.monotonic - proof;
        Ok(last_to_trim.time.monotonic.min(horizon.time.monotonic).min(provable_from))
    }

    fn trim_limit(&self, id: LayerId, layer: &Layer, horizon: Commit) -> Result<Index, StateError> {
        super::gc::trim_limit(self.view, &self.holds, (id, layer), horizon.index, self.now)
    }

    /// Deletes the oldest changes of a layer, up to an index.
    fn trim_changes(&self, id: LayerId, layer: &Layer, to: Index) -> Result<Command, StateError> {
        let versions = change_log::version_floor(layer)..=to;
        let groups = change_log::oldest_groups(self.view, id, versions, self.sizes.rows)?;
        let is_full = groups.iter().map(|group| group.changes).sum::<usize>() >= self.sizes.rows;
        let to = match groups.last() {
            Some(last) if is_full => last.version,
            _ => to,
        };
        Ok(Command::TrimChanges(TrimChanges { layer: id.0, to }))
    }

    fn is_time_step_due(&self, round: &Round) -> bool {
        let waited = self.now.monotonic - self.applied.time.monotonic;
        round.has_expired && waited >= TIME_STEP_MIN
    }

    /// Finishes the search for the lowest horizon, and then deletes the commit times below it.
    fn continue_trimming(&self, needed: ClusterTime) -> Result<Option<Step>, StateError> {
        let Horizons { floor, pass } = COUNTERS.read(self.view)?.horizons;
        match pass {
            Some(_) => Ok(Some(Step::Collect(Command::TrimTimes(TrimTimes { to_ms: 0 })))),
            None => Ok(self.obsolete_times(floor.min(needed))?.step(self.sizes)),
        }
    }

    /// The oldest commit times up to `needed`, as many as one step can delete.
    fn obsolete_times(&self, needed: ClusterTime) -> Result<ObsoleteTimes, StateError> {
        let mut obsolete = ObsoleteTimes { count: 0, newest: ClusterTime::ZERO };
        for row in TIMES.scan().rows(self.view).take(self.sizes.rows + 1) {
            let (time, _) = row?;
            if time > needed {
                break;
            }
            obsolete = ObsoleteTimes { count: obsolete.count + 1, newest: time };
        }
        Ok(obsolete)
    }

    /// The GC horizon of a layer, or the one that an entry would set now.
    fn horizon(&mut self, layer: &Layer) -> Result<Commit, StateError> {
        if layer.pass.is_some() || layer.staging.is_some() {
            return Ok(layer.gc_horizon);
        }
        let commit = self.last_of_age(layer.settings.history())?;
        Ok(commit.map_or(layer.gc_horizon, |commit| {
            self.holds.limit(layer, commit).max(layer.gc_horizon)
        }))
    }

    fn last_of_age(&mut self, age: Duration) -> Result<Option<Commit>, StateError> {
        if let Some(known) = self.commits.get(&age) {
            return Ok(*known);
        }
        let found = last_of_age(self.view, self.now, age)?;
        self.commits.insert(age, found);
        Ok(found)
    }
}

/// Minimum time between the beginnings of two passes of a live layer.
fn interval(layer: &Layer) -> Duration {
    Duration::from_millis(layer.settings.history_ms / 4).max(PASS_INTERVAL_MIN)
}
