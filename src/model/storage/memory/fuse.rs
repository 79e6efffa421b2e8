//! Fault injection: makes a simulated disk fail at a chosen operation.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::storage::StorageError;

/// A countdown to the failure of a simulated disk. Everything on one disk shares it.
#[derive(Clone, Default)]
pub struct Fuse {
    /// 0: the disk works; 1: it has failed; n: it fails at the (n - 1)th operation from now.
    left: Arc<AtomicU64>,
}

impl Fuse {
    /// Makes the disk fail at its `nth` write operation from now on, counted from 1.
    pub fn light(&self, nth: u64) {
        assert!(nth > 0, "operations are counted from 1");
        self.left.store(nth + 1, Ordering::Relaxed);
    }

    /// Makes the disk work again.
    pub fn replace(&self) {
        self.left.store(0, Ordering::Relaxed);
    }

    /// Whether the disk has failed.
    pub fn is_blown(&self) -> bool {
        self.left.load(Ordering::Relaxed) == 1
    }

    /// Counts a write operation, and fails if the disk has failed. Call it before each write.
    pub(super) fn operate(&self) -> Result<(), StorageError> {
        let left = self.left.load(Ordering::Relaxed);
        if left > 1 {
            self.left.store(left - 1, Ordering::Relaxed);
        }
        match left {
            0 => Ok(()),
            3.. => Ok(()),
            _ => Err(StorageError::Failed {
                attempted: "writing".to_owned(),
                cause: "the disk failed".to_owned(),
            }),
        }
    }
}
