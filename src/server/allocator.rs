//! The allocator of the program: see docs/decisions/0017-mimalloc.md.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};

use mimalloc::MiMalloc;

/// mimalloc keeps large blocks apart by size and by thread. With the chunks of files, whose sizes vary, it
/// holds three times the memory that is in use.
const SMALL_BYTES_MAX: usize = 32 * 1024;

/// Uses mimalloc for small blocks, and `malloc` for large ones.
pub struct BySize;

#[inline(always)]
fn allocator(bytes: usize) -> &'static dyn GlobalAlloc {
    if bytes <= SMALL_BYTES_MAX { &MiMalloc } else { &System }
}

// SAFETY: callers pass the size of a block with every call, so it returns to the allocator that made it.
unsafe impl GlobalAlloc for BySize {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the contract is the caller's.
        unsafe { allocator(layout.size()).alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the contract is the caller's.
        unsafe { allocator(layout.size()).alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the contract is the caller's.
        unsafe { allocator(layout.size()).dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that `bytes` is valid with this alignment. The two blocks are
        // distinct, and both have the copied length.
        unsafe {
            if (layout.size() <= SMALL_BYTES_MAX) == (bytes <= SMALL_BYTES_MAX) {
                return allocator(bytes).realloc(block, layout, bytes);
            }
            let moved = self.alloc(Layout::from_size_align_unchecked(bytes, layout.align()));
            if !moved.is_null() {
                block.copy_to_nonoverlapping(moved, layout.size().min(bytes));
                self.dealloc(block, layout);
            }
            moved
        }
    }
}
