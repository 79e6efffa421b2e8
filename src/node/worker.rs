//! Runs a worker of the replica on a thread.

use std::collections::VecDeque;
use std::sync::mpsc::Receiver;

use super::NodeError;

/// Runs the worker's jobs until the queue is closed and empty. An error halts the node.
pub(super) fn run<J>(
    jobs: &Receiver<J>,
    mut step: impl FnMut(&mut VecDeque<J>) -> Result<(), NodeError>,
) -> Result<(), NodeError> {
    let mut queue = VecDeque::new();
    while let Ok(first) = jobs.recv() {
        queue.push_back(first);
        while !queue.is_empty() {
            queue.extend(jobs.try_iter());
            step(&mut queue)?;
        }
    }
    Ok(())
}
