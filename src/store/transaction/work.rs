//! A rate limit for expensive commands: limits how much of the applier's time one client can take
//! with small requests.
//!
//! A short batch can make every node read and parse large values. Its cost is known only when it is
//! applied, and then thousands more may already be committed. So the state keeps an account for each
//! client, by commit time, and refuses the writes of a client that is too far ahead of its rate.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ratoon_api::limits::KIB;
use ratoon_model::types::{ClusterTime, Code, Failure};

use super::Transaction;
use super::plan::Plan;

/// Rate at which the writes of one client may read and parse old values: 250 MiB/s.
const WORK_BYTES_PER_MS: usize = 256 * KIB;
/// The burst allowance: how far a client may be ahead of that rate.
const WORK_AHEAD_MAX: Duration = Duration::from_secs(1);

/// Counts the bytes of stored data that a command reads and parses. Reads add to it, too, so it
/// needs only a shared reference.
#[derive(Default)]
pub struct WorkBytes(AtomicUsize);

impl WorkBytes {
    pub fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

pub fn require_work_left(tx: &Transaction<'_>, plan: &Plan) -> Result<(), Failure> {
    if !plan.rules.is_metered || busy_until(tx) - tx.time().monotonic <= WORK_AHEAD_MAX {
        return Ok(());
    }
    let message = format!("the writes of the client {} read too much old data", tx.client_name());
    Err(Failure::new(Code::Overloaded, message).hint("try again in a second"))
}

/// Charges the client for the work that exceeds the size of its request, even if that was refused.
pub fn charge_work(tx: &mut Transaction<'_>, request_bytes: usize) {
    let cost_ms = (tx.work_bytes.get().saturating_sub(request_bytes) / WORK_BYTES_PER_MS) as u64;
    if cost_ms == 0 || tx.client.is_none() {
        return;
    }
    let client = tx.client_name().to_owned();
    let now = tx.time().monotonic;
    let until = busy_until(tx) + Duration::from_millis(cost_ms);
    let busy = &mut tx.state.counters.busy_until;
    busy.retain(|(other, until)| *other != client && *until > now);
    busy.push((client, until));
}

/// The monotonic time until which the client's rate limit is used up; never earlier than now.
fn busy_until(tx: &Transaction<'_>) -> ClusterTime {
    let mut busy = tx.state.counters.busy_until.iter();
    let own = busy.find(|(client, _)| client == tx.client_name());
    own.map_or(ClusterTime::ZERO, |(_, until)| *until).max(tx.time().monotonic)
}
