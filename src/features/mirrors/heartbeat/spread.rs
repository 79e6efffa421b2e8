//! Copies contacts from the other nodes. A heartbeat reaches only one node, but each node shows the
//! status of mirrors, and serves reads that limit their lag.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use ratoon_jobs::host::{Host, Job, JobStep, Priority, Task};
use ratoon_model::kv::View;
use ratoon_model::limits::REPLICATION_HEARTBEAT;
use ratoon_model::proto::internal::v1::{ScrubCall, scrub_call};
use ratoon_model::types::{Failure, Instant, NodeId};
use ratoon_store::StateError;
use ratoon_store::read::contacts::Subject;
use ratoon_store::tables::UPSTREAMS;
use ratoon_watches::tables::SLOTS;

/// How often the contacts of dropped mirrors are forgotten.
const PRUNING_INTERVAL: Duration = Duration::from_mins(1);

pub(crate) struct Spread {
    host: Arc<dyn Host>,
    /// The last call to each node, which returns that node's count of contacts. A node that is down
    /// delays only its own calls.
    calls: BTreeMap<NodeId, Task<u64>>,
    pruning_due: Instant,
}

#[async_trait]
impl Job for Spread {
    async fn step(&mut self) -> Result<JobStep, Failure> {
        let idle = JobStep::Idle { pause: REPLICATION_HEARTBEAT };
        // Other jobs report why a node has no usable state.
        let Ok(view) = self.host.state() else { return Ok(idle) };
        if self.host.instant() >= self.pruning_due {
            self.pruning_due = self.host.instant() + PRUNING_INTERVAL;
            self.host.contacts().retain(&subjects(&*view).collect::<Result<BTreeSet<_>, _>>()?);
        }

        let mut calls = std::mem::take(&mut self.calls);
        if subjects(&*view).next().is_none() {
            return Ok(idle);
        }
        for node in self.host.nodes().into_iter().filter(|node| *node != self.host.id()) {
            let call = match calls.remove(&node) {
                None => self.ask(node, 0),
                Some(mut last) => match (&mut last).now_or_never() {
                    None => last,
                    // After a failure, the node may have restarted, and count from the beginning.
                    Some(count) => self.ask(node, count.unwrap_or(0)),
                },
            };
            self.calls.insert(node, call);
        }
        Ok(idle)
    }
}

impl Spread {
    pub fn new(host: Arc<dyn Host>) -> Spread {
        Spread { host, calls: BTreeMap::new(), pruning_due: Instant::ZERO }
    }

    fn ask(&self, node: NodeId, count: u64) -> Task<u64> {
        let host = self.host.clone();
        let kind = Some(scrub_call::Kind::ContactsAfter(count));
        self.host.spawn(Priority::Normal, async move {
            let contacts = host.contacts();
            let answer = host.call(node, ScrubCall { kind, ..ScrubCall::default() }).await?;
            let new = answer.contacts.unwrap_or_default();
            contacts.merge(new.contacts);
            Ok(new.count)
        })
    }
}

/// All rows that a contact could confirm.
fn subjects(view: &dyn View) -> impl Iterator<Item = Result<Subject, StateError>> {
    let mirrors = UPSTREAMS.scan().rows(view).map(|row| Ok(Subject::mirror(&row?.0)));
    mirrors.chain(SLOTS.scan().rows(view).map(|row| Ok(Subject::slot(&row?.0))))
}
