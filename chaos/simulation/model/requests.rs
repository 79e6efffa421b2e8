//! Draws whole requests for the model test: commands with their times, sessions and idempotency keys.

use ratoon_model::codec;
use ratoon_model::types::{Command, Request, SessionSequence};

use super::draw::{Draw, is_about_collection};

impl Draw<'_> {
    /// Time of the next proposal: usually a little later, and sometimes from a clock that lags
    /// behind.
    pub fn time(&mut self) -> u64 {
        let now = self.model.time();
        match self.random.below(100) {
            0..40 => now,
            40..85 => now + self.random.between(1, 20),
            85..95 => now + self.random.between(100, 2_000),
            95..97 => now + 3_600_000,
            _ => now - self.random.below(30),
        }
    }

    /// A step of the time of day, or a confirmation of earlier steps.
    fn step_clock(&mut self) -> Command {
        let by_ms = self.random.magnitude(1, 60 * 24 * 3_600_000).cast_signed();
        let now = self.model.clock();
        match self.random.below(8) {
            0 => Command::step_clock(0, true),
            1..4 => Command::step_clock(by_ms, false),
            4..6 => Command::step_clock(-by_ms, self.random.chance(500)),
            // The time of day is right again.
            _ => {
                let by_ms = now.running[0].wrapping_sub(now.unix_ms).cast_signed();
                Command::step_clock(by_ms, false)
            }
        }
    }

    /// The request with an idempotency key that is usually new, or an earlier request unchanged.
    fn keyed(&mut self, request: Request) -> Request {
        let earlier: Vec<_> = self.model.keyed.values().map(|(bytes, _)| bytes).collect();
        if !earlier.is_empty() && self.random.chance(300) {
            let again = codec::decode_request((*self.random.pick(&earlier)).clone());
            return again.expect("the request was encoded before");
        }
        let key = self.random.below(100).to_be_bytes();
        Request { session: Some(SessionSequence::keyed(&key)), ..request }
    }

    /// A command, with or without a session.
    pub fn request(&mut self) -> Request {
        if self.random.chance(10) {
            return Request::from(self.step_clock());
        }
        let client = self.sender();
        let command = self.command();
        let may_repeat = matches!(command, Command::Batch(_)) || is_about_collection(&command);
        if may_repeat && client.is_some() && self.random.chance(400) {
            return self.keyed(Request { session: None, client, command });
        }
        let sessions: Vec<u64> = self.model.sessions.keys().copied().collect();
        if !may_repeat || sessions.is_empty() || !self.random.chance(200) {
            return Request { session: None, client, command };
        }
        let session = *self.random.pick(&sessions);
        let last = &self.model.sessions[&session];
        match (&last.answer, self.random.below(10)) {
            // Retry the last request unchanged.
            (Some((bytes, _)), 0..3) => {
                let again = codec::decode_request(bytes.clone());
                again.expect("the request was encoded before")
            }
            (_, 3) => {
                let sequence = last.sequence.saturating_sub(self.random.below(2)).max(1);
                Request { session: Some(SessionSequence { session, sequence }), client, command }
            }
            (_, 4) => {
                let session = self.random.between(1, self.model.index());
                let position = SessionSequence { session, sequence: 1 };
                Request { session: Some(position), client, command }
            }
            _ => {
                let sequence = last.sequence + 1;
                Request { session: Some(SessionSequence { session, sequence }), client, command }
            }
        }
    }
}
