//! The test clients that work during the faults, and the verdict on everything that was observed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, ensure};
use ratoon_client::{Client, v1};
use ratoon_history::Outcome;
use ratoon_model::types::{Failure, Name};
use tokio_util::task::AbortOnDropHandle;

use super::checks::{self, Finding, Minimum, Observations, check_all};
use super::clones::CloneClient;
use super::cluster::ChaosCluster;
use super::course::{Course, latencies_over_time};
use super::kind::Quorum;
use super::load::{COLLECTION, Load, NAMESPACE};
use super::monitor::{Peak, Transfer};
use super::report::{Report, Totals, Unchecked, latencies, recoveries};
use super::timeline::seconds;
use super::{artifacts, dataset, user_data};

/// The server logs contain these strings only if the product has a bug.
const DEFECTS: [&str; 4] = ["panicked at", " CRIT ", "this is a bug", "Assertion `"];
/// The limit for the resident memory of one node. The memory is bounded by settings and limits,
/// whatever the size of the state.
const MEMORY_BYTES_MAX: u64 = 1 << 30;
/// Disk space of one node that does not grow with the dataset.
const DISK_BYTES_FIXED: u64 = 256 << 20;
/// The clients work at least this long after the last fault, so that each kind of request has its turn.
const HEALTHY_LOAD_MIN: Duration = Duration::from_secs(1);

pub struct Audit {
    load: Load,
    clones: CloneClient,
    began_us: u64,
    /// When the clients have stopped early.
    stopped_us: Option<u64>,
    _monitoring: AbortOnDropHandle<()>,
}

/// What a run adds to the checks that all runs have.
#[derive(Default)]
pub struct Scope {
    pub minimum: Minimum,
    /// The cluster also has a user's data or clients, of unknown size.
    pub has_user: bool,
    /// The user has changed settings of Raft, so an election may take any time.
    pub has_own_timing: bool,
    pub findings: Vec<Finding>,
    pub unchecked: Vec<Unchecked>,
    /// Write the history of the clients even if the run passes.
    pub keeps_history: bool,
}

impl Audit {
    /// Creates the namespace of the test clients. What an earlier audit has left there is deleted.
    pub async fn prepare(admin: &Client) -> Result<()> {
        let collections = admin.list_collections(None).await?;
        let names = collections.into_iter().filter_map(|collection| collection.name);
        let names: Vec<String> = names
            .filter(|name| name.namespace == NAMESPACE)
            .map(|name| format!("{NAMESPACE}/{}", name.name))
            .collect();
        ensure!(
            names.is_empty() || names.iter().any(|name| name == COLLECTION),
            "they need the namespace {NAMESPACE}, which has collections of yours"
        );
        Audit::clean_up(admin).await?;

        // As a clone, the namespace is disposable: what the clients do in it goes to the part of the
        // audit log for clones, and displaces none of the user's entries.
        let empty = format!("{NAMESPACE}-{}", UNIX_EPOCH.elapsed()?.as_millis());
        let empty = Name::parse("namespace", &empty)?;
        let clone = v1::CreateCloneRequest {
            source: empty.to_string(),
            target: NAMESPACE.to_owned(),
            ..Default::default()
        };
        admin.create_namespace(&empty).await?;
        let cloned = admin.call(clone).await;
        admin.drop_namespace(&empty).await?;
        cloned?;

        admin.create_collection(&COLLECTION.parse()?).await?;
        Ok(())
    }

    /// Deletes the namespace of the test clients.
    pub async fn clean_up(admin: &Client) -> Result<(), Failure> {
        if admin.list_namespaces().await?.iter().any(|known| known.name == NAMESPACE) {
            let name = NAMESPACE.to_owned();
            admin
                .call(v1::DropNamespaceRequest {
                    name,
                    recursive: true,
                    purge: true,
                    session: None,
                })
                .await?;
        }
        Ok(())
    }

    /// Starts the test clients. Call `prepare` first.
    pub fn start(cluster: &mut ChaosCluster) -> Result<Audit> {
        let timeline = cluster.timeline.clone();
        let profile = cluster.profile()?;
        Ok(Audit {
            load: Load::start(&profile, timeline.clone(), &mut cluster.random.fork())?,
            clones: CloneClient::start(&profile, timeline.clone(), cluster.random.fork()),
            began_us: timeline.now_us(),
            stopped_us: None,
            _monitoring: cluster.monitor.start(timeline),
        })
    }

    /// Stops the clients once they have worked for this time, because their history is kept in memory.
    pub fn limit_clients(&mut self, cluster: &ChaosCluster, limit: Duration) {
        let now_us = cluster.timeline.now_us();
        if self.stopped_us.is_none() && Duration::from_micros(now_us - self.began_us) >= limit {
            self.stopped_us = Some(now_us);
            self.load.stop();
            self.clones.stop();
            cluster
                .timeline
                .note("the test clients stop; after a check, the next step starts new ones");
        }
    }

    /// Repairs everything, waits until the cluster is healthy, stops the clients, and checks what was
    /// observed. Errors become failed checks, so that every run gets a verdict.
    pub async fn finish(self, cluster: &mut ChaosCluster, mut scope: Scope) -> Report {
        let Audit { began_us, stopped_us, .. } = self;
        let mut observations = self.observe(cluster, &mut scope).await;
        if let Some(stopped_us) = stopped_us {
            let unobserved =
                observations.faults.iter_mut().filter(|fault| fault.ended_us > Some(stopped_us));
            unobserved.for_each(|fault| fault.quorum = Quorum::Unknown);
            let why =
                format!("the test clients stopped after {:.0} s", seconds(stopped_us - began_us));
            scope.unchecked.push(Unchecked::new("reads and writes during later faults", why));
        }
        scope.unchecked.extend(inapplicable(cluster, scope.has_user));
        if scope.has_own_timing {
            scope
                .unchecked
                .push(Unchecked::new(checks::PROGRESS, "you have changed settings of Raft"));
        }
        let mut checks = Vec::new();
        for finding in check_all(&observations).into_iter().chain(scope.findings) {
            let is_exempt = |name: &str| scope.unchecked.iter().any(|entry| entry.what == name);
            match finding {
                Finding::Checked(check) if !is_exempt(&check.name) => checks.push(check),
                Finding::Unchecked(entry) if !is_exempt(&entry.what) => scope.unchecked.push(entry),
                _ => {}
            }
        }
        if observations.dataset.written == 0 {
            checks.retain(|check| check.name != checks::DATASET);
        }
        let verdict = Report::verdict_of(&checks);
        let history = &observations.load.history;
        if (scope.keeps_history || checks.iter().any(|check| !check.ok))
            && let Err(error) = artifacts::write_history(history, cluster.directory())
        {
            cluster.timeline.note(format!("{error:#}"));
        }
        Report {
            seconds: seconds(cluster.timeline.now_us() - began_us),
            verdict,
            checks,
            unchecked: scope.unchecked,
            latencies: latencies(history, &observations.faults),
            recoveries: recoveries(history, &observations.faults),
            totals: totals(cluster, &observations).await,
            course: Course {
                progress: cluster.monitor.progress(),
                latencies: latencies_over_time(history),
            },
            transfers: observations.transfers,
            faults: observations.faults,
            events: cluster.timeline.events(),
            ..Report::default()
        }
    }

    async fn observe(self, cluster: &mut ChaosCluster, scope: &mut Scope) -> Observations {
        let repaired = cluster.repair();
        cluster.note_error("repair the cluster", repaired);
        cluster.timeline.end_all(cluster.fault_totals());
        cluster.timeline.note("all faults are repaired; waiting until the cluster is healthy");
        let healthy = cluster.wait_until_healthy().await;
        // An unhealthy cluster fails the checks anyway, so the remaining requests get short timeouts.
        let is_healthy = healthy.is_ok();
        cluster.note_error("at the end", healthy);
        if is_healthy {
            let (ended, ()) =
                tokio::join!(wait_for_transfers(cluster), tokio::time::sleep(HEALTHY_LOAD_MIN));
            cluster.note_error("at the end", ended);
        }

        cluster.timeline.note("stopping the test clients, and reading back what they have written");
        let clones = self.clones.finish().await;
        let acknowledged = self.load.acknowledged();
        let timeout = Duration::from_secs(if is_healthy { 300 } else { 3 });
        let load = self.load.finish(&cluster.client().with_timeout(timeout)).await;
        let dataset = dataset::read(cluster, timeout).await;

        let mut pins = None;
        if is_healthy {
            cluster.timeline.note("comparing the replicas");
            let compared = cluster.compare_digests().await;
            cluster.note_error("compare digests", compared);
            let left = wait_for_pins(cluster).await.err();
            pins = Some(left.iter().map(|error| format!("{error:#}")).collect());
        }
        if is_healthy && scope.has_user {
            scope.findings.push(user_data::check_copies(cluster).await);
        }
        cluster.monitor.poll(&cluster.timeline).await;
        let checked = cluster.check_processes();
        cluster.note_error("at the end", checked);

        // Nodes still report the transfers with which they joined before the clients started.
        let mut transfers = cluster.monitor.transfers();
        transfers.retain(|transfer| !transfer.has_ended_before(seconds(self.began_us)));
        let (log_lines_read, log_lines) = new_defects_in(&mut cluster.logs);
        // The state, stored and staged snapshots of it, and the log including its pinned part.
        let disk = 4 * cluster.dataset.bytes + DISK_BYTES_FIXED;
        Observations {
            load,
            clones,
            acknowledged,
            digests: std::mem::take(&mut cluster.digests),
            transfers,
            faults: cluster.timeline.faults(),
            problems: std::mem::take(&mut cluster.problems),
            log_lines,
            log_lines_read,
            pins,
            peaks: cluster.monitor.peaks(),
            bounds: Peak { memory: MEMORY_BYTES_MAX, disk },
            dataset,
            minimum: scope.minimum,
        }
    }
}

fn inapplicable(cluster: &ChaosCluster, has_user: bool) -> Vec<Unchecked> {
    let mut unchecked = Vec::new();
    if cluster.nodes.len() == 1 {
        unchecked.push(Unchecked::new(checks::DIGESTS, "there is only one node"));
    }
    if has_user {
        let why = "the limit depends on your data";
        unchecked.extend([checks::MEMORY, checks::DISK].map(|name| Unchecked::new(name, why)));
    }
    unchecked
}

async fn wait_for_transfers(cluster: &mut ChaosCluster) -> Result<()> {
    cluster
        .wait_for("the end of all transfers", async |cluster| {
            cluster.monitor.poll(&cluster.timeline).await;
            (!cluster.monitor.transfers().iter().any(Transfer::is_live)).then_some(())
        })
        .await
}

pub(super) async fn wait_for_pins(cluster: &mut ChaosCluster) -> Result<()> {
    cluster
        .wait_for("the release of all pins", async |cluster| {
            let status = cluster.client().status(false).await.ok()?;
            status.nodes.iter().all(|node| node.pins.is_empty()).then_some(())
        })
        .await
}

/// Returns the number of new log lines, and those of them that show a bug in the product.
fn new_defects_in(logs: &mut BTreeMap<PathBuf, usize>) -> (usize, Vec<String>) {
    let mut read = 0;
    let mut found = Vec::new();
    for (log, checked_bytes) in logs {
        let text = std::fs::read(log).unwrap_or_default();
        let unchecked = text.get(std::mem::replace(checked_bytes, text.len())..).unwrap_or(&text);
        for line in String::from_utf8_lossy(unchecked).lines() {
            read += 1;
            if DEFECTS.iter().any(|defect| line.contains(defect)) {
                found.push(format!("{}: {line}", log.display()));
            }
        }
    }
    (read, found)
}

async fn totals(cluster: &mut ChaosCluster, observations: &Observations) -> Totals {
    let operations = &observations.load.history.operations;
    let outcomes =
        operations.iter().map(|operation| operation.ended.as_ref().map(|(_, outcome)| outcome));
    let net = cluster.net.totals();
    // The checks have already reported an unreachable cluster.
    let status = cluster.client().status(false).await.unwrap_or_default();
    Totals {
        operations: operations.len(),
        unanswered: checks::unanswered(&observations.load.history),
        acknowledged: observations.acknowledged,
        unknown: outcomes
            .filter(|outcome| matches!(outcome, None | Some(Outcome::Unknown)))
            .count(),
        proxied_bytes: net.bytes,
        dropped_datagrams: net.dropped_datagrams,
        elections: status.nodes.iter().map(|node| node.elections).max().unwrap_or(0),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_log_line_that_shows_a_defect_is_found_once() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("node-1.log");
        std::fs::write(&log, "data: test_assertions\nthread 'raft' panicked at src/x.rs\n")
            .unwrap();
        let mut logs = BTreeMap::from([(log, 0), (directory.path().join("none"), 0)]);
        let (read, found) = new_defects_in(&mut logs);
        assert_eq!(read, 2);
        assert!(found.len() == 1 && found[0].contains("src/x.rs"), "{found:?}");
        assert_eq!(new_defects_in(&mut logs), (0, Vec::new()));
    }
}
