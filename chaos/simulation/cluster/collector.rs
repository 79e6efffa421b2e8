//! Runs a node's collector, which looks for garbage and proposes a step.

use anyhow::Result;
use ratoon_core::raft::{Answer, Input};
use ratoon_core::replica::Collector;
use ratoon_core::state::Step;
use ratoon_core::storage::StateStorage;
use ratoon_core::types::{Failure, NodeId, Reply};

use super::calls::Origin;
use super::machine::MachineEvent;
use super::{Ask, World};

impl World {
    pub(super) fn collect(&mut self, node: NodeId) -> Result<()> {
        let now_us = self.now_us;
        let machine = self.machine_mut(node);
        let now = machine.now(now_us);
        let (taint, process) = (machine.disk.taint, machine.alive());
        let step = match process.live.current() {
            None => None,
            Some((_, db)) => {
                let now_ms = process.commit_clock.now(now).monotonic_ms;
                let role = process.core.status().role;
                let step = process.collector.next(role, &*db.view(), now_ms);
                if taint.differs { step.unwrap_or(None) } else { step? }
            }
        };
        let Some(step) = step else {
            let pause_ms = process.collector.pause_ms(None);
            self.push_machine(node, pause_ms * 1_000, MachineEvent::Collect);
            return Ok(());
        };
        process.step_began_us = now_us;
        self.figures.times_proposed += u64::from(step == Step::Time);
        self.trace.describe(now_us, node, || format!("collects: {step:?}"));
        let request = Collector::request(step);
        let process = self.machine_mut(node).alive();
        let request_id = process.add_request(Origin::Collector, Ask::Request(request.clone()));
        self.report(node, Input::Client { request_id, request, forwarded: true });
        Ok(())
    }

    pub(super) fn step_answered(&mut self, node: NodeId, result: &Result<Answer, Failure>) {
        if let Ok(Answer::Applied(_, Reply::Purged { rows, .. })) = result {
            self.figures.garbage_steps += 1;
            self.figures.rows_collected += rows;
        }
        let now_us = self.now_us;
        let process = self.machine_mut(node).alive();
        let took_ms = (now_us - process.step_began_us) / 1_000;
        let pause_ms = process.collector.pause_ms(Some((result, took_ms)));
        self.push_machine(node, pause_ms * 1_000, MachineEvent::Collect);
    }
}
