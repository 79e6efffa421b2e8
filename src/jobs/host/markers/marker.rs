//! The names of markers. A listing shows all that a decision needs, so no marker has to be read.

use std::fmt;

use ratoon_model::proto::internal::v1::Incarnation;
use ratoon_model::types::Index;

/// A small object that says who has used a store.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Marker {
    /// The epoch of the cluster that it is about.
    pub epoch: Index,
    pub kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Kind {
    /// `EPOCH`: a takeover has begun this epoch.
    TakeOver,
    /// `EPOCH-INDEX-ID-NUMBER`: this incarnation has used the store, and had counted so many markers.
    Head(Incarnation),
    /// `EPOCH-INDEX-ID-copy`: this incarnation belongs to a copy, which has stopped or must stop.
    Copy(Incarnation),
}

impl Marker {
    /// Returns `None` for a name that is not a marker's.
    pub fn parse(name: &str) -> Option<Marker> {
        let fields: Vec<&str> = name.split('-').collect();
        let kind = match fields[..] {
            [_] => Kind::TakeOver,
            [_, began_index, id, last] => {
                let began_index = began_index.parse().ok()?;
                let id = u64::from_str_radix(id, 16).ok()?;
                if last == "copy" {
                    Kind::Copy(Incarnation { began_index, id, markers: 0 })
                } else {
                    Kind::Head(Incarnation { began_index, id, markers: last.parse().ok()? })
                }
            }
            _ => return None,
        };
        Some(Marker { epoch: fields[0].parse().ok()?, kind })
    }
}

impl fmt::Display for Marker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let epoch = self.epoch;
        match self.kind {
            Kind::TakeOver => write!(f, "{epoch}"),
            Kind::Head(Incarnation { began_index, id, markers }) => {
                write!(f, "{epoch}-{began_index}-{id:016x}-{markers}")
            }
            Kind::Copy(Incarnation { began_index, id, .. }) => {
                write!(f, "{epoch}-{began_index}-{id:016x}-copy")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_markers_are_stable() {
        let incarnation = |markers| Incarnation { began_index: 12, id: 0xab, markers };
        for (name, kind) in [
            ("7", Kind::TakeOver),
            ("7-12-00000000000000ab-3", Kind::Head(incarnation(3))),
            ("7-12-00000000000000ab-copy", Kind::Copy(incarnation(0))),
        ] {
            let marker = Marker { epoch: 7, kind };
            assert_eq!((Marker::parse(name), marker.to_string()), (Some(marker), name.to_owned()));
        }
    }

    #[test]
    fn other_objects_are_no_markers() {
        for name in ["", ".DS_Store", "7-12", "7-12-ab-3#1", "7-12-xy-3", "7-12-ab-3-4"] {
            assert_eq!(Marker::parse(name), None, "{name}");
        }
    }
}
