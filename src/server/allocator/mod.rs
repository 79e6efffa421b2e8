//! The allocator of the program: see docs/decisions/0017-mimalloc.md.

#![allow(unsafe_code)]

mod thread_cache;

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use ratoon_core::limits::MIB;
use thread_cache::ThreadCached;

/// mimalloc keeps large blocks apart by size and by thread. With the chunks of files, whose sizes vary, it
/// holds three times the memory that is in use.
const SMALL_BYTES_MAX: usize = 32 * 1024;

/// Larger blocks are too rare to be kept.
const KEPT_BLOCK_BYTES_MAX: usize = 4 * MIB;
const KEPT_BYTES_MAX: usize = 64 * MIB;
const KEPT_BLOCKS_MAX: usize = 512;

static LARGE: Recycling = Recycling::new(0);

/// From now on, up to 64 MiB of freed large blocks stay in the process.
pub(crate) fn keep_large_blocks() {
    LARGE.kept_bytes_max.store(KEPT_BYTES_MAX, Ordering::Relaxed);
}

/// Uses mimalloc for small blocks, and `malloc` for large ones.
pub struct BySize;

#[inline(always)]
fn allocator(bytes: usize) -> &'static dyn GlobalAlloc {
    if bytes <= SMALL_BYTES_MAX { &ThreadCached } else { &LARGE }
}

// SAFETY: callers pass the size of a block with every call, so it returns to the allocator that made it.
unsafe impl GlobalAlloc for BySize {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the contract is the caller's.
        unsafe { allocator(layout.size()).alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the contract is the caller's.
        unsafe { allocator(layout.size()).alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the contract is the caller's.
        unsafe { allocator(layout.size()).dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the contract is the caller's.
        unsafe {
            if (layout.size() <= SMALL_BYTES_MAX) == (bytes <= SMALL_BYTES_MAX) {
                return allocator(bytes).realloc(block, layout, bytes);
            }
            move_block(self, block, layout, bytes)
        }
    }
}

/// Resizes a block by copying it to a new one.
///
/// # Safety
///
/// As for `GlobalAlloc::realloc`.
#[inline]
unsafe fn move_block(
    allocator: &impl GlobalAlloc,
    block: *mut u8,
    layout: Layout,
    bytes: usize,
) -> *mut u8 {
    // SAFETY: the caller guarantees that `bytes` is valid with this alignment. The two blocks are
    // distinct, and both have the copied length.
    unsafe {
        let moved = allocator.alloc(Layout::from_size_align_unchecked(bytes, layout.align()));
        if !moved.is_null() {
            block.copy_to_nonoverlapping(moved, layout.size().min(bytes));
            allocator.dealloc(block, layout);
        }
        moved
    }
}

/// `malloc`, with a bounded stock of freed blocks. glibc soon returns large blocks to the kernel, and then
/// the page faults of the next buffer cost more than the work on its bytes.
struct Recycling {
    kept_bytes_max: AtomicUsize,
    /// Only `try_lock` is used, so no allocation waits. This mutex never allocates.
    stock: Mutex<Stock>,
}

struct Stock {
    /// The first `count` are freed blocks, the oldest first.
    blocks: [(*mut u8, Layout); KEPT_BLOCKS_MAX],
    count: usize,
    bytes: usize,
}

// SAFETY: the stock owns its blocks, and any thread may use or free a block of `malloc`.
unsafe impl Send for Stock {}

impl Stock {
    fn remove(&mut self, position: usize) -> (*mut u8, Layout) {
        let (block, class) = self.blocks[position];
        self.blocks.copy_within(position + 1..self.count, position);
        self.count -= 1;
        self.bytes -= class.size();
        (block, class)
    }
}

/// Adds less than a quarter, so that blocks of similar sizes can replace each other.
fn size_class(layout: Layout) -> Layout {
    if layout.size() > KEPT_BLOCK_BYTES_MAX {
        return layout;
    }
    let bytes = layout.size().next_multiple_of(layout.size().next_power_of_two().div_ceil(8));
    Layout::from_size_align(bytes, layout.align()).unwrap_or(layout)
}

impl Recycling {
    const fn new(kept_bytes_max: usize) -> Recycling {
        let blocks = [(std::ptr::null_mut(), Layout::new::<u8>()); KEPT_BLOCKS_MAX];
        let stock = Mutex::new(Stock { blocks, count: 0, bytes: 0 });
        Recycling { kept_bytes_max: AtomicUsize::new(kept_bytes_max), stock }
    }

    /// Prefers the newest block, which may still be in the processor's cache.
    fn take(&self, class: Layout) -> Option<*mut u8> {
        let mut stock = self.stock.try_lock().ok()?;
        let position = stock.blocks[..stock.count].iter().rposition(|(_, its)| *its == class)?;
        Some(stock.remove(position).0)
    }
}

// SAFETY: `Shifted` makes and frees every block with the size class of the caller's layout. A block in the
// stock has no other owner.
unsafe impl GlobalAlloc for Recycling {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let class = size_class(layout);
        // SAFETY: the class is at least as large as the layout, so it is not empty.
        self.take(class).unwrap_or_else(|| unsafe { Shifted.alloc(class) })
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let class = size_class(layout);
        // SAFETY: the class is at least as large as the layout.
        unsafe {
            let Some(block) = self.take(class) else { return Shifted.alloc_zeroed(class) };
            block.write_bytes(0, layout.size());
            block
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let class = size_class(layout);
        let bytes_max = self.kept_bytes_max.load(Ordering::Relaxed);
        let fits = class.size() <= KEPT_BLOCK_BYTES_MAX.min(bytes_max);
        let Some(Ok(mut stock)) = fits.then(|| self.stock.try_lock()) else {
            // SAFETY: it was allocated with this class.
            return unsafe { Shifted.dealloc(block, class) };
        };
        while stock.count == KEPT_BLOCKS_MAX || stock.bytes + class.size() > bytes_max {
            let (oldest, class) = stock.remove(0);
            // SAFETY: it was allocated with this class, and has left the stock.
            unsafe { Shifted.dealloc(oldest, class) };
        }
        let position = stock.count;
        stock.blocks[position] = (block, class);
        stock.count += 1;
        stock.bytes += class.size();
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that `bytes` is valid with this alignment. A block from the stock is
        // distinct from the old one, and both have the copied length.
        unsafe {
            let old = size_class(layout);
            let new = size_class(Layout::from_size_align_unchecked(bytes, layout.align()));
            if new == old {
                return block;
            }
            let Some(moved) = self.take(new) else {
                return Shifted.realloc(block, old, new.size());
            };
            block.copy_to_nonoverlapping(moved, layout.size().min(bytes));
            self.dealloc(block, layout);
            moved
        }
    }
}

/// `malloc`, with blocks that begin a little later than its own.
///
/// glibc maps a large block by itself, and returns the address 16 bytes after the start of a page. On AMD's Zen 3,
/// the kernel reads a file to exactly this offset five times more slowly than to others. An aligned allocation
/// would avoid it too, but loses the cheap `calloc` and `realloc` of mapped blocks.
struct Shifted;

/// The alignment of `malloc`.
const MALLOC_ALIGN: usize = 16;
/// A mapped block then begins with the second cache line of its page.
const SHIFT_BYTES: usize = 48;

/// A block with a larger alignment cannot have the slow offset.
fn shift(layout: Layout) -> usize {
    if layout.align() <= MALLOC_ALIGN { SHIFT_BYTES } else { 0 }
}

/// Calls `allocate` with the layout of the whole block of `malloc`, and returns the shifted part of it.
///
/// # Safety
///
/// `allocate` returns null, or a block with that layout.
unsafe fn shifted(layout: Layout, allocate: impl FnOnce(Layout) -> *mut u8) -> *mut u8 {
    let whole = Layout::from_size_align(layout.size() + shift(layout), layout.align());
    let block = whole.map_or(std::ptr::null_mut(), allocate);
    // SAFETY: the block is longer than the shift.
    if block.is_null() { block } else { unsafe { block.add(shift(layout)) } }
}

/// The whole block of `malloc`, and its layout.
///
/// # Safety
///
/// `shifted` has returned `block` for this layout.
unsafe fn unshifted(block: *mut u8, layout: Layout) -> (*mut u8, Layout) {
    let bytes = layout.size() + shift(layout);
    // SAFETY: `shifted` has checked this layout, and has added the shift.
    unsafe { (block.sub(shift(layout)), Layout::from_size_align_unchecked(bytes, layout.align())) }
}

// SAFETY: the shift is a multiple of the alignment, and depends on nothing else. So `System` gets back the blocks
// and layouts that it has made, and `realloc` keeps the content at its offset.
unsafe impl GlobalAlloc for Shifted {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the contract is the caller's.
        unsafe { shifted(layout, |whole| System.alloc(whole)) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the contract is the caller's.
        unsafe { shifted(layout, |whole| System.alloc_zeroed(whole)) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: this allocator has made the block with this layout.
        unsafe {
            let (block, whole) = unshifted(block, layout);
            System.dealloc(block, whole);
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: as in `dealloc`. The caller guarantees that `bytes` is valid with this alignment.
        unsafe {
            let (block, old) = unshifted(block, layout);
            let new = Layout::from_size_align_unchecked(bytes, layout.align());
            shifted(new, |whole| System.realloc(block, old, whole.size()))
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn layout(bytes: usize) -> Layout {
        Layout::array::<u8>(bytes).unwrap()
    }

    #[test]
    fn a_freed_block_serves_a_similar_size_with_the_right_content() {
        let large = Recycling::new(MIB);
        // SAFETY: each block is used within its size, and only until it is freed.
        unsafe {
            let first = large.alloc(layout(100_000));
            first.write_bytes(1, 100_000);
            large.dealloc(first, layout(100_000));
            assert_eq!(large.alloc_zeroed(layout(110_000)), first);
            assert!(std::slice::from_raw_parts(first, 110_000) == [0; 110_000]);
            large.dealloc(first, layout(110_000));

            let growing = large.alloc(layout(50_000));
            growing.write_bytes(2, 50_000);
            assert_eq!(large.realloc(growing, layout(50_000), 105_000), first);
            assert!(std::slice::from_raw_parts(first, 50_000) == [2; 50_000]);
        }
    }

    #[test]
    fn a_mapped_block_is_aligned_keeps_its_content_and_avoids_the_slow_offset() {
        // glibc always maps blocks of this size.
        const BYTES: usize = 64 * MIB;
        for align in [1, 16, 32, 4096] {
            let layout = |bytes| Layout::from_size_align(bytes, align).unwrap();
            // SAFETY: each block is used within its size, and only until it is freed.
            unsafe {
                let first = Shifted.alloc_zeroed(layout(BYTES));
                first.write(7);
                let grown = Shifted.realloc(first, layout(BYTES), 2 * BYTES);
                assert_eq!([grown.read(), grown.add(BYTES - 1).read()], [7, 0]);
                for address in [first.addr(), grown.addr()] {
                    assert!(address % align == 0 && address % 4096 != 16, "{address:x}");
                }
                Shifted.dealloc(grown, layout(2 * BYTES));
            }
        }
    }

    #[test]
    fn a_shifted_block_lies_within_that_of_malloc() {
        let mut whole = [0_u8; 1_000 + SHIFT_BYTES];
        let within = whole.as_mut_ptr_range();
        let allocate = |asked: Layout| {
            assert_eq!(asked.size(), whole.len());
            within.start
        };
        // SAFETY: the array has the size that is asked for.
        let block = unsafe { shifted(layout(1_000), allocate) };
        assert_eq!(block.wrapping_add(1_000), within.end);
    }

    #[test]
    fn a_block_keeps_its_content_when_it_grows_shrinks_or_cannot_grow() {
        let mut bytes = SMALL_BYTES_MAX;
        let too_many = isize::MAX.cast_unsigned();
        // SAFETY: the block is used within its smallest size, and always passed with its current one.
        unsafe {
            let mut block = BySize.alloc(layout(bytes));
            block.write_bytes(7, bytes);
            for next in [bytes + 1, bytes + 2, 8 * MIB, MIB, bytes] {
                block = BySize.realloc(block, layout(bytes), next);
                bytes = next;
                assert!(
                    std::hint::black_box(BySize.realloc(block, layout(bytes), too_many)).is_null()
                );
                assert!(std::slice::from_raw_parts(block, SMALL_BYTES_MAX) == [7; SMALL_BYTES_MAX]);
            }
            BySize.dealloc(block, layout(bytes));
        }
    }

    #[test]
    fn the_stock_is_limited_in_bytes_and_in_blocks() {
        for (bytes_max, kept) in [(0, 0), (MIB, 16), (1_000 * MIB, KEPT_BLOCKS_MAX)] {
            let large = Recycling::new(bytes_max);
            let layout = layout(MIB / 16);
            // SAFETY: each block is freed once, with its layout.
            unsafe {
                let blocks: Vec<_> = (0..=KEPT_BLOCKS_MAX).map(|_| large.alloc(layout)).collect();
                blocks.into_iter().for_each(|block| large.dealloc(block, layout));
            }
            assert_eq!(large.stock.lock().unwrap().count, kept);
        }
    }
}
