//! Flow control of a *replication* between clusters: adapts its request sizes and pauses to the
//! speed of its connection.
//!
//! In each *round*, a replication sends one request, and gets an *answer* that consists of *pages*.
//! The receiver applies each page as one log entry. An answer should take about a second, on the
//! wire and also in the receiver's quorum, where every other write waits for it:
//!
//! | the last answer took | the next answer is |
//! |---|---|
//! | less than 1 s | twice as large |
//! | 1 to 3 s | as large |
//! | 3 s or more | half as large |
//!
//! Pages shrink to an eighth when the receiver refuses one as too large, and grow by a quarter with
//! each answer.

use std::time::Duration;

use ratoon_model::limits::{ANSWERS_AHEAD_MAX, KIB, PAGE_BYTES_MAX, PAGES_BYTES_MAX};
use ratoon_model::types::{Code, Failure, Retry};

use super::state::messages::PageRequest;

const TOTAL_BYTES_FIRST: usize = 64 * KIB;
const TOTAL_BYTES_MIN: usize = 32 * KIB;
/// The minimum page size. A page of this size has so few rows that applying it never exceeds the
/// limits of a log entry.
const PAGE_BYTES_MIN: usize = KIB;
/// The largest answer that is treated as a heartbeat. A heartbeat says nothing about the speed of
/// the connection.
const HEARTBEAT_BYTES_MAX: u64 = KIB as u64 / 2;
/// The minimum time between the starts of two rounds, so that a mirror receives its changes in
/// batches.
pub(super) const ROUND_MIN: Duration = Duration::from_millis(20);
/// The maximum number of characters that are stored of a remote's error message.
const MESSAGE_CHARS_MAX: usize = 1_000;

pub struct ReplicationPacer {
    /// The size of a whole answer.
    total_bytes: usize,
    /// The size of each page in it.
    page_bytes: usize,
}

/// What a failed round means.
#[derive(PartialEq, Debug)]
pub enum Setback {
    /// Nothing is wrong with the replication. A retry is likely to succeed.
    Repeat { pause: Duration },
    /// The failure as the replication's row records it.
    Failed(Failure),
}

/// Whether the transfer can be resumed after this failure, with the bytes that have already
/// arrived.
pub fn is_interruption(failure: &Failure) -> bool {
    failure.retry != Retry::Never
}

impl Default for ReplicationPacer {
    fn default() -> Self {
        ReplicationPacer { total_bytes: TOTAL_BYTES_FIRST, page_bytes: PAGE_BYTES_MAX }
    }
}

impl ReplicationPacer {
    /// Lowers the sizes of a request to what the connection carries. `rate`: bytes per second, or 0.
    pub fn size(&self, request: &mut PageRequest, rate: u64) {
        let mut total_bytes = self.total_bytes.min(request.total_bytes as usize);
        if rate > 0 {
            total_bytes = total_bytes.min(usize::try_from(rate).unwrap_or(usize::MAX));
        }
        request.total_bytes = total_bytes as u32;
        request.page_bytes = request.page_bytes.min(total_bytes.min(self.page_bytes) as u32);
    }

    /// How many answers the source may send before they are requested (the pipelining depth). This
    /// saves round trips on a fast connection, meaning a connection whose answers have grown to the
    /// largest size.
    pub fn answers_ahead(&self) -> u32 {
        if self.total_bytes == PAGES_BYTES_MAX { ANSWERS_AHEAD_MAX } else { 0 }
    }

    /// Adapts the sizes after an answer that took `transfer_time` to send or to commit, in a round of
    /// `round_time`. Returns the pause that keeps the replication within `rate` (bytes per
    /// second; 0: no limit).
    pub fn answered(
        &mut self,
        wire_bytes: u64,
        transfer_time: Duration,
        round_time: Duration,
        rate: u64,
    ) -> Duration {
        self.total_bytes = match transfer_time.as_secs() {
            0 if wire_bytes > HEARTBEAT_BYTES_MAX => PAGES_BYTES_MAX.min(self.total_bytes * 2),
            0..3 => self.total_bytes,
            _ => TOTAL_BYTES_MIN.max(self.total_bytes / 2),
        };
        self.page_bytes = PAGE_BYTES_MAX.min(self.page_bytes + self.page_bytes / 4);
        let at_rate = Duration::from_millis((wire_bytes * 1000).checked_div(rate).unwrap_or(0));
        at_rate.max(ROUND_MIN).saturating_sub(round_time)
    }

    /// Decides whether a failed round is simply retried.
    pub fn failed(&mut self, failure: &Failure) -> Setback {
        match failure.code {
            Code::BatchTooLarge if self.page_bytes > PAGE_BYTES_MIN => {
                self.page_bytes = PAGE_BYTES_MIN.max(self.page_bytes / 8);
                Setback::Repeat { pause: Duration::ZERO }
            }
            // The replication has changed since the request.
            Code::ConditionFailed => Setback::Repeat { pause: ROUND_MIN },
            // The source has replaced a file since it sent the page.
            Code::ChunkMissing => {
                Setback::Failed(Failure::new(Code::Unavailable, storable_text(&failure.message)))
            }
            _ => Setback::Failed(storable(failure)),
        }
    }
}

/// Sanitizes the failure of another cluster, so that this one can store and show it.
pub fn storable(failure: &Failure) -> Failure {
    Failure {
        message: storable_text(&failure.message),
        hint: storable_text(&failure.hint),
        ..*failure
    }
}

/// Marks each text of another cluster's failure with its origin, so that nobody takes its advice for ours.
pub fn foreign(origin: &str, failure: &Failure) -> Failure {
    let marked =
        |text: &str| if text.is_empty() { String::new() } else { format!("{origin}: {text}") };
    storable(&Failure {
        message: marked(&failure.message),
        hint: marked(&failure.hint),
        ..*failure
    })
}

pub fn storable_text(text: &str) -> String {
    // These break lines, or reorder the text around them.
    let is_layout = |character| matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let printable = |character: char| {
        if character.is_control() || is_layout(character) { ' ' } else { character }
    };
    text.chars().take(MESSAGE_CHARS_MAX).map(printable).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(pacer: &ReplicationPacer, rate: u64) -> (usize, usize) {
        let mut request =
            PageRequest { page_bytes: u32::MAX, total_bytes: u32::MAX, ..PageRequest::default() };
        pacer.size(&mut request, rate);
        (request.page_bytes as usize, request.total_bytes as usize)
    }

    #[test]
    fn answers_shrink_on_a_slow_connection_and_never_exceed_a_second_of_the_rate() {
        let mut pacer = ReplicationPacer::default();
        assert_eq!(sizes(&pacer, 20_000), (20_000, 20_000));
        for _ in 0..10 {
            pacer.answered(1, Duration::from_secs(4), Duration::from_secs(4), 0);
        }
        assert_eq!(sizes(&pacer, 0), (TOTAL_BYTES_MIN, TOTAL_BYTES_MIN));
        assert_eq!(
            pacer.answered(30_000, Duration::from_millis(100), Duration::from_millis(500), 20_000),
            Duration::from_secs(1),
            "the rest of 1.5 s"
        );
    }

    #[test]
    fn a_page_that_is_too_large_is_a_failure_only_at_the_smallest_size() {
        let mut pacer = ReplicationPacer::default();
        let large = Failure::new(Code::BatchTooLarge, "");
        while pacer.failed(&large) != Setback::Failed(large.clone()) {}
        assert_eq!(sizes(&pacer, 0).0, PAGE_BYTES_MIN);
    }

    #[test]
    fn a_file_that_the_source_has_replaced_does_not_end_the_replication() {
        let setback = ReplicationPacer::default().failed(&Failure::new(Code::ChunkMissing, "gone"));
        assert_eq!(setback, Setback::Failed(Failure::new(Code::Unavailable, "gone")));
    }

    #[test]
    fn only_a_fast_connection_gets_answers_ahead() {
        for (transfer_ms, answers_ahead) in [(100, ANSWERS_AHEAD_MAX), (2_000, 0)] {
            let transfer_time = Duration::from_millis(transfer_ms);
            let mut pacer = ReplicationPacer::default();
            for _ in 0..10 {
                pacer.answered(TOTAL_BYTES_FIRST as u64, transfer_time, transfer_time, 0);
            }
            assert_eq!(pacer.answers_ahead(), answers_ahead);
        }
    }
}
