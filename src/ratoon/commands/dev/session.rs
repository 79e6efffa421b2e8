//! Executes the steps and checks that arrive at the gateway.
//!
//! The test clients start with the first step, and stop at the next check. So a cluster without
//! injected faults has no load, and no namespace that its user has not asked for.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::PathBuf;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use ratoon_cli::failure::CliError;
use ratoon_cli::node_commands::steps::Step;
use ratoon_harness::POLL_INTERVAL;
use ratoon_runner::{
    Audit, ChaosCluster, Check, Controls, Finding, NodeState, Report, Scope, StepError, Unchecked,
};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::sleep;

use super::directory;
use super::gateway::{Gateway, Request};
use crate::commands::chaos::could_not_run;

/// How long the test clients run at most. Their operation history takes about 100 kB of memory per
/// second.
const CLIENTS_TIME_MAX: Duration = Duration::from_secs(15 * 60);

#[derive(Clone, Serialize)]
pub struct DevNode {
    #[serde(flatten)]
    pub state: NodeState,
    pub url: String,
    pub grpc: String,
    pub s3_url: String,
    pub log: PathBuf,
}

pub struct Session<'a> {
    controls: Controls<'a>,
    settings: &'a [(String, String)],
    /// The test clients and their checks. Locked during a check, so that no fault begins then.
    audit: Mutex<Option<Audit>>,
    /// The failures of a check whose caller had disconnected. The next check reports them.
    unheard: Cell<Vec<Check>>,
    /// The HTTP and S3 URLs, by node number. They are read once from the node's settings.
    urls: Mutex<BTreeMap<usize, (String, String)>>,
}

impl<'a> Session<'a> {
    pub fn new(cluster: &'a mut ChaosCluster, settings: &'a [(String, String)]) -> Session<'a> {
        cluster.monitor.expect_packs();
        Session {
            controls: Controls::new(cluster),
            settings,
            audit: Mutex::default(),
            unheard: Cell::default(),
            urls: Mutex::default(),
        }
    }

    /// The nodes that have joined.
    pub async fn nodes(&self) -> Result<Vec<DevNode>, CliError> {
        let states = self.controls.nodes().await;
        let cluster = self.controls.cluster().await;
        let mut urls = self.urls.lock().await;
        let mut nodes = Vec::new();
        for state in states {
            let Some(process) = cluster.nodes.get(&state.number) else { continue };
            if state.id == 0 || !process.is_enrolled() {
                continue;
            }
            if let Entry::Vacant(unknown) = urls.entry(state.number) {
                let config = directory::config(&process.data, self.settings)?;
                let scheme = if config.http.certificate_file.is_empty() { "http" } else { "https" };
                unknown.insert((
                    format!("{scheme}://{}", process.addresses.http),
                    format!("http://{}", config.s3.listen),
                ));
            }
            let (url, s3_url) = urls[&state.number].clone();
            let grpc = process.addresses.api.to_string();
            nodes.push(DevNode { state, url, grpc, s3_url, log: process.log.clone() });
        }
        Ok(nodes)
    }

    /// Handles the requests of the gateway. Returns only if the cluster cannot run.
    pub async fn serve(
        &self,
        gateway: &Gateway,
        mut requests: mpsc::Receiver<Request>,
    ) -> CliError {
        let handling = async {
            let mut running = FuturesUnordered::new();
            loop {
                tokio::select! {
                    Some(request) = requests.recv() => running.push(self.handle(gateway, request)),
                    Some(()) = running.next() => {}
                    else => return CliError::defect("the gateway has stopped"),
                }
            }
        };
        tokio::select! {
            error = self.controls.supervise() => could_not_run(error),
            error = self.keep_current(gateway) => error,
            error = handling => error,
        }
    }

    async fn keep_current(&self, gateway: &Gateway) -> CliError {
        loop {
            match self.nodes().await {
                Ok(nodes) => gateway.publish(nodes),
                Err(error) => return error,
            }
            if let Some(audit) = &mut *self.audit.lock().await {
                audit.limit_clients(&*self.controls.cluster().await, CLIENTS_TIME_MAX);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn handle(&self, gateway: &Gateway, Request { step, mut answer }: Request) {
        let result = match step {
            Some(step) => self.run_step(gateway, &step, &mut answer).await,
            None => self.check(gateway).await.map(|report| {
                if answer.is_closed() {
                    self.unheard
                        .set(report.checks.iter().filter(|check| !check.ok).cloned().collect());
                }
                json!(report)
            }),
        };
        // The caller may have disconnected.
        let _unheard = answer.send(result);
    }

    async fn run_step<T>(
        &self,
        gateway: &Gateway,
        step: &Step,
        caller: &mut oneshot::Sender<T>,
    ) -> Result<Value, StepError> {
        let is_change = !matches!(step, Step::Heal { .. } | Step::Wait { .. });
        if is_change {
            self.start_clients(&mut *self.audit.lock().await).await?;
        }
        // Ctrl-C cancels a step that still waits for its percentage. Once started, a step runs to
        // completion.
        let due = tokio::select! {
            due = self.controls.wait_until_due(step) => due?,
            () = caller.closed() => return Ok(Value::Null),
        };
        if is_change && step.aim().is_some_and(|aim| aim.at.is_some()) {
            // A check may have run meanwhile.
            self.start_clients(&mut *self.audit.lock().await).await?;
        }
        let done = self.controls.execute(step, due).await?;
        let nodes = self.nodes().await.map_err(anyhow::Error::from)?;
        gateway.publish(nodes.clone());
        Ok(json!({"message": done.message, "node": done.node, "nodes": nodes}))
    }

    async fn start_clients(&self, audit: &mut Option<Audit>) -> Result<(), StepError> {
        if audit.is_none() {
            let admin = self.controls.cluster().await.client().clone();
            Audit::prepare(&admin).await.map_err(|error| {
                StepError::Refused(format!("the test clients cannot start: {error:#}"))
            })?;
            *audit = Some(Audit::start(&mut *self.controls.cluster().await)?);
        }
        Ok(())
    }

    async fn check(&self, gateway: &Gateway) -> Result<Report, StepError> {
        let mut audit = self.audit.lock().await;
        let timeline = self.controls.cluster().await.timeline.clone();
        let earlier = timeline.events().len();
        let publishing = async {
            loop {
                let steps = timeline.events().into_iter().skip(earlier).map(|event| event.text);
                gateway.publish_check_steps(steps.collect());
                sleep(POLL_INTERVAL).await;
            }
        };

        let report = tokio::select! {
            report = self.heal_and_check(gateway, &mut audit) => report,
            never = publishing => never,
        };
        gateway.publish_check_steps(Vec::new());
        report
    }

    async fn heal_and_check(
        &self,
        gateway: &Gateway,
        audit: &mut Option<Audit>,
    ) -> Result<Report, StepError> {
        self.controls.heal().await?;
        // The console must find a node for as long as the check takes.
        gateway.publish(self.nodes().await.map_err(anyhow::Error::from)?);
        self.start_clients(audit).await?;
        let settled = self.controls.settle().await;
        let mut cluster = self.controls.cluster().await;
        cluster.note_error("wait for the transfers", settled);
        let unchecked = vec![Unchecked::new(
            "the reads and writes of your own clients",
            "nothing has recorded them",
        )];
        let scope = Scope {
            has_user: true,
            has_own_timing: self.settings.iter().any(|(key, _)| key.starts_with("raft.")),
            findings: self.unheard.take().into_iter().map(Finding::Checked).collect(),
            unchecked,
            ..Scope::default()
        };
        let report =
            audit.take().expect("the clients have started").finish(&mut cluster, scope).await;
        if let Err(failure) = Audit::clean_up(cluster.client()).await {
            cluster
                .timeline
                .note(format!("the data of the test clients stays until the next step: {failure}"));
        }
        cluster.timeline.clear();
        cluster.monitor.clear_progress();
        Ok(Report { scenario: "ratoon dev".to_owned(), ..report })
    }
}
