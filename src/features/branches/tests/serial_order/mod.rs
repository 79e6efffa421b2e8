//! Serializability of large writes: each must have the same result in one entry and in many,
//! concurrently with other writers.
//!
//! The serial order is that of the Raft log, with the whole large write at its last entry.
//! `model.rs` computes it from plain maps, `operations.rs` is the table of large writes, and
//! `checks.rs` compares what every kind of read shows afterwards.

mod checks;
mod model;
mod operations;

use std::collections::{BTreeMap, VecDeque};

use model::{ClientWrite, Content, Values, advanced, client_write, content, values, values_of};
use operations::{OPERATIONS, Operation, Setup};
use proptest::prelude::*;
use ratoon_branches::merge;
use ratoon_model::proto::internal::v1::AdvanceMerge;
use ratoon_model::proto::{failure_from_proto, v1};
use ratoon_testkit::*;

const STEPS_MAX: usize = 200;

#[derive(Clone, Debug)]
struct Case {
    base: Values,
    ours: Values,
    theirs: Values,
    /// What clients write after each entry of the operation.
    writes: Vec<Vec<ClientWrite>>,
}

/// One operation on the collection `c`, with the model beside it.
struct Run<'a> {
    replica: Replica,
    operation: &'a Operation,
    setup: Setup,
    /// What `c` must contain at each index.
    timeline: BTreeMap<Index, Content>,
    /// The refusals for which the operation has had a reason.
    justified: Vec<Code>,
}

impl<'a> Run<'a> {
    fn execute(operation: &'a Operation, case: &Case, step_rows: u32) -> Run<'a> {
        let mut replica = Replica::new();
        let setup = Setup::create(&mut replica, operation, case, step_rows);
        let commands = (operation.commands)(&mut replica, &setup);
        let timeline = [(replica.state.applied(), content(&replica, "c", Revision::Now))].into();
        let mut run = Run { replica, operation, setup, timeline, justified: Vec::new() };
        run.interleave(commands.into(), &case.writes);
        run
    }

    fn expected(&self) -> &Content {
        self.timeline.last_key_value().unwrap().1
    }

    fn interleave(&mut self, mut commands: VecDeque<Command>, writes: &[Vec<ClientWrite>]) {
        let began_index = self.replica.state.applied() + 1;
        let step = Command::from(AdvanceMerge { began_index, is_disk_full: false });
        let mut writes = writes.iter();
        for _ in 0..STEPS_MAX {
            let reply = self.replica.run(commands.pop_front().unwrap_or(step.clone()));
            let outcome = self.outcome(began_index, reply);
            self.check_step(outcome);
            match outcome {
                Some(Ok(_)) => return writes.flatten().for_each(|write| self.write(write, false)),
                Some(Err(_)) => return,
                None => {}
            }
            for write in writes.next().into_iter().flatten() {
                self.write(write, true);
            }
        }
        panic!("the operation does not end");
    }

    /// The number of changed records, or the refusal. None: it is still running.
    fn outcome(
        &self,
        began: Index,
        reply: Result<EncodedResponse, Failure>,
    ) -> Option<Result<u64, Code>> {
        match reply {
            Err(failure) => return Some(Err(failure.code)),
            // The response of a load has only one field, so it counts as running.
            running if is_running(&running) => {}
            done => return Some(Ok(decoded::<v1::MergeResponse>(done).changed)),
        }
        let status = merge::describe_merge(&self.replica.view(), &name("default"), began).unwrap();
        if status.index == 0 {
            return None;
        }
        match status.failure {
            Some(failure) => Some(Err(failure_from_proto(failure).code)),
            None => Some(Ok(status.changed)),
        }
    }

    fn check_step(&mut self, outcome: Option<Result<u64, Code>>) {
        let before = self.expected().clone();
        let effect = (self.operation.effect)(&self.setup, &values_of(&before));
        self.justified.extend(effect.as_ref().err());
        match outcome {
            Some(Ok(changed)) => {
                let values = effect.expect("the operation must be refused");
                let after = advanced(&before, values, self.replica.state.applied());
                assert_eq!(changed, model::changed_keys(&before, &after).len() as u64);
                self.expect(after);
            }
            Some(Err(code)) => {
                assert!(self.justified.contains(&code), "there is no reason for {code:?}");
                self.expect(before);
            }
            None => self.expect(before),
        }
    }

    fn write(&mut self, write: &ClientWrite, is_running: bool) {
        let before = self.expected().clone();
        let reply = self.replica.run(write.command(&before)).map_err(|failure| failure.code);
        if is_running && reply == Err(Code::CollectionBusy) {
            return self.expect(before);
        }
        let effect = write.effect(&before, self.replica.state.applied());
        assert_eq!(reply.as_ref().err(), effect.as_ref().err(), "{write:?}");
        let after = effect.unwrap_or(before.clone());
        let written = model::changed_keys(&before, &after);
        for key in &written {
            match write {
                ClientWrite::Increment(_) => self.setup.incremented.insert(key),
                _ => self.setup.incremented.remove(key),
            };
        }
        if written.iter().any(|key| self.operation.exclusive_keys.contains(key)) {
            self.justified.push(Code::MergeConflict);
        }
        self.expect(after);
    }

    /// The last entry must have left this content.
    fn expect(&mut self, expected: Content) {
        self.replica.write_batch();
        assert_eq!(content(&self.replica, "c", Revision::Now), expected);
        self.timeline.insert(self.replica.state.applied(), expected);
        self.replica.clock_ms += 1;
    }
}

fn case() -> impl Strategy<Value = Case> {
    let writes = prop::collection::vec(prop::collection::vec(client_write(), 0..3), 0..6);
    (values(), prop::option::of(values()), values(), writes).prop_map(
        |(base, ours, theirs, writes)| {
            let ours = ours.unwrap_or(base.clone());
            Case { base, ours, theirs, writes }
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    #[ignore = "slow: make test-all"]
    fn large_writes_beside_other_writers_fit_one_serial_order(
        operation in prop::sample::select(OPERATIONS),
        case in case(),
        small_step_rows in 1..4_u32,
    ) {
        // Otherwise the commit history has nothing to revert.
        prop_assume!(case.base != case.theirs);
        for step_rows in [0, small_step_rows] {
            Run::execute(&operation, &case, step_rows).check_reads();
        }
    }
}
