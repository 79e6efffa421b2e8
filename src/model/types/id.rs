//! Identifiers that only nodes use. Rows encode them, and logs show them, like their numbers.

use std::fmt;

use bincode::{Decode, Encode};

/// Identifies a collection, regardless of its name; never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode)]
pub struct CollectionId(pub u64);

/// Identifies a layer, in which a collection stores its records; never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Encode, Decode)]
pub struct LayerId(pub u64);

/// A Raft term, which has at most one leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Encode, Decode)]
pub struct Term(pub u64);

impl LayerId {
    pub fn next(self) -> LayerId {
        LayerId(self.0 + 1)
    }
}

macro_rules! show_as_number {
    ($id:ty: $($format:ident),*) => {
        $(impl fmt::$format for $id {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::$format::fmt(&self.0, f)
            }
        })*
    };
}

show_as_number!(CollectionId: Display, Debug);
show_as_number!(LayerId: Display, Debug);
show_as_number!(Term: Display, Debug);
