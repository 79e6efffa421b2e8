//! What rows cost the namespaces that have a quota.

use bincode::{BorrowDecode, Encode};
use std::ops::{AddAssign, SubAssign};

/// What namespaces are charged, or a change of that. Files can share content, so the sum of their sizes
/// can exceed 64 bits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, BorrowDecode)]
pub struct Charge {
    pub stored_bytes: i128,
    pub uploaded_bytes: i128,
    pub metadata_bytes: i128,
    pub change_bytes: i128,
    pub deleted_bytes: i128,
}

impl Charge {
    /// What a row of metadata costs in addition to its size. It pays for the rows that accompany it,
    /// like a layer or a retention reference.
    const ROW_OVERHEAD_BYTES: usize = 256;

    /// The charge of a row of metadata that has this size.
    pub fn of_metadata(bytes: usize) -> Charge {
        Charge { metadata_bytes: (bytes + Charge::ROW_OVERHEAD_BYTES) as i128, ..Charge::default() }
    }

    pub fn of_upload(bytes: u64) -> Charge {
        Charge { uploaded_bytes: bytes.into(), ..Charge::default() }
    }

    /// What counts against the limit of a quota.
    pub fn total(&self) -> i128 {
        self.stored_bytes + self.uploaded_bytes
    }
}

impl AddAssign for Charge {
    fn add_assign(&mut self, other: Charge) {
        self.stored_bytes += other.stored_bytes;
        self.uploaded_bytes += other.uploaded_bytes;
        self.metadata_bytes += other.metadata_bytes;
        self.change_bytes += other.change_bytes;
        self.deleted_bytes += other.deleted_bytes;
    }
}

impl SubAssign for Charge {
    fn sub_assign(&mut self, other: Charge) {
        self.stored_bytes -= other.stored_bytes;
        self.uploaded_bytes -= other.uploaded_bytes;
        self.metadata_bytes -= other.metadata_bytes;
        self.change_bytes -= other.change_bytes;
        self.deleted_bytes -= other.deleted_bytes;
    }
}
