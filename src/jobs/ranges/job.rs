//! The lifecycle of a pull of key ranges. One step of the job is one attempt, which ends when no
//! source is left.
//!
//! ```text
//!   an offer, a slow pull of files, ──► open a view ──► fill all ranges ──► Durable ──► Installed
//!   or the record of an earlier process      ▲                │
//!                                            └── no source ───┘
//! ```
//!
//! From `Durable` on, the Raft core treats the state like any pulled snapshot. It ends the pull at
//! any time if the log catches up. If ranges cannot work, the node pulls the files of the offered
//! snapshot instead.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{Either, pending, select};
use parking_lot::Mutex;
use ratoon_api::backoff::Backoff;
use ratoon_api::fault::{self, Point};
use ratoon_model::kv::KvError;
use ratoon_model::proto::internal::v1::scrub_call::Kind as CallKind;
use ratoon_model::proto::internal::v1::{ScrubCall, SourceView};
use ratoon_model::proto::v1::Transfer;
use ratoon_model::storage::StagedState;
use ratoon_model::types::{Code, Failure, NodeId};
use ratoon_raft::Input;
use ratoon_replica::{Choice, Method};
use ratoon_snapshot_proto::{SnapshotOffer, TransferState, TransferStatus, receiver};
use slog::{info, warn};

use super::plan::Plan;
use super::progress::Progress;
use super::pull::Pull;
use super::{Stop, from_backup, views};
use crate::host::{Host, Job, JobStep};
use crate::ranges::staged::describe;

const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// The number of sources that a new node needs for ranges to be better than files.
const SEVERAL_SOURCES: usize = 2;
/// The number of calls that measure a round trip.
const PROBES: usize = 3;

pub struct RangePull {
    host: Arc<dyn Host>,
    is_starting: bool,
    running: Option<Running>,
}

pub(super) struct Running {
    pub host: Arc<dyn Host>,
    pub progress: Mutex<Progress>,
    /// The plan for `Progress::view`.
    plan: Mutex<Plan>,
    staged: Option<Arc<dyn StagedState>>,
}

#[async_trait]
impl Job for RangePull {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        if self.running.is_none() {
            self.running =
                self.next_pull().await.map(|progress| Running::begin(&self.host, progress));
        }
        let Some(running) = &mut self.running else {
            return Ok(JobStep::Idle { pause: Duration::ZERO });
        };
        let ending = self.host.live().transfer().until(|notes| notes.ending.clone());
        let outcome = match select(pin!(ending), pin!(running.attempt())).await {
            Either::Left((state, _)) => Ok(state),
            Either::Right((outcome, _)) => outcome,
        };
        if let Err(Stop::Retry(failure)) = &outcome
            && knows_source_of_offer(&self.host)
        {
            let mut progress = running.progress.lock();
            progress.note_stall(failure.message.clone());
            progress.publish(&self.host);
            return Err(Failure { code: Code::Unavailable, ..failure.clone() });
        }
        let running = self.running.take().expect("it has just run");
        match outcome {
            Ok(state) => running.end(&state),
            Err(Stop::GiveUp(failure) | Stop::Retry(failure)) => running.give_up(&failure),
        }
        Ok(JobStep::Worked { pause: Duration::ZERO })
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(Duration::from_millis(100), Duration::from_secs(1))
    }
}

impl RangePull {
    pub fn new(host: Arc<dyn Host>) -> RangePull {
        RangePull { host, is_starting: true, running: None }
    }

    /// Waits briefly for a reason to pull.
    async fn next_pull(&mut self) -> Option<Progress> {
        if self.host.live().transfer().notes().awaits_backup(&self.host.options().ranges) {
            self.host.sleep(IDLE_PAUSE).await;
            return None;
        }
        if std::mem::take(&mut self.is_starting)
            && let Some(resumed) = self.resume()
        {
            return Some(resumed);
        }
        let host = &self.host;
        let options = &host.options().ranges;
        let has_several_sources = || views::others(host).len() >= SEVERAL_SOURCES;
        let wanted = host.live().transfer().until(|notes| {
            let is_slow = notes.slow_files(options).is_some() && has_several_sources();
            (matches!(notes.choice, Choice::Ranges | Choice::ByDistance) || is_slow)
                .then_some(notes.choice)
        });
        let Either::Left((choice, _)) = select(pin!(wanted), host.sleep(IDLE_PAUSE)).await else {
            return None;
        };
        match choice {
            Choice::Ranges => {}
            Choice::ByDistance => return self.choose_by_distance().await,
            _ => return self.replace_slow_files().await,
        }
        let notes = host.live().transfer().notes();
        Some(Progress::new(self.transfer_of(notes.offer.as_ref()?, &notes.reason)))
    }

    /// Returns the pull that an earlier process has not finished, if there is one.
    fn resume(&self) -> Option<Progress> {
        let record = self.host.disk().range_staging().record().unwrap_or_default();
        match &record.transfer {
            // The download of a backup needs its key. It has a view once it is complete.
            Some(transfer) if transfer.finished_unix_ms == 0 => {
                if transfer.method != from_backup::METHOD || record.view.is_some() {
                    return Some(Progress::resume(record));
                }
            }
            last => self.host.live().transfer().notes().ranges.clone_from(last),
        }
        remove_staged(&self.host);
        None
    }

    /// Passes the offer on to the receiver of files, unless the node is far away and several members can send ranges.
    async fn choose_by_distance(&self) -> Option<Progress> {
        let host = &self.host;
        let first_offer = host.live().transfer().notes().offer.clone()?;
        let has_several_sources = views::others(host).len() >= SEVERAL_SOURCES;
        let view = match first_offer.reference.sources.first() {
            Some(source) if has_several_sources && is_far(host, NodeId(source.node)).await => {
                // Whatever keeps the members from opening a view, the files can still be pulled.
                views::open_shared(host, SEVERAL_SOURCES).await.ok()
            }
            _ => None,
        };
        let mut notes = host.live().transfer().notes();
        // Meanwhile, the log may have caught up, or a newer offer may have come.
        if notes.choice != Choice::ByDistance {
            return None;
        }
        let offer = notes.offer.clone()?;
        if view.is_none() {
            notes.choice = Choice::FilesWhileFast;
            host.tell_receiver(receiver::Input::Offer(offer));
            return None;
        }
        let reason = "the node is far away, so all members share the work";
        let mut progress = Progress::new(self.transfer_of(&offer, reason));
        progress.view = view;
        Some(progress)
    }

    /// Switches from a slow pull of files to ranges. The files keep arriving until it is certain
    /// that several members can send ranges.
    async fn replace_slow_files(&self) -> Option<Progress> {
        let opened = views::open_shared(&self.host, SEVERAL_SOURCES).await;
        let mut notes = self.host.live().transfer().notes();
        let files = notes.slow_files(&self.host.options().ranges)?.clone();
        // After a failure, the next report is a reason to retry.
        notes.files = None;
        let view = match opened {
            Ok(view) => view,
            Err(Stop::Retry(_)) => return None,
            Err(Stop::GiveUp(failure)) => {
                notes.choose(Choice::FilesAfterRanges, failure.message);
                return None;
            }
        };
        let TransferStatus { started_at, received_bytes, .. } = files;
        let reason = "the files arrived slowly, so all members share the work";
        let transfer = Transfer {
            started_unix_ms: started_at.as_millis(),
            received_bytes,
            discarded_bytes: received_bytes,
            ..self.transfer_of(notes.offer.as_ref()?, reason)
        };
        let mut progress = Progress::new(transfer);
        progress.view = Some(view);
        Some(progress)
    }

    fn transfer_of(&self, offer: &SnapshotOffer, reason: &str) -> Transfer {
        Transfer {
            snapshot_id: offer.reference.id.to_string(),
            receiver: self.host.id().0,
            source: offer.reference.sources.first().map_or(0, |source| source.node),
            state: TransferState::Offered.name().to_owned(),
            total_bytes: offer.reference.total_bytes,
            message_bytes: offer.message_bytes,
            started_unix_ms: self.host.local_time().unix.as_millis(),
            index: offer.index,
            method: Method::Ranges.name().to_owned(),
            reason: reason.to_owned(),
            ..Transfer::default()
        }
    }
}

impl Running {
    fn begin(host: &Arc<dyn Host>, mut progress: Progress) -> Running {
        let reason = &progress.transfer.reason;
        info!(host.logger(), "pulling a snapshot by key ranges"; "because" => reason);
        host.live().transfer().notes().choose(Choice::Ranges, reason);
        progress.publish(host);
        // Save immediately. Otherwise a node that is killed now would wait until the leader repeats
        // its offer.
        progress.save(host);
        host.tell_receiver(receiver::Input::GiveWay);
        Running::new(host, progress)
    }

    pub fn new(host: &Arc<dyn Host>, progress: Progress) -> Running {
        let plan = Mutex::new(Plan::new());
        Running { host: host.clone(), progress: Mutex::new(progress), plan, staged: None }
    }

    /// Makes one attempt to fill all ranges. Once the state is durable, the future waits until it
    /// is dropped.
    async fn attempt(&mut self) -> Result<TransferState, Stop> {
        if let Some(state) = self.needless_state() {
            return Ok(state);
        }
        let view = self.open_view().await?;
        let staged = match &self.staged {
            Some(staged) => staged.clone(),
            None => self.host.disk().range_staging().open_state().map_err(KvError::from)?,
        };
        fault::point(Point::RangesOpened);
        self.staged = Some(staged.clone());
        self.plan.lock().begin_attempt(&views::others(&self.host));
        self.progress.lock().begin_attempt(view, self.host.instant());
        let Running { host, plan, progress, .. } = &*self;
        let (changed, has_unflushed_rows) = Default::default();
        Pull { host, view, staged: &*staged, plan, progress, changed, has_unflushed_rows }
            .run()
            .await?;
        self.hand_over(view, staged)?;
        pending().await
    }

    /// Returns the final state of the pull if the node has already applied the pull's index. The
    /// job must check this itself: the Raft core notices only through a report that the node has
    /// caught up, and a restart forgets an install.
    fn needless_state(&self) -> Option<TransferState> {
        let applied = self.host.live().health().mark()?.index;
        let transfer = &self.progress.lock().transfer;
        let was_durable = transfer.state == TransferState::Durable.name();
        let state = if was_durable { TransferState::Installed } else { TransferState::Superseded };
        (applied >= transfer.index).then_some(state)
    }

    /// Returns the view to pull from, and reuses the previous view if possible. A new view costs a
    /// comparison of all ranges, so while no member responds, the pull waits for the old view. It
    /// does not wait for a member that lags behind that view: without this node, there may be no
    /// quorum to commit the view's entry there.
    async fn open_view(&self) -> Result<SourceView, Stop> {
        let host = &self.host;
        let old = self.progress.lock().view;
        if let Some(view) = old {
            let wrong = self.plan.lock().wrong_sources.clone();
            let mut nodes = views::others(host);
            nodes.retain(|node| !wrong.contains(node));
            match views::confirm(host, view, &nodes, 1).await {
                Err(Stop::Retry(failure)) if views::is_lacking(&failure) || !wrong.is_empty() => {}
                confirmed => return confirmed.map(|()| view),
            }
        }
        let shared = views::open_shared(host, 1).await;
        let offer = host.live().transfer().notes().offer.clone();
        let view = match (shared, offer) {
            (Err(Stop::Retry(_)), Some(offer)) => views::open_stale(host, &offer).await?,
            (shared, _) => shared?,
        };
        *self.plan.lock() = Plan::new();
        self.progress.lock().view = Some(view);
        Ok(view)
    }

    /// Gives the complete state to the Raft core.
    pub fn hand_over(&self, view: SourceView, staged: Arc<dyn StagedState>) -> Result<(), Stop> {
        let meta = describe(view.snapshot_id(), &*staged, self.host.features())
            .map_err(|error| Stop::GiveUp(error.into()))?;
        fault::point(Point::RangesDurable);
        let mut progress = self.progress.lock();
        progress.come_to_rest(&TransferState::Durable);
        progress.publish(&self.host);
        progress.save(&self.host);
        info!(self.host.logger(), "a pulled snapshot is durable"; "snapshot" => %meta.id,
            "index" => meta.index, "bytes" => progress.transfer.total_bytes,
            "received_bytes" => progress.transfer.received_bytes);
        self.host.live().transfer().notes().durable = Some((meta.clone(), staged));
        self.host.report(Input::SnapshotDurable(meta));
        Ok(())
    }

    fn end(self, state: &TransferState) {
        let host = self.host.clone();
        let view = self.progress.lock().view;
        self.close(state);
        host.live().transfer().notes().reopen();
        if let (TransferState::Failed(reason), Some(view)) = (state, view) {
            host.report(Input::PullFailed {
                id: view.snapshot_id(),
                index: view.index,
                reason: reason.clone(),
            });
        }
    }

    /// Gives up on ranges, and passes the last offer to the receiver of files. If there is no
    /// offer, the leader sends one as soon as the progress reports have ceased.
    fn give_up(self, failure: &Failure) {
        let host = self.host.clone();
        warn!(host.logger(), "pulling the files of a snapshot instead of key ranges"; "because" => &failure.message);
        self.close(&TransferState::Superseded);
        let mut notes = host.live().transfer().notes();
        notes.choose(Choice::FilesAfterRanges, &failure.message);
        notes
            .offer
            .clone()
            .into_iter()
            .for_each(|offer| host.tell_receiver(receiver::Input::Offer(offer)));
    }

    pub fn close(self, state: &TransferState) {
        let Running { host, progress, staged, .. } = self;
        let mut progress = progress.into_inner();
        progress.come_to_rest(state);
        progress.transfer.finished_unix_ms = host.local_time().unix.as_millis().max(1);
        progress.publish(&host);
        let durable = {
            let mut notes = host.live().transfer().notes();
            notes.ending = None;
            notes.durable.take()
        };
        drop((staged, durable));
        progress.save(&host);
        fault::point(Point::RangesDoomed);
        remove_staged(&host);
    }
}

/// Whether the round trip to `node` is long. A busy machine or a new connection can delay a single
/// call, so all `PROBES` calls must be slow.
async fn is_far(host: &Arc<dyn Host>, node: NodeId) -> bool {
    let call = ScrubCall { kind: Some(CallKind::Release(true)), ..ScrubCall::default() };
    for _ in 0..PROBES {
        let began = host.instant();
        let is_answered = host.call(node, call.clone()).await.is_ok();
        if !is_answered || host.instant() - began < host.options().ranges.far_round_trip {
            return false;
        }
    }
    true
}

/// Whether this node knows the source of the current offer. A node without a state may know only
/// members that have left. An offer has the address of its source, so the snapshot's files can be
/// pulled even then.
fn knows_source_of_offer(host: &Arc<dyn Host>) -> bool {
    let offer = host.live().transfer().notes().offer.clone();
    let source = offer.and_then(|offer| Some(offer.reference.sources.first()?.node));
    source.is_none_or(|source| host.nodes().contains(&NodeId(source)))
}

/// Removes the staged state. If that fails, what remains is the starting point of the next pull, or
/// is removed at the next start.
fn remove_staged(host: &Arc<dyn Host>) {
    if let Err(error) = host.disk().range_staging().remove_state() {
        warn!(host.logger(), "staged ranges stay on the disk"; "error" => %error);
    }
}
