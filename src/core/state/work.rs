//! A rate limit for expensive commands: limits how much of the applier's time one client can take
//! with small requests.
//!
//! A short batch can make every node read and parse large values. Its cost is known only when it is
//! applied, and then thousands more may already be committed. So the state keeps an account for each
//! client, by commit time, and refuses the writes of a client that is too far ahead of its rate.

use ratoon_model::limits::{WORK_AHEAD_MS_MAX, WORK_BYTES_PER_MS};
use ratoon_model::types::{Code, Failure};

use super::apply::Execution;
use super::commands::Plan;

impl Execution<'_> {
    /// Counts work on range deletions, tags or the rows of merges. Returns `bytes`, for the
    /// budget of the caller.
    pub fn count_metadata(&self, bytes: u64) -> u64 {
        self.work_bytes.update(|work| work + bytes as usize);
        bytes
    }

    pub fn require_work_left(&self, plan: &Plan) -> Result<(), Failure> {
        if !plan.rules.is_metered
            || self.busy_until_ms() - self.time().monotonic_ms <= WORK_AHEAD_MS_MAX
        {
            return Ok(());
        }
        let message =
            format!("the writes of the client {} read too much old data", self.client_name());
        Err(Failure::new(Code::Overloaded, message).hint("try again in a second"))
    }

    /// Charges the client for the work that exceeds the size of its request, even if that was refused.
    pub fn charge_work(&mut self, request_bytes: usize) {
        let cost_ms =
            (self.work_bytes.get().saturating_sub(request_bytes) / WORK_BYTES_PER_MS) as u64;
        if cost_ms == 0 || self.client.is_none() {
            return;
        }
        let client = self.client_name().to_owned();
        let now_ms = self.time().monotonic_ms;
        let until_ms = self.busy_until_ms().saturating_add(cost_ms);
        let busy = &mut self.state.counters.busy_until_ms;
        busy.retain(|(other, until_ms)| *other != client && *until_ms > now_ms);
        busy.push((client, until_ms));
    }

    /// The monotonic time until which the client's rate limit is used up; never earlier than now.
    fn busy_until_ms(&self) -> u64 {
        let mut busy = self.state.counters.busy_until_ms.iter();
        let own = busy.find(|(client, _)| client == self.client_name());
        own.map_or(0, |(_, until_ms)| *until_ms).max(self.time().monotonic_ms)
    }
}
