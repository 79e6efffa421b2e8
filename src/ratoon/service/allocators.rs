//! Options of the allocators: mimalloc for Rust, and `malloc` for RocksDB.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_long};

// Links the library also where it is not the global allocator.
use mimalloc as _;

/// `mi_option_purge_delay` of `mimalloc.h`, in milliseconds. The bindings do not have it.
const PURGE_DELAY: c_int = 15;
/// `mi_option_generic_collect`: after this many slow allocations, a thread releases what other threads have freed.
const GENERIC_COLLECT: c_int = 34;
/// `mi_option_page_full_retain`: the full pages of each size that a thread keeps for itself.
const PAGE_FULL_RETAIN: c_int = 36;

// SAFETY: these are the declarations of `mimalloc.h`. They take no pointer, and check the number of the option.
unsafe extern "C" {
    safe fn mi_option_set(option: c_int, value: c_long);
    #[cfg(test)]
    safe fn mi_option_get(option: c_int) -> c_long;
}

/// Makes both allocators return freed memory to the kernel immediately, which costs CPU time. By
/// default they keep large freed blocks for a while, which adds over 100 MiB to a node that handles
/// large values.
pub(super) fn return_freed_memory() {
    mi_option_set(PURGE_DELAY, 0);
    mi_option_set(GENERIC_COLLECT, 100);
    mi_option_set(PAGE_FULL_RETAIN, 0);
    #[cfg(target_env = "gnu")]
    // SAFETY: the calls take no pointer, and change one number under the lock of the allocator.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 256 * 1024);
        libc::mallopt(libc::M_ARENA_MAX, 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_numbers_name_the_options_that_have_these_defaults() {
        let options = [PURGE_DELAY, GENERIC_COLLECT, PAGE_FULL_RETAIN];
        assert_eq!(options.map(|option| mi_option_get(option)), [1_000, 10_000, 2]);
    }
}
