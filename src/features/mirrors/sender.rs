//! Runs a push from the state of a node: once for a client that waits, or continuously for a mirror.
//!
//! `push.rs` does the sending. Concurrently, a `Reporter` copies what the push knows into the
//! sender's replicated row, from which every node derives status and health.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use ratoon_api::backoff::Backoff;
use ratoon_api::parse::milliseconds;
use ratoon_files::{ChunkSource, Packs, chunks_of};
use ratoon_jobs::host::{Clock, Host, Job, JobStep, Priority, Remote, Supervised, Task, markers};
use ratoon_model::proto::internal::v1::ReportPush;
use ratoon_model::proto::{failure_from_proto, failure_to_proto, v1};
use ratoon_model::types::{
    Code, Command, Consistency, Failure, Index, Instant, RegisteredClient, Request, Retry, Revision,
};
use ratoon_store::read;

use super::BACKOFF;
use super::connection::{Connection, from_remote};
use super::heartbeat::PushRest;
use super::push::{Push, PushSource, PushStatus};
use super::serve::{prepare_as, read_pages, read_pushed_pages};
use super::state::messages::{Page, PageRequest, Row};
use super::state::{self, PushTarget};

/// How often the reporter checks the status. A new state or failure is reported within this time.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between reports if only the progress has changed.
const REPORT_INTERVAL: Duration = Duration::from_secs(4);
const LAST_REPORT_ATTEMPTS: usize = 5;

/// The state of a node, as the source of a push.
pub struct NodeSource {
    packs: Packs,
    driver: Driver,
    /// The id of the source, which distinguishes it from later scopes with the same name.
    scope_id: u64,
    target: PushTarget,
    connection: Connection,
    /// Only for a mirror.
    rest: Option<PushRest>,
}

/// On whose behalf a node pushes.
enum Driver {
    Client(Box<RegisteredClient>),
    Mirror { started_index: Index },
}

/// A one-time copy, which runs as long as its client waits.
pub struct SinglePush {
    host: Arc<dyn Host>,
    target: PushTarget,
    pub push: Push<NodeSource>,
    /// Reports the status to the push's row.
    reporter: Reporter,
}

/// The leader's job for a mirror in another cluster.
pub struct PushedMirror {
    host: Arc<dyn Host>,
    target: PushTarget,
    started_index: Index,
    /// The push, and the task of its reporter. None until the push's row has been read.
    running: Option<(Push<NodeSource>, Task<()>)>,
}

impl SinglePush {
    /// Checks that the options are valid and the source exists. It does not call the receiver yet.
    pub async fn new(
        host: Arc<dyn Host>,
        client: RegisteredClient,
        request: v1::PushRequest,
    ) -> Result<Self, Failure> {
        let options = v1::StartReplicationRequest {
            remote: String::new(),
            ..request.replication.unwrap_or_default()
        };
        if options.mirror {
            let message = "Push makes one copy; StartPush starts a mirror";
            return Err(Failure::new(Code::InvalidArgument, message));
        }
        // The plan is made only to validate the options.
        (host.features().plan)(Command::StartReplication(options.clone()))?;
        let target = PushTarget::parse(&request.remote, &options.scope)?;
        // Read the source once first: a source that does not exist must not make the target
        // read-only.
        let probe = PageRequest {
            scope: options.source.clone(),
            revision: options.revision.clone(),
            ..PageRequest::default()
        };
        let state = host.view(Consistency::Linearizable).await?;
        let index = read_pages(&state, &probe)?[0].index;
        let scope_id = read::scope_id(&*state.view, &options.source.parse()?)?;
        drop(state);

        let principal = client.principal();
        let source = NodeSource::new(&host, Driver::Client(Box::new(client)), scope_id, &target);
        let mut push = Push::new(source, options.clone())?;
        if options.revision.is_some() {
            push.pin_revision(&Revision::Index(index));
        }
        let start = v1::StartPushRequest {
            remote: request.remote,
            replication: Some(options),
            ..Default::default()
        };
        let request = Request { session: None, client: Some(principal), command: start.into() };
        let started_index = host.commit(request).await?.index;
        let reporter = Reporter::new(&host, &target, started_index, &push);
        Ok(SinglePush { host, target, push, reporter })
    }

    /// Returns a function that shows the status of the receiver's replication with the last
    /// failure, even while the push runs.
    pub fn observer(&self) -> impl Fn() -> v1::Replication + Send + Sync + use<> {
        let status = self.push.status();
        move || status.lock().shown()
    }

    /// Runs the push as a job of its node, until it is complete or cannot succeed.
    pub async fn run(self) -> Result<(), Failure> {
        let reporting = self.reporter.clone().spawn();
        let subject = self.target.to_string();
        let mut job = Supervised::new(self.host, &super::hooks::PUSH, subject, self.push);
        let result = loop {
            match job.step().await {
                Ok(JobStep::Finished) => break Ok(()),
                Err(failure) if failure.retry == Retry::Never => break Err(failure),
                Ok(_) | Err(_) => {}
            }
        };
        drop(reporting);
        self.reporter.report_end().await;
        result
    }
}

impl PushedMirror {
    pub fn new(host: Arc<dyn Host>, target: PushTarget, started_index: Index) -> PushedMirror {
        PushedMirror { host, target, started_index, running: None }
    }

    async fn begin(&mut self) -> Result<(Push<NodeSource>, Task<()>), Failure> {
        let PushedMirror { host, target, started_index, .. } = self;
        markers::wait_for_original(host).await?;
        let state = host.view(Consistency::Linearizable).await?;
        let row = state::push_row(&*state.view, target, *started_index)?;
        let driver = Driver::Mirror { started_index: *started_index };
        let mut options = row.options.unwrap_or_default();
        let scope = options.source.parse()?;
        options.writers = state::writers_of(&*state.view, &scope)?;
        let rest = Some(PushRest::new(host, &scope, target));
        let source = NodeSource { rest, ..NodeSource::new(host, driver, row.scope_id, target) };
        let mut push = Push::new(source, options)?;
        // Starting the replication again would undo what the receiver's operator has decided since,
        // or overwrite again.
        if row.is_accepted {
            push.skip_start(row.failure.map(failure_from_proto));
        }
        let reporting = Reporter::new(host, target, *started_index, &push).spawn();
        Ok((push, reporting))
    }
}

#[async_trait]
impl Job for PushedMirror {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        match &mut self.running {
            Some((push, _)) => push.step().await,
            None => {
                self.running = Some(self.begin().await?);
                Ok(JobStep::Worked { pause: Duration::ZERO })
            }
        }
    }

    fn backoff(&self) -> Backoff {
        BACKOFF
    }
}

impl NodeSource {
    fn new(host: &Arc<dyn Host>, driver: Driver, scope_id: u64, target: &PushTarget) -> NodeSource {
        NodeSource {
            packs: Packs::new(host.clone()),
            driver,
            scope_id,
            target: target.clone(),
            connection: Connection::default(),
            rest: None,
        }
    }

    /// Removes the files whose content is lost from a page. It reads every file of the page,
    /// because a corrupt pack may still have all chunks of some files.
    async fn skip_lost_files(&self, page: &mut Page) -> Result<(), Failure> {
        for row in std::mem::take(&mut page.rows) {
            match self.verify_content(&row).await {
                Ok(()) => page.rows.push(row),
                Err(Failure { code: Code::Corrupt, message, .. }) => {
                    slog::warn!(self.packs.host.logger(), "a mirror skips a file whose content is lost";
                        "mirror" => %self.target, "reason" => message);
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(())
    }

    async fn verify_content(&self, row: &Row) -> Result<(), Failure> {
        let mut unread = chunks_of(&row.content_type, row.value.as_deref().unwrap_or_default())?;
        while let Some(next) = unread.pop() {
            let chunks = self.packs.read(&[next]).await?;
            for list in chunks.iter().filter(|chunk| chunk.reference.is_list()) {
                unread.extend(list.children());
            }
        }
        Ok(())
    }
}

#[async_trait]
impl PushSource for NodeSource {
    fn clock(&self) -> &dyn Clock {
        &*self.packs.host
    }

    async fn receiver(&mut self) -> Result<Arc<dyn Remote>, Failure> {
        let host = &self.packs.host;
        // A client that has lost a permission must ask again.
        if let Driver::Client(client) = &self.driver {
            let confirmed = host.register().confirm(client, host.now());
            confirmed.map_err(|failure| Failure { retry: Retry::Never, ..failure })?;
        }
        self.connection.remote(host, self.target.remote.as_str()).await
    }

    async fn pages(&self, mut request: PageRequest) -> Result<Vec<Page>, Failure> {
        let host = &self.packs.host;
        let mut hold = None;
        let state = match &self.driver {
            Driver::Client(client) => {
                prepare_as(host, Some(client), &mut request).await?;
                host.view(Consistency::Stale { min_index: 0 }).await?
            }
            Driver::Mirror { started_index } => {
                // A dropped mirror must not set its slot again.
                state::push_row(&*host.state()?, &self.target, *started_index)?;
                request.slot = self.target.slot().to_string();
                // The push's row reports the lag. If the slot were marked as a mirror's, it would
                // report the lag a second time.
                request.is_mirror = false;
                prepare_as(host, None, &mut request).await?;
                request.is_mirror = true;
                let state = host.view(Consistency::Stale { min_index: 0 }).await?;
                hold = state::push_row(&*state.view, &self.target, *started_index)?.hold;
                state
            }
        };

        // The receiver can prolong a push, and meanwhile another scope may take the name of its
        // source.
        let scope_id = read::scope_id(&*state.view, &request.scope.parse()?)?;
        if scope_id != self.scope_id {
            let message = format!("{} was replaced during the push", request.scope);
            let hint = "run the same command again at the source";
            return Err(Failure::new(Code::Diverged, message).hint(hint));
        }

        let mut pages = read_pushed_pages(&state, &request, hold)?;
        drop(state);
        if hold.is_some_and(|hold| hold.index < hold.skips_until) {
            for page in &mut pages {
                self.skip_lost_files(page).await?;
            }
        }
        Ok(pages)
    }

    fn chunks(&self) -> &dyn ChunkSource {
        &self.packs
    }

    fn rate(&self) -> u64 {
        self.packs.host.bulk_rate()
    }

    async fn throttle(&self, bytes: usize) {
        self.packs.host.throttle(bytes).await;
    }

    fn rest(&mut self) -> Option<&mut PushRest> {
        self.rest.as_mut()
    }

    fn of_receiver(&self, failure: Failure) -> Failure {
        from_remote(self.target.remote.as_str())(failure)
    }
}

#[derive(Clone)]
struct Reporter {
    host: Arc<dyn Host>,
    target: PushTarget,
    started_index: Index,
    status: Arc<Mutex<PushStatus>>,
}

impl Reporter {
    fn new(
        host: &Arc<dyn Host>,
        target: &PushTarget,
        started_index: Index,
        push: &Push<NodeSource>,
    ) -> Reporter {
        Reporter {
            host: host.clone(),
            target: target.clone(),
            started_index,
            status: push.status(),
        }
    }

    /// Runs the reporter in its own task, because one round of a push can take hours.
    fn spawn(self) -> Task<()> {
        self.host.clone().spawn(Priority::Normal, self.report_changes())
    }

    /// Copies the status to the push's row whenever it changes. It writes nothing in between, so
    /// the Raft log of an offline site does not grow.
    async fn report_changes(self) -> Result<(), Failure> {
        let mut reported = PushStatus::default();
        let mut due_at = Instant::ZERO;
        loop {
            self.host.sleep(CHECK_INTERVAL).await;
            let status = self.status.lock().clone();
            let has_progress = status.contact_at != reported.contact_at;
            let is_due = has_progress && self.host.instant() >= due_at;
            if !is_due && status.has_state_of(&reported) {
                continue;
            }
            match self.report(status.clone()).await {
                Ok(()) => {
                    reported = status;
                    due_at = self.host.instant() + REPORT_INTERVAL;
                }
                // The row is gone, or belongs to a later push.
                Err(failure) if failure.code == Code::ConditionFailed => return Ok(()),
                // The next check retries.
                Err(_) => {}
            }
        }
    }

    /// Reports the final status. If this fails, the row shows a push that has stopped, until the
    /// next push succeeds.
    async fn report_end(&self) {
        let status = self.status.lock().clone();
        for _ in 0..LAST_REPORT_ATTEMPTS {
            match self.report(status.clone()).await {
                Err(failure) if failure.retry != Retry::Never => {
                    self.host.sleep(CHECK_INTERVAL).await
                }
                _ => return,
            }
        }
    }

    async fn report(&self, status: PushStatus) -> Result<(), Failure> {
        let report = ReportPush {
            remote: self.target.remote.to_string(),
            scope: self.target.scope.to_string(),
            started_index: self.started_index,
            is_accepted: status.is_accepted,
            replication: status.replication,
            silence_ms: milliseconds(self.host.instant() - status.contact_at),
            failure: status.failure.as_ref().map(failure_to_proto),
            delivered_index: status.delivered_index,
        };
        self.host.commit(Command::from(report)).await.map(drop)
    }
}
