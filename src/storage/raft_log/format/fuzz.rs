//! Fuzz target: a segment of the Raft log.

use ratoon_fuzz::{Target, Verdict, bounded};

use super::*;
use crate::tests::{entries, hard_state};

const NAME: SegmentName = SegmentName { number: 1, first: 1, log_id: 0x0123_4567_89ab_cdef };

/// A segment with one write for each size, of two entries.
fn segment(sizes: &[usize]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (sequence, size) in (1..).zip(sizes) {
        let last = 2 * sequence;
        let start = LogStart { index: 0, term: Term(0) };
        let bounds = LogBounds { start, last, hard_state: hard_state(sequence, 0, 0) };
        let header = WriteHeader { sequence, first: last - 1, bounds };
        let write = entries(last - 1, last, sequence, *size);
        bytes.extend(
            encode_write(NAME, bytes.len() as u64, &header, &Vec::from_iter(&write.entries)).0,
        );
    }
    bytes
}

/// Gives each frame the checksum of its mutated bytes, so that the code behind the checksums runs.
fn with_valid_checksums(input: &[u8]) -> Vec<u8> {
    let mut bytes = input.to_vec();
    let mut at = 0;
    while let Some(length) = bytes.get(at + 4..).and_then(<[u8]>::first_chunk)
        && let Some(framed) = bytes.get(at + 4..at + 8 + u32::from_le_bytes(*length) as usize)
    {
        let end = at + 4 + framed.len();
        let checksum = NAME.checksum(at as u64, framed);
        bytes[at..at + 4].copy_from_slice(&checksum.to_le_bytes());
        at = end;
    }
    bytes
}

fn check(bytes: &[u8]) -> Verdict {
    let scan = bounded(bytes, || Scan::of(NAME, bytes));
    if let Some(end) = scan.marks.end() {
        let block = scan.marks.block(&(end - 1..end), 0);
        assert!(block.is_some_and(|(begin, _)| begin < bytes.len() as u64));
    }
    let Some(damaged_at) = scan.damaged_at else { return Verdict::Accepted };

    // What remains after cutting the damage off is intact, and has the same last write.
    let kept = Scan::of(NAME, &bytes[..damaged_at]);
    assert_eq!((kept.damaged_at, kept.last_write), (None, scan.last_write));
    assert!(scan.continued_at.is_none_or(|at| at > damaged_at));
    Verdict::Refused
}

#[test]
fn log_segments() {
    let examples = vec![
        ("small", segment(&[5, 0, 100])),
        ("one", segment(&[1])),
        ("marks", segment(&[9_000, 9])),
    ];
    Target::new("log-segment", examples).run(|input| {
        check(&with_valid_checksums(input));
        check(input)
    });
}
