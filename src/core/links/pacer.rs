//! Chooses the sizes and pauses of a link: answers that a slow connection delivers in about a second.

use crate::limits::{ANSWERS_AHEAD_MAX, KIB, PAGE_BYTES_MAX, PAGES_BYTES_MAX};
use crate::proto::internal::v1::PageRequest;
use crate::types::{Code, Failure, Retry};

const TOTAL_BYTES_FIRST: usize = 256 * KIB;
const TOTAL_BYTES_MIN: usize = 32 * KIB;
/// Such a page has so few rows that their old values are never too large.
const PAGE_BYTES_MIN: usize = KIB;
/// A mirror collects the changes of this time in one round, ms.
const ROUND_MS_MIN: u64 = 20;
/// Characters of a remote's message that are stored.
const MESSAGE_CHARS_MAX: usize = 1_000;

pub struct LinkPacer {
    total_bytes: usize,
    page_bytes: usize,
}

/// What a failed round means.
#[derive(PartialEq, Debug)]
pub enum Setback {
    /// Nothing is wrong with the link. Another request is likely to succeed.
    Repeat { pause_ms: u64 },
    /// The failure as the link records it.
    Failed(Failure),
}

/// Whether what has crossed so far is still of use after this failure.
pub fn is_interruption(failure: &Failure) -> bool {
    failure.retry != Retry::Never
}

impl Default for LinkPacer {
    fn default() -> Self {
        LinkPacer { total_bytes: TOTAL_BYTES_FIRST, page_bytes: PAGE_BYTES_MAX }
    }
}

impl LinkPacer {
    /// Lowers the sizes of a request to what the connection carries. `rate`: bytes per second, or 0.
    pub fn size(&self, request: &mut PageRequest, rate: u64) {
        let mut total_bytes = self.total_bytes.min(request.total_bytes as usize);
        if rate > 0 {
            total_bytes = total_bytes.min(usize::try_from(rate).unwrap_or(usize::MAX));
        }
        request.total_bytes = total_bytes as u32;
        request.page_bytes = request.page_bytes.min(total_bytes.min(self.page_bytes) as u32);
    }

    /// How many answers the source may send before they are requested. On a fast connection, the round trip
    /// between two answers would take much of the time. Their size is that of the first.
    pub fn answers_ahead(&self) -> u32 {
        if self.total_bytes == PAGES_BYTES_MAX { ANSWERS_AHEAD_MAX } else { 0 }
    }

    /// An answer took `transfer_ms` on the wire, and the whole round `round_ms`. Returns the pause before
    /// the next request, ms.
    pub fn answered(&mut self, wire_bytes: u64, transfer_ms: u64, round_ms: u64, rate: u64) -> u64 {
        self.total_bytes = match transfer_ms {
            // A heartbeat says nothing about the connection.
            0..1_000 if wire_bytes > KIB as u64 / 2 => PAGES_BYTES_MAX.min(self.total_bytes * 2),
            0..3_000 => self.total_bytes,
            _ => TOTAL_BYTES_MIN.max(self.total_bytes / 2),
        };
        self.page_bytes = PAGE_BYTES_MAX.min(self.page_bytes + self.page_bytes / 4);
        let due_ms = (wire_bytes * 1000).checked_div(rate).unwrap_or(0);
        due_ms.max(ROUND_MS_MIN).saturating_sub(round_ms)
    }

    pub fn failed(&mut self, failure: &Failure) -> Setback {
        let short = |text: &str| text.chars().take(MESSAGE_CHARS_MAX).collect::<String>();
        match failure.code {
            Code::BatchTooLarge if self.page_bytes > PAGE_BYTES_MIN => {
                self.page_bytes = PAGE_BYTES_MIN.max(self.page_bytes / 8);
                Setback::Repeat { pause_ms: 0 }
            }
            // The link has changed since the request.
            Code::ConditionFailed => Setback::Repeat { pause_ms: ROUND_MS_MIN },
            // The source has replaced a file since it sent the page.
            Code::ChunkMissing => {
                Setback::Failed(Failure::new(Code::Unavailable, short(&failure.message)))
            }
            _ => {
                let (message, hint) = (short(&failure.message), short(&failure.hint));
                Setback::Failed(Failure { message, hint, ..*failure })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(pacer: &LinkPacer, rate: u64) -> (usize, usize) {
        let mut request =
            PageRequest { page_bytes: u32::MAX, total_bytes: u32::MAX, ..PageRequest::default() };
        pacer.size(&mut request, rate);
        (request.page_bytes as usize, request.total_bytes as usize)
    }

    #[test]
    fn answers_shrink_on_a_slow_connection_and_never_exceed_a_second_of_the_rate() {
        let mut pacer = LinkPacer::default();
        assert_eq!(sizes(&pacer, 20_000), (20_000, 20_000));
        for _ in 0..10 {
            pacer.answered(1, 4_000, 4_000, 0);
        }
        assert_eq!(sizes(&pacer, 0), (TOTAL_BYTES_MIN, TOTAL_BYTES_MIN));
        assert_eq!(pacer.answered(30_000, 100, 500, 20_000), 1_000, "the rest of 1.5 s");
    }

    #[test]
    fn a_page_that_is_too_large_is_a_failure_only_at_the_smallest_size() {
        let (mut pacer, large) = (LinkPacer::default(), Failure::new(Code::BatchTooLarge, ""));
        while pacer.failed(&large) != Setback::Failed(large.clone()) {}
        assert_eq!(sizes(&pacer, 0).0, PAGE_BYTES_MIN);
    }

    #[test]
    fn a_file_that_the_source_has_replaced_does_not_end_the_link() {
        let setback = LinkPacer::default().failed(&Failure::new(Code::ChunkMissing, "gone"));
        assert_eq!(setback, Setback::Failed(Failure::new(Code::Unavailable, "gone")));
    }

    #[test]
    fn only_a_fast_connection_gets_answers_ahead() {
        for (transfer_ms, answers_ahead) in [(100, ANSWERS_AHEAD_MAX), (2_000, 0)] {
            let mut pacer = LinkPacer::default();
            for _ in 0..10 {
                pacer.answered(TOTAL_BYTES_FIRST as u64, transfer_ms, transfer_ms, 0);
            }
            assert_eq!(pacer.answers_ahead(), answers_ahead);
        }
    }
}
