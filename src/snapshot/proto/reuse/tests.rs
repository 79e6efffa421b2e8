//! Searches over files in memory, with blocks of 64 bytes.

use proptest::prelude::*;

use super::*;
use crate::manifest::{Sums, sum_bytes};
use crate::receiver::{Finding, RecordedPart};
use crate::sample::Content;
use crate::sender::FrameSpec;
use crate::staging::inspect_part;

const BLOCK: usize = 64;

#[derive(Default)]
struct Files {
    length: usize,
    staged: Vec<u8>,
    /// The bytes that were read from bases.
    read: usize,
}

fn read_into(file: &[u8], offset: u64, buffer: &mut [u8]) -> usize {
    let rest = file.get(offset as usize..).unwrap_or_default();
    let length = rest.len().min(buffer.len());
    buffer[..length].copy_from_slice(&rest[..length]);
    length
}

impl StagedFiles for Files {
    type Source = Vec<u8>;

    fn extend(&mut self, _: u32) -> io::Result<()> {
        self.staged.resize(self.length, 0);
        Ok(())
    }

    fn write_at(&mut self, part: u32, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.extend(part)?;
        self.staged[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn length(&mut self, _: u32) -> io::Result<u64> {
        Ok(self.staged.len() as u64)
    }

    fn read_at(&mut self, _: u32, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(read_into(&self.staged, offset, buffer))
    }

    fn sum(&mut self, _: u32) -> io::Result<Sums> {
        Ok(sum_bytes(&self.staged, CHUNK_BYTES_MIN))
    }

    fn discard(&mut self, _: u32) -> io::Result<()> {
        self.staged.clear();
        Ok(())
    }

    fn link_if_equal(&mut self, _: u32, _: &Vec<u8>) -> io::Result<bool> {
        Ok(false)
    }

    fn data_of(&mut self, source: &Vec<u8>) -> io::Result<Ranges> {
        Ok((0..source.len() as u64).into())
    }

    fn read_basis(
        &mut self,
        source: &Vec<u8>,
        offset: u64,
        buffer: &mut [u8],
    ) -> io::Result<usize> {
        self.read += buffer.len();
        Ok(read_into(source, offset, buffer))
    }
}

/// What a part costs on the wire, in bytes.
#[derive(Debug)]
struct Cost {
    sums: usize,
    data: usize,
}

/// Runs all rounds, and checks that the bytes that they have found are right.
fn search(files: &mut Files, part: &[u8], bases: &[&[u8]]) -> Cost {
    let mut manifest = Content::random(1, &[1], 1).manifest;
    manifest.parts = vec![sum_bytes(part, manifest.chunk_bytes).into_part("part")];
    let basis =
        |file: &&[u8]| Basis { origin: Origin::Live, source: file.to_vec(), may_link: false };
    let bases: Vec<_> = bases.iter().map(basis).collect();
    files.length = part.len();

    let finding =
        inspect_part(files, &manifest, (0, BLOCK as u32), &RecordedPart::default(), &bases);
    let Finding::Staged { reused, search, .. } = finding.unwrap() else { panic!("it was linked") };
    let mut cost = Cost { sums: 0, data: part.len() - reused.bytes as usize };
    let Some(mut search) = search else { return cost };

    while !search.is_done() {
        let mut sums = Vec::new();
        for range in search.frames(&manifest) {
            let content = part[range.offset as usize..][..range.bytes as usize].to_vec();
            let spec = FrameSpec { range, block_bytes: Some(search.block_bytes()) };
            sums.extend(spec.frame(&manifest, content.into()).unwrap().1);
        }
        cost.sums += sums.len();
        search.run(files, &manifest, &sums, &bases).unwrap();
    }

    for range in search.found.iter().map(|range| range.start as usize..range.end as usize) {
        assert!(files.staged[range.clone()] == part[range]);
    }
    cost.data -= search.found.bytes() as usize;
    cost
}

fn noise(seed: u8, bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut noise);
    noise
}

#[test]
fn a_changed_page_costs_one_block() {
    let old = noise(1, 4_000 * BLOCK);
    let mut new = old.clone();
    (0..40).for_each(|page| new[page * 100 * BLOCK + 9] ^= 1);
    let cost = search(&mut Files::default(), &new, &[&old]);
    assert_eq!(cost.data, 40 * BLOCK);
    assert!(cost.sums < 4_000 * SUM_BYTES / 3, "{cost:?}");
}

#[test]
fn content_is_found_however_far_it_has_moved() {
    let old = noise(1, 4_000 * BLOCK);
    let third = old.len() / 3;
    let inserted = [&b"new"[..], &old].concat();
    let rotated = [&old[third..], &old[..third]].concat();
    let reversed_pages: Vec<u8> = old.chunks(BLOCK).rev().flatten().copied().collect();
    for new in [inserted, rotated, reversed_pages] {
        let cost = search(&mut Files::default(), &new, &[&old]);
        assert!(cost.data <= 2 * BLOCK, "{cost:?}");
    }
}

#[test]
fn an_unrelated_file_costs_only_the_probe() {
    let bytes = 32 * MIB;
    let mut files = Files::default();
    let cost = search(&mut files, &noise(1, bytes), &[&noise(2, bytes)]);
    assert!(cost.sums < bytes / 1_000, "{cost:?}");
    assert!(
        files.read < CHUNKS_SAMPLED as usize * MIB + bytes / 50,
        "{} bytes were read",
        files.read
    );
}

#[test]
fn a_search_after_a_restart_keeps_what_the_first_has_copied() {
    let old = noise(1, 4_000 * BLOCK);
    let mut new = old.clone();
    (0..40).for_each(|page| new[page * 100 * BLOCK + 9] ^= 1);
    let mut files = Files::default();
    search(&mut files, &new, &[&old]);
    files.staged[..BLOCK].copy_from_slice(&new[..BLOCK]);

    assert_eq!(search(&mut files, &new, &[]).data, 39 * BLOCK);
}

#[test]
fn a_run_of_windows_with_the_right_crc_is_not_hashed_at_every_byte() {
    let block = vec![7; 64 * 1024];
    let wrong = Sum { weak: crc32c::crc32c(&block), strong: 0 };
    let mut table = Table::new(crate::Digest([0; 32]), block.len(), [(wrong, 0)].into_iter());
    // Otherwise this hashes 60 GB.
    assert!(table.scan(&vec![7; MIB]).0.is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn an_edit_costs_its_bytes_and_two_blocks(
        blocks in 100..1_500_usize,
        edits in prop::collection::vec((any::<prop::sample::Index>(), 0..200_usize, 0..200_usize), 1..6),
    ) {
        let old = noise(1, blocks * BLOCK + 17);
        let mut new = old.clone();
        // The short block at the end is found only at the same offset.
        let mut allowed = BLOCK;
        for (seed, (at, removed, added)) in (2..).zip(edits) {
            let at = at.index(new.len() - removed);
            new.splice(at..at + removed, noise(seed, added));
            allowed += added + 3 * BLOCK;
        }
        let cost = search(&mut Files::default(), &new, &[&noise(9, 5_000), &old]);
        prop_assert!(cost.data <= allowed, "{cost:?}");
    }
}
