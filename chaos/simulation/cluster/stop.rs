//! Graceful shutdown of a node, as when the server receives a signal.

use anyhow::Result;
use futures::FutureExt;
use ratoon_core::admin;
use ratoon_core::host::{Host, Priority};
use ratoon_core::replica::Task;
use ratoon_model::types::{NodeId, Role};

use super::Cluster;
use crate::world::Effect;

impl Cluster {
    /// A node, often a leader, begins to shut down. It keeps serving until it has handed over its leadership.
    pub(super) fn stop_some_node(&mut self) {
        let mut nodes = self.members();
        if self.random.chance(500) {
            nodes.retain(|node| {
                let process = self.machine(*node).process.as_ref();
                process.is_some_and(|process| process.core.status().role == Role::Leader)
            });
        }
        if nodes.is_empty() {
            return;
        }
        let node = *self.random.pick(&nodes);
        let Some(host) = self.host(node) else { return };
        let core = &self.machine_mut(node).alive().core;
        let successor = admin::successor(node, core.status(), &core.matched_indexes());
        let own = host.clone();
        let environment = self.environment.clone();
        let stopping = async move {
            if let Some(to) = successor {
                match admin::hand_over(&own.as_host(), to).await {
                    true => environment.lock().figures.handovers += 1,
                    false => environment.lock().figures.handovers_failed += 1,
                }
            }
            own.push(Effect::Stop);
        };
        host.start(Priority::Normal, stopping.boxed());
    }

    /// The workers finish their jobs, the state is flushed, and the process exits. The disk may
    /// fail in each of these steps.
    pub(super) fn finish_stop(&mut self, node: NodeId) -> Result<()> {
        if self.calm {
            return Ok(());
        }
        self.trace.note(self.now_us, node, "stop", []);
        self.drain_workers(node)?;
        if self.is_running(node) {
            self.finish_task(node, &Task::Flush { beyond: u64::MAX })?;
        }
        self.crash_for_a_while(node)
    }
}
