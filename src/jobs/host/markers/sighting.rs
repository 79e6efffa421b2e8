//! Sorts the markers of one listing by what they mean for this cluster. It decides nothing.

use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::Incarnation;
use ratoon_model::types::Index;
use ratoon_store::StateError;
use ratoon_store::cluster::incarnations;

use super::marker::{Kind, Marker};

#[derive(Default)]
pub struct Sighting {
    /// The heads of this cluster's history.
    pub own: Vec<Incarnation>,
    /// The heads of another history of this epoch, unless they are marked as those of a copy.
    pub foreign: Vec<Incarnation>,
    /// The incarnations of other histories that are marked as copies.
    pub copies: Vec<Incarnation>,
    /// An incarnation of this history that is marked as a copy.
    pub own_copy: Option<Incarnation>,
    /// Heads and copies of the epochs that this one has replaced.
    pub replaced: Vec<Marker>,
    /// Whether the takeover of this epoch has left its marker.
    pub has_take_over: bool,
}

impl Sighting {
    /// All markers must be of `epoch`, or of one that it has replaced.
    pub fn of(view: &dyn View, epoch: Index, markers: &[Marker]) -> Result<Sighting, StateError> {
        let mut sighting = Sighting::default();
        for marker in markers {
            match marker.kind {
                Kind::TakeOver => sighting.has_take_over |= marker.epoch == epoch,
                _ if marker.epoch != epoch => sighting.replaced.push(*marker),
                Kind::Head(head) if incarnations::includes(view, &head)? => sighting.own.push(head),
                Kind::Head(head) => sighting.foreign.push(head),
                Kind::Copy(copy) if incarnations::includes(view, &copy)? => {
                    sighting.own_copy = Some(copy);
                }
                Kind::Copy(copy) => sighting.copies.push(copy),
            }
        }
        sighting.foreign.retain(|head| sighting.copies.iter().all(|copy| copy.id != head.id));
        Ok(sighting)
    }

    /// Whether some marker is about another history.
    pub fn shows_fork(&self) -> bool {
        !self.foreign.is_empty() || !self.copies.is_empty() || self.own_copy.is_some()
    }

    pub fn has_head_of(&self, incarnation: &Incarnation) -> bool {
        self.own.iter().any(|head| head.id == incarnation.id)
    }

    /// Splits the own heads into the last one of each incarnation, and those before it.
    pub fn last_and_earlier_heads(&self) -> (Vec<Incarnation>, Vec<Incarnation>) {
        let mut heads = self.own.clone();
        heads.sort_by_key(|head| (head.id, head.markers));
        let mut last = Vec::new();
        let mut earlier = Vec::new();
        for of_incarnation in heads.chunk_by(|one, other| one.id == other.id) {
            if let [before @ .., newest] = of_incarnation {
                earlier.extend(before);
                last.push(*newest);
            }
        }
        (last, earlier)
    }
}
