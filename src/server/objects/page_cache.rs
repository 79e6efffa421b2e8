//! Reads files without waiting for the disk, so that an async task needs no other thread for it.

use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::Path;

use bytes::Bytes;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};

/// None: the kernel does not have the whole range in memory, or anything has failed. That is always so before Linux
/// 5.12, and on file systems without such reads.
pub(super) fn read(path: &Path, range: Range<u64>) -> Option<Bytes> {
    let offset = range.start.try_into().ok()?;
    let length = usize::try_from(range.end - range.start).ok()?;
    // An update of the access time could wait for the journal.
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOATIME;
    let file = openat2(CWD, path, flags, Mode::empty(), ResolveFlags::CACHED).ok()?;
    // With few different sizes, the allocator mostly has a block that is still in the cache of the processor.
    let mut bytes = Vec::<u8>::with_capacity(length.next_power_of_two());
    let buffer = libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: length };
    // rustix needs an initialized buffer for this call, and zeroing it took a tenth of the time of a download.
    #[allow(unsafe_code)]
    // SAFETY: `buffer` is within the capacity of `bytes`, and the kernel has initialized as many bytes as it returns.
    unsafe {
        let count = libc::preadv2(file.as_raw_fd(), &raw const buffer, 1, offset, libc::RWF_NOWAIT);
        bytes.set_len(count.try_into().ok()?);
    }
    (bytes.len() == length).then(|| bytes.into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::IoSliceMut;

    use rustix::io::{ReadWriteFlags, preadv2};

    use super::*;

    /// Asks the kernel in another way than `read` does.
    fn is_supported(path: &Path) -> bool {
        let file = openat2(CWD, path, OFlags::RDONLY, Mode::empty(), ResolveFlags::CACHED);
        let read =
            |file| preadv2(file, &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT);
        file.and_then(read).is_ok()
    }

    #[test]
    fn it_returns_the_whole_range_or_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pack");
        assert_eq!(read(&path, 0..1), None);
        std::fs::write(&path, "content").unwrap();
        // A single lookup fails if another process changes the mounts at that moment.
        let expected = (0..3).any(|_| is_supported(&path)).then(|| "ten".into());
        assert_eq!((0..3).find_map(|_| read(&path, 3..6)), expected);
        assert_eq!(
            [read(&path, 3..8), read(&path, 9..10), read(directory.path(), 0..1)],
            [None, None, None]
        );
    }
}
