//! Gives a thread the small block that it has freed last, because that block is still in the processor's cache.
//!
//! mimalloc hands out all other blocks of a page before it uses a freed one again. A request allocates hundreds of
//! short-lived blocks, and each of them would load other cache lines.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

use mimalloc::MiMalloc;

/// Cached blocks have this alignment, and a multiple of it as their size.
const STEP_BYTES: usize = 16;
const BLOCK_BYTES_MAX: usize = 1024;
const CLASSES: usize = BLOCK_BYTES_MAX / STEP_BYTES;
/// So a thread keeps at most 260 KiB.
const BLOCKS_PER_CLASS_MAX: usize = 8;

thread_local! {
    /// Since Rust 1.93, a global allocator may use a thread-local value that has a destructor.
    static CACHE: Cache = const { Cache([const { Stack::new() }; CLASSES]) };
}

/// mimalloc, with a few freed blocks of each size in each thread.
pub(super) struct ThreadCached;

/// Layouts whose blocks can replace each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Class(usize);

impl Class {
    /// None: such blocks are not cached.
    #[inline]
    fn of(layout: Layout) -> Option<Class> {
        let fits = (1..=BLOCK_BYTES_MAX).contains(&layout.size()) && layout.align() <= STEP_BYTES;
        fits.then(|| Class((layout.size() - 1) / STEP_BYTES))
    }

    #[inline]
    fn layout(self) -> Layout {
        // SAFETY: the alignment is a power of two, and the size is small.
        unsafe { Layout::from_size_align_unchecked((self.0 + 1) * STEP_BYTES, STEP_BYTES) }
    }
}

/// The freed blocks of one thread, by class.
struct Cache([Stack; CLASSES]);

impl Drop for Cache {
    fn drop(&mut self) {
        for (class, stack) in self.0.iter().enumerate() {
            while let Some(block) = stack.pop() {
                // SAFETY: mimalloc has made it with the layout of its class, and it has no other owner.
                unsafe { MiMalloc.dealloc(block, Class(class).layout()) };
            }
        }
    }
}

struct Stack {
    count: Cell<usize>,
    blocks: [Cell<*mut u8>; BLOCKS_PER_CLASS_MAX],
}

impl Stack {
    const fn new() -> Stack {
        let blocks = [const { Cell::new(std::ptr::null_mut()) }; BLOCKS_PER_CLASS_MAX];
        Stack { count: Cell::new(0), blocks }
    }

    #[inline]
    fn pop(&self) -> Option<*mut u8> {
        let top = self.count.get().checked_sub(1)?;
        self.count.set(top);
        self.blocks.get(top).map(Cell::get)
    }

    /// False: the stack is full.
    #[inline]
    fn push(&self, block: *mut u8) -> bool {
        let Some(slot) = self.blocks.get(self.count.get()) else { return false };
        slot.set(block);
        self.count.set(self.count.get() + 1);
        true
    }
}

// SAFETY: if a layout has a class, mimalloc makes and frees its block with the layout of that class, which is at
// least as large and as aligned. A cached block has no other owner, and any thread may free a block of mimalloc.
// While a thread ends, `try_with` fails, and its blocks bypass the cache.
unsafe impl GlobalAlloc for ThreadCached {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let class = Class::of(layout);
        if let Some(class) = class
            && let Ok(Some(block)) = CACHE.try_with(|cache| cache.0[class.0].pop())
        {
            return block;
        }
        // SAFETY: neither layout is empty.
        unsafe { MiMalloc.alloc(class.map_or(layout, Class::layout)) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let class = Class::of(layout);
        if let Some(class) = class
            && CACHE.try_with(|cache| cache.0[class.0].push(block)) == Ok(true)
        {
            return;
        }
        // SAFETY: `alloc` has made it with this layout.
        unsafe { MiMalloc.dealloc(block, class.map_or(layout, Class::layout)) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the contract is the caller's, who guarantees that `bytes` is valid with this alignment.
        unsafe {
            let resized = Layout::from_size_align_unchecked(bytes, layout.align());
            match (Class::of(layout), Class::of(resized)) {
                (None, None) => MiMalloc.realloc(block, layout, bytes),
                (old, new) if old == new => block,
                _ => super::move_block(self, block, layout, bytes),
            }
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

    fn cached_blocks() -> usize {
        CACHE.with(|cache| cache.0.iter().map(|stack| stack.count.get()).sum())
    }

    #[test]
    fn a_class_has_room_for_each_of_its_layouts() {
        for bytes in 1..=BLOCK_BYTES_MAX {
            let class = Class::of(layout(bytes)).unwrap();
            assert!(class.0 < CLASSES);
            assert!((bytes..bytes + STEP_BYTES).contains(&class.layout().size()));
        }
        let aligned = Layout::from_size_align(64, 2 * STEP_BYTES).unwrap();
        assert_eq!([layout(BLOCK_BYTES_MAX + 1), aligned].map(Class::of), [None, None]);
    }

    #[test]
    fn the_block_that_was_freed_last_is_used_first_and_can_be_zeroed() {
        // SAFETY: each block is used within its size, and only until it is freed.
        unsafe {
            let blocks = [(); 2].map(|()| ThreadCached.alloc(layout(100)));
            for block in blocks {
                block.write_bytes(1, 100);
                ThreadCached.dealloc(block, layout(100));
            }
            assert_eq!(ThreadCached.alloc_zeroed(layout(110)), blocks[1]);
            assert!(std::slice::from_raw_parts(blocks[1], 110) == [0; 110]);
            assert_eq!(ThreadCached.alloc(layout(97)), blocks[0]);
        }
    }

    #[test]
    fn a_block_keeps_its_content_within_between_and_beyond_the_classes() {
        let mut bytes = 20;
        // SAFETY: the block is used within its size, and always passed with its current one.
        unsafe {
            let mut block = ThreadCached.alloc(layout(bytes));
            for next in [32, 33, BLOCK_BYTES_MAX, BLOCK_BYTES_MAX + 1, 9_000, 500, 1] {
                let content = bytes as u8;
                let kept = bytes.min(next);
                block.write_bytes(content, bytes);
                block = ThreadCached.realloc(block, layout(bytes), next);
                bytes = next;
                assert_eq!(std::slice::from_raw_parts(block, kept), vec![content; kept]);
            }
        }
    }

    #[test]
    fn a_thread_keeps_few_of_the_blocks_of_another() {
        // SAFETY: the layout is not empty.
        let allocate = |()| unsafe { ThreadCached.alloc(layout(100)).expose_provenance() };
        let addresses = [(); 100].map(allocate);
        let consumer = std::thread::spawn(move || {
            for block in addresses.map(std::ptr::with_exposed_provenance_mut) {
                // SAFETY: each block is freed once, with its layout.
                unsafe { ThreadCached.dealloc(block, layout(100)) };
            }
            cached_blocks()
        });
        assert_eq!(consumer.join().unwrap(), BLOCKS_PER_CLASS_MAX);
    }
}
