//! The scenario `demo`, and its result in a few sentences.
//!
//! A far node gets the state twice, in the two ways that ratoon has. First it is new, and pulls the
//! chunks of a stored snapshot. Then it is away for too long for the Raft log, and pulls only the
//! key ranges that differ.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ratoon_cli::node_commands::steps::LinkFlags;
use ratoon_core::replica::Method;
use ratoon_harness::measure::shown;
use ratoon_harness::{NodeNumber, Role};
use ratoon_model::limits::MIB;
use ratoon_snapshot_proto::TransferState;

use super::audit::wait_for_pins;
use super::checks::Minimum;
use super::cluster::{ChaosCluster, INITIAL_NODES, LONG_TIMEOUT};
use super::controls::{Controls, Done};
use super::dataset;
use super::kind::{self, Kind};
use super::monitor::Transfer;
use super::plan::{Faults, Plan};
use super::report::Report;
use super::scenario::AWAY_FIRST;
use super::timeline::seconds;

pub const NAME: &str = "demo";
/// The bandwidth between the far node and each member.
pub(super) const BITS_PER_SECOND: u64 = 20_000_000;
/// About how long the demo takes besides the first pull.
pub(super) const FAULTS_TIME: Duration = Duration::from_secs(40);

/// The far node. Its id equals its number.
const FAR: NodeNumber = INITIAL_NODES + 1;
const DATASET_BYTES: u64 = 64 * MIB as u64;
/// What the others write while the far node is away.
const DIFFERENCE_BYTES: u64 = 32 * MIB as u64;
/// Long enough for the check that writes continue during a fault.
const ABSENCE: Duration = Duration::from_secs(8);
/// Left to itself, a node this far away would pull key ranges from the start.
const BY_CHUNKS: &str = "snapshot.method=files";
const BY_CHOICE: &str = "snapshot.method=auto";

pub(super) fn plan() -> Plan {
    Plan {
        name: NAME.to_owned(),
        about: "a far node pulls a snapshot through cuts and kills, and later only the difference"
            .to_owned(),
        nodes: INITIAL_NODES,
        dataset_bytes: DATASET_BYTES,
        data: None,
        settings: vec![BY_CHUNKS.to_owned()],
        minimum: Minimum { writes: 1_000, faults: 6, installed: 2, resumes_of_one: 4 },
        faults: Faults::Demo,
    }
}

pub(super) async fn run(cluster: &mut ChaosCluster) -> Result<()> {
    let controls = Controls::new(cluster);
    let story = async {
        join(&controls).await?;
        stay_away(&controls).await?;
        return_for_the_difference(&controls).await
    };
    controls.supervised(story).await
}

async fn join(controls: &Controls<'_>) -> Result<()> {
    let link = LinkFlags {
        bits_per_second: Some(BITS_PER_SECOND),
        delay: Some(Duration::from_millis(25)),
        loss: Some(2.0),
    };
    // As a fourth voter, it would leave no quorum when it is behind and another node dies.
    controls.add(link, Role::Learner).await?;

    // A cut outlasts the idle timeout, even on a busy machine, so it breaks the connections.
    step(controls, "cut 4 --at-progress 15% --for 4.5s").await?;
    step(controls, "kill 4 --at-progress 30% --for 1.5s").await?;
    step(controls, "cut 4 --at-progress 50% --for 4.5s").await?;
    step(controls, "kill source --at-progress 70% --for 1.5s").await?;
    step(controls, "wait").await?;
    expect_stored(&mut *controls.cluster().await, Method::Files).await
}

async fn stay_away(controls: &Controls<'_>) -> Result<()> {
    // A pin would keep the log for the node, which would then need no snapshot.
    wait_for_pins(&mut *controls.cluster().await).await?;
    step(controls, "kill 4").await?;

    let mut cluster = controls.cluster().await;
    let difference = shown(DIFFERENCE_BYTES);
    cluster.timeline.note(format!("while it is away, the others write {difference}"));
    let writing = dataset::write(&mut cluster, AWAY_FIRST, DIFFERENCE_BYTES);
    let (written, ()) = tokio::join!(writing, tokio::time::sleep(ABSENCE));
    written?;

    cluster.timeline.note("the others compact their Raft logs");
    for number in 1..=INITIAL_NODES {
        cluster.client_of(number).with_timeout(LONG_TIMEOUT).compact_log().await?;
    }
    Ok(())
}

async fn return_for_the_difference(controls: &Controls<'_>) -> Result<()> {
    let mut cluster = controls.cluster().await;
    let settings = &mut cluster.node_mut(FAR).settings;
    settings.retain(|setting| setting != BY_CHUNKS);
    settings.push(BY_CHOICE.to_owned());
    drop(cluster);
    step(controls, "restart 4").await?;

    wait_for_ranges(&mut *controls.cluster().await, DIFFERENCE_BYTES / 3).await?;
    let killed = step(controls, "kill source").await?;
    step(controls, "wait").await?;

    let mut cluster = controls.cluster().await;
    expect_stored(&mut cluster, Method::Ranges).await?;
    let source = killed.node.and_then(|id| cluster.number_of(id)).context("no source died")?;
    cluster.abandon(source).await
}

async fn step(controls: &Controls<'_>, text: &str) -> Result<Done> {
    let step = text.parse().map_err(anyhow::Error::msg)?;
    controls.run(&step).await.with_context(|| format!("`{text}`"))
}

/// Waits until this many bytes of key ranges have arrived. A step's `--at-progress` would also count the
/// ranges that are equal.
async fn wait_for_ranges(cluster: &mut ChaosCluster, bytes: u64) -> Result<()> {
    let arrival = cluster.wait_for("key ranges", async |cluster| {
        let pull = cluster.pull_progress(FAR).await.ok()??.newest;
        let is_by_ranges = pull.method == Method::Ranges.name();
        let has_arrived = pull.received_bytes >= bytes || pull.finished_unix_ms != 0;
        (is_by_ranges && has_arrived).then_some(pull)
    });
    let pull = arrival.await?;
    ensure!(pull.finished_unix_ms == 0, "the pull has ended before its source could die: {pull:?}");
    Ok(())
}

/// Fails unless the far node has installed a snapshot by this method, and has it in its store.
async fn expect_stored(cluster: &mut ChaosCluster, method: Method) -> Result<()> {
    // A restart would hide this result from the report.
    cluster.monitor.poll(&cluster.timeline).await;

    let client = cluster.client_of(FAR);
    let pulls = client.list_transfers().await?;
    let pull = pulls.iter().find(|pull| pull.receiver == cluster.node(FAR).id);
    let pull = pull.context("the far node reports no pull")?;
    let is_installed = pull.state == TransferState::Installed.name();
    ensure!(is_installed && pull.method == method.name(), "expected {method:?}, found {pull:?}");

    let stored = client.list_snapshots().await?;
    let snapshot = stored.iter().find(|snapshot| snapshot.index == pull.index);
    let snapshot = snapshot.with_context(|| format!("{pull:?} is not in the store"))?;
    let size = shown(snapshot.bytes);
    cluster.timeline.note(format!("node {FAR} has the snapshot of {size} in its own store"));
    Ok(())
}

/// Returns a few sentences if all checks have passed, and otherwise the failed checks.
pub fn summary(report: &Report) -> String {
    let installed = |is_by_ranges: bool| {
        let mut pulls = report.transfers.iter().filter(|pull| pull.is_installed());
        pulls.find(|pull| pull.is_by_ranges == is_by_ranges)
    };
    let has_passed = report.checks.iter().all(|check| check.ok);
    let (Some(chunks), Some(ranges), true) = (installed(false), installed(true), has_passed) else {
        return report.failures();
    };

    let took = |pull: &Transfer| pull.ended_seconds - pull.began_seconds;
    let during_chunks = |kinds: &[Kind]| {
        let early =
            report.faults.iter().filter(|fault| seconds(fault.began_us) < chunks.ended_seconds);
        early.filter(|fault| kinds.iter().any(|kind| kind.name == fault.kind)).count()
    };
    let slowest_ms = report.course.latencies.iter().map(|of| of.max_ms).fold(0.0, f64::max);
    format!(
        "\nA MsgSnapshot of {message} offered a new node a snapshot of {size}. It pulled the chunks in {chunks_took:.0} s.\n\
         {cuts} cuts of the link and {kills} kills, of both ends, interrupted it. It resumed {resumes} times, and wasted {wasted}.\n\
         After an absence, it pulled only the key ranges that differed: {difference} of {new_size}, in {ranges_took:.0} s.\n\
         Its busiest source died for good in the middle, and the other two took over.\n\
         Meanwhile, clients sent {operations} reads and writes. {unanswered} got no answer. The slowest took {slowest:.1} s.\n\
         No acknowledged write was lost, and the remaining nodes hold the same data: {checks} checks passed.",
        message = shown(chunks.message_bytes),
        size = shown(chunks.total_bytes),
        chunks_took = took(chunks),
        cuts = during_chunks(&[kind::CUT]),
        kills = during_chunks(&[kind::KILL_ONE, kind::KILL_SOURCE]),
        resumes = chunks.resumes,
        wasted = shown(chunks.resent_bytes + chunks.discarded_bytes),
        difference = shown(ranges.received_bytes),
        new_size = shown(ranges.total_bytes),
        ranges_took = took(ranges),
        operations = report.totals.operations,
        unanswered = report.totals.unanswered,
        slowest = slowest_ms / 1e3,
        checks = report.checks.len(),
    )
}

#[cfg(test)]
mod tests {
    use super::super::checks::Check;
    use super::super::report::{Totals, Verdict};
    use super::*;

    fn report(is_lost: bool) -> Report {
        let check = |name: &str, ok| Check { name: name.to_owned(), ok, detail: String::new() };
        let pull = |is_by_ranges| Transfer {
            state: "Installed".to_owned(),
            is_by_ranges,
            message_bytes: 213,
            ..Transfer::default()
        };
        Report {
            scenario: NAME.to_owned(),
            verdict: if is_lost { Verdict::Failed } else { Verdict::Passed },
            checks: vec![check("digests are equal", true), check("nothing is lost", !is_lost)],
            transfers: vec![pull(false), pull(true)],
            totals: Totals { unanswered: 74, ..Totals::default() },
            ..Report::default()
        }
    }

    #[test]
    fn a_run_that_passed_shows_the_size_of_the_message_and_the_unanswered_requests() {
        let text = summary(&report(false));
        assert!(
            text.contains("MsgSnapshot of 213 B") && text.contains("74 got no answer"),
            "{text}"
        );
    }

    #[test]
    fn a_failed_check_replaces_all_good_news() {
        let text = summary(&report(true));
        assert!(text.contains("BROKEN nothing is lost"), "{text}");
        assert!(!text.contains("was lost") && !text.contains("digests"), "{text}");
    }
}
