//! Lists of byte strings in one buffer.
//!
//! A run has thousands of small keys and values, and is cloned, encoded and decoded several times on its way.
//! As a repeated field, each of them would need a reference count every time.

use crate::proto::invalid;
use crate::types::Failure;
use crate::v1::PackedBytes;

impl PackedBytes {
    pub fn len(&self) -> usize {
        self.lengths.len()
    }

    pub fn is_empty(&self) -> bool {
        self.lengths.is_empty()
    }

    /// Iterates over the byte strings. Ends early if the list is not [valid](Self::validate).
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        split(&self.data, &self.lengths)
    }

    /// Fails unless the lengths add up to the data.
    pub fn validate(&self) -> Result<(), Failure> {
        let expected: u64 = self.lengths.iter().copied().map(u64::from).sum();
        let actual = self.data.len() as u64;
        if expected != actual {
            return Err(invalid(format!(
                "a packed list has {actual} bytes, but its lengths add up to {expected}"
            )));
        }
        Ok(())
    }
}

impl<'a> FromIterator<&'a [u8]> for PackedBytes {
    fn from_iter<Items: IntoIterator<Item = &'a [u8]>>(items: Items) -> PackedBytes {
        let mut packer = Packer::default();
        for item in items {
            packer.push(item);
        }
        packer.finish()
    }
}

/// Builds a packed list.
#[derive(Clone, Debug, Default)]
pub(super) struct Packer {
    data: Vec<u8>,
    lengths: Vec<u32>,
}

impl Packer {
    pub fn push(&mut self, item: &[u8]) {
        // A larger item makes the list invalid.
        self.lengths.push(u32::try_from(item.len()).unwrap_or(u32::MAX));
        self.data.extend_from_slice(item);
    }

    pub fn len(&self) -> usize {
        self.lengths.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        split(&self.data, &self.lengths)
    }

    pub fn bytes(&self) -> usize {
        self.data.len()
    }

    pub fn finish(self) -> PackedBytes {
        PackedBytes { data: self.data.into(), lengths: self.lengths }
    }
}

fn split<'a>(mut data: &'a [u8], lengths: &'a [u32]) -> impl Iterator<Item = &'a [u8]> {
    lengths.iter().map_while(move |length| data.split_off(..*length as usize))
}
