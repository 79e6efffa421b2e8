//! Records what clients did and saw, and checks that this history is linearizable.
//!
//! The simulation and the chaos tests on real processes share the checker, and the seeded random numbers
//! from which both draw their operations and faults.

pub mod linearizable;
pub mod random;

use bytes::Bytes;
use ratoon_model::types::{Index, WriteBatch};

pub type OperationId = usize;

/// The intended effect of an operation.
#[derive(Clone, Debug)]
pub enum Effect {
    Get(Vec<u8>),
    Write(WriteBatch),
}

/// The outcome of an operation for its client.
#[derive(Clone, PartialEq, Debug)]
pub enum Outcome {
    /// Executed at this index, with this response.
    /// The list says whether each key existed before; it is empty if that is unknown.
    Applied(Index, Vec<bool>),
    /// Executed, but a precondition was not met.
    ConditionFailed,
    /// Read at an applied index: version and value.
    Read(Index, Option<(Index, Bytes)>),
    /// A write that was certainly not executed, or a read without a result.
    NotDone,
    /// Unknown; it may still be executed.
    Unknown,
    /// A response that does not fit the request.
    Broken(String),
}

#[derive(Clone, Debug)]
pub struct Operation {
    pub effect: Effect,
    /// Time of the call.
    pub called_us: u64,
    /// Time of the response, and the outcome; None: there was no response.
    pub ended: Option<(u64, Outcome)>,
}

/// All operations of a run, in the order of their calls.
#[derive(Default)]
pub struct History {
    pub operations: Vec<Operation>,
}

impl History {
    /// Records that a client starts an operation.
    pub fn begin(&mut self, called_us: u64, effect: Effect) -> OperationId {
        self.operations.push(Operation { effect, called_us, ended: None });
        self.operations.len() - 1
    }

    /// Records that a client receives a response.
    pub fn end(&mut self, id: OperationId, at_us: u64, outcome: Outcome) {
        self.operations[id].ended = Some((at_us, outcome));
    }

    pub fn effect(&self, id: OperationId) -> &Effect {
        &self.operations[id].effect
    }
}
