//! What clients no longer see, although it is not safe to delete yet.
//!
//! A record is deleted only by the running time of the cluster, which no clock can move ahead. It
//! is *hidden* as soon as the time of day has reached its deadline. That is earlier for two
//! reasons:
//!
//! - A read of the present comes after the last entry, or after the watermark of a mirror. The
//!   difference is its *lead*.
//! - The time of day has stepped forward since the record was written. If the step was wrong, a
//!   set-back follows, and the record returns: see `model/clock.rs`.
//!
//! Whatever copies or collects rows ignores this file, so hidden records survive there.

use std::sync::Arc;
use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::{SetBacks, SourceClock};
use ratoon_model::types::{
    Capability, ClusterTime, CommitTime, LayerId, Revision, RunningTime, UnixTime,
};

use super::read_view::ReadView;
use crate::error::StateError;
use crate::stored::{Commit, FreezeReason, LayerRef};
use crate::tables::{APPLIED, SOURCE_CLOCKS};
use crate::transaction::Transaction;
use crate::{catalog, clock};

/// The time of day by which a read view hides records.
#[derive(PartialEq, Debug)]
pub struct Hiding {
    lead: RunningTime,
    set_backs: SetBacks,
}

impl Eq for Hiding {}

impl ReadView {
    /// Whether a record with this deadline is invisible.
    pub fn has_expired(&self, deadline: RunningTime) -> bool {
        deadline.has_passed(self.time_for(deadline))
    }

    /// The time of day at which a record becomes invisible.
    pub fn expires_at(&self, deadline: RunningTime) -> UnixTime {
        deadline.unix_at(self.time_for(deadline))
    }

    fn time_for(&self, deadline: RunningTime) -> CommitTime {
        let Some(hiding) = &self.hiding else { return self.time };
        hiding.set_backs.time_for(deadline, self.time.shifted(hiding.lead))
    }

    /// How much later than its commit time this view is read.
    pub fn lead(&self) -> RunningTime {
        self.hiding.as_ref().map_or(RunningTime::default(), |hiding| hiding.lead)
    }

    /// This view as a client sees it who has asked for `revision`.
    pub fn shown_for(self, view: &dyn View, revision: &Revision) -> Result<ReadView, StateError> {
        if !matches!(revision, Revision::Now | Revision::Within(_) | Revision::SourceIndex(_)) {
            return self.shown_after(view, RunningTime::default());
        }
        let last = APPLIED.read(view)?.time;
        let now = last.after(view.time_of_day().unwrap_or(last.unix) - last.unix);
        let lead = lead_at(view, &self, now)?;
        self.shown_after(view, lead)
    }

    /// This view as a client sees it, some time after its commit.
    pub fn shown_after(self, view: &dyn View, lead: RunningTime) -> Result<ReadView, StateError> {
        for layer in &self.layers {
            if catalog::layer(view, layer.layer)?.stored.has_expiry {
                let set_backs = set_backs_of(view, &self.layers)?;
                return Ok(ReadView { hiding: Some(Arc::new(Hiding { lead, set_backs })), ..self });
            }
        }
        Ok(self)
    }
}

/// Whether a write must treat a record as absent, because reads hide it.
pub fn is_hidden(
    tx: &Transaction<'_>,
    read_view: &ReadView,
    deadline: RunningTime,
) -> Result<bool, StateError> {
    if !deadline.may_have_passed(tx.time()) || !tx.state.has(Capability::ExpiryByTimeOfDay) {
        return Ok(false);
    }
    Ok(deadline.has_passed(set_backs_of(tx, &read_view.layers)?.time_for(deadline, tx.time())))
}

/// The lead of a view that is read at `now`, by the clocks of this cluster.
pub fn lead_at(
    view: &dyn View,
    read_view: &ReadView,
    now: CommitTime,
) -> Result<RunningTime, StateError> {
    let mut now = now;
    if let Some((watermark, Some(source))) = mirror_in(view, &read_view.layers)? {
        now = watermark.time.after(age_of_watermark(view, watermark.time, &source, now)?);
    }
    Ok(now.since(read_view.time))
}

/// How long ago the source of a mirror had the time of the watermark. The clocks of two clusters
/// may differ by any amount, so each of them measures its own part.
fn age_of_watermark(
    view: &dyn View,
    watermark: CommitTime,
    source: &SourceClock,
    now: CommitTime,
) -> Result<Duration, StateError> {
    let running = now.monotonic - ClusterTime::from_millis(source.received_ms);
    let skipped = clock::set_backs(view)?.skipped(source.received_ahead_ms..now.ahead_ms());
    let least = Duration::from_millis(source.idle_ms) + running + skipped;

    // Only the two times of day show how long the page was in flight, if they agree.
    let most = least + Duration::from_millis(source.transit_ms_max);
    let by_day = now.unix - watermark.unix;
    Ok(if (least..=most).contains(&by_day) { by_day } else { least })
}

/// If the nearest of these layers is a mirror: its watermark, and the clock that has set it. A
/// former source still has a watermark of its own, and level 4 records no clock.
fn mirror_in(
    view: &dyn View,
    layers: &[LayerRef],
) -> Result<Option<(Commit, Option<SourceClock>)>, StateError> {
    let Some(nearest) = layers.first() else { return Ok(None) };
    Ok(match catalog::layer(view, nearest.layer)?.frozen {
        Some(frozen) if frozen.reason == FreezeReason::Mirror => {
            let source = SOURCE_CLOCKS.get(view, &nearest.layer)?;
            Some((frozen.watermark, source.filter(|it| it.index == frozen.watermark.index)))
        }
        _ => None,
    })
}

/// The set-backs of the clocks by which the records of these layers expire.
pub fn set_backs_of(view: &dyn View, layers: &[LayerRef]) -> Result<SetBacks, StateError> {
    let has_foreign_time = match mirror_in(view, layers)? {
        None => false,
        Some((_, Some(_))) => true,
        Some((_, None)) => !Capability::ExpiryByTimeOfDay.is_in(super::feature_level(view)?),
    };
    let own = if has_foreign_time { SetBacks::UNKNOWN } else { clock::set_backs(view)? };
    with_sources(view, own, layers)
}

/// Adds the set-backs of the clusters from which these layers were copied.
pub fn with_sources(
    view: &dyn View,
    mut all: SetBacks,
    layers: &[LayerRef],
) -> Result<SetBacks, StateError> {
    for layer in layers {
        let Some(source) = SOURCE_CLOCKS.get(view, &layer.layer)? else { continue };
        let source = source.set_backs.unwrap_or(SetBacks::UNKNOWN);
        all.known_from_ms = all.known_from_ms.min(source.known_from_ms);
        all.last_index = all.last_index.max(source.last_index);
        all.steps.extend(source.steps);
    }
    // Several layers may know of the same set-back.
    all.steps.sort_by_key(|step| (step.at_ms, step.by_ms));
    all.steps.dedup();
    Ok(all)
}

/// What a page says about the clock of its source.
pub struct SourceTime {
    /// The time of its last entry, converted to the clocks of this cluster.
    pub time: CommitTime,
    /// Converted likewise. A source of level 4 sends none.
    pub set_backs: Option<SetBacks>,
    /// From that entry until the source read the page.
    pub idle: Duration,
    /// An upper bound of the time from then until this entry.
    pub transit_max: Duration,
}

/// Records the clock of the source whose records this entry publishes in a layer.
pub fn note_source(
    tx: &mut Transaction<'_>,
    layer: LayerId,
    source: &SourceTime,
) -> Result<(), StateError> {
    if !tx.state.has(Capability::ExpiryByTimeOfDay) {
        return Ok(());
    }

    let mut set_backs = source.set_backs.clone();
    if let Some(new) = &mut set_backs {
        let old = SOURCE_CLOCKS.get(tx, &layer)?.and_then(|old| old.set_backs).unwrap_or_default();
        new.last_index = if new.steps == old.steps { old.last_index } else { tx.index() };
    }

    let row = SourceClock {
        set_backs,
        index: tx.index(),
        received_ms: tx.time().monotonic.as_millis(),
        received_ahead_ms: tx.time().ahead_ms(),
        idle_ms: milliseconds(source.idle),
        transit_ms_max: milliseconds(source.transit_max),
    };
    SOURCE_CLOCKS.put(tx, &layer, &row);
    Ok(())
}
