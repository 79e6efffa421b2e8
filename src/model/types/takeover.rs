//! The lineage of a takeover, by which two takeovers of one cluster recognize each other as rivals.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::limits::NOTICES_MAX;
use crate::proto::internal::v1::{Authority, TakeOver};
use crate::proto::v1::Lineage;
use crate::types::{Code, Failure, Index, Keyring};

/// Epochs in the lineage of a takeover.
const LINEAGE_EPOCHS_MAX: usize = 256;
/// Rival takeovers that a cluster records.
const RIVALS_MAX: usize = 16;

impl TakeOver {
    /// Adds the lineage. `replaced` are the takeovers that this takeover replaces, in
    /// addition to the lineage of its predecessor.
    pub fn with_lineage(self, authorities: &[Authority], replaced: &BTreeSet<Index>) -> TakeOver {
        let predecessor = authorities[0].take_over();
        let mut epochs = vec![self.epoch];
        let earlier = replaced.iter().copied().chain(predecessor.epochs().iter().copied());
        add_new(&mut epochs, earlier, LINEAGE_EPOCHS_MAX);

        let mut lineage_keys = Vec::new();
        let new_keys = authorities.iter().map(|authority| lineage_key(&authority.secret));
        add_new(&mut lineage_keys, new_keys.chain(predecessor.lineage_keys), NOTICES_MAX);

        let proofs =
            lineage_keys.iter().map(|key| proof(key, &epochs).as_bytes().to_vec().into()).collect();
        TakeOver { lineage: Some(Lineage { epochs, proofs }), lineage_keys, ..self }
    }

    /// The epochs of the lineage.
    fn epochs(&self) -> &[Index] {
        self.lineage.as_ref().map_or(&[], |lineage| &lineage.epochs)
    }

    /// Whether this is the takeover of that epoch, or has replaced it. The original cluster has the
    /// epoch 0.
    pub fn includes(&self, epoch: Index) -> bool {
        epoch == 0 || self.epochs().contains(&epoch)
    }

    /// Whether the author of the lineage had the secret of one of this takeover's predecessors.
    pub fn verifies(&self, other: &Lineage) -> bool {
        if other.epochs.len() > LINEAGE_EPOCHS_MAX || other.proofs.len() > NOTICES_MAX {
            return false;
        }
        self.lineage_keys.iter().any(|key| {
            let expected = proof(key, &other.epochs);
            other.proofs.iter().any(|given| expected == given[..])
        })
    }
}

impl Authority {
    /// The last takeover, or a default value with epoch 0 if there was none.
    pub fn take_over(&self) -> TakeOver {
        self.keyring.as_ref().and_then(|keyring| keyring.take_over.clone()).unwrap_or_default()
    }
}

fn lineage_key(secret: &[u8]) -> Bytes {
    blake3::derive_key("ratoon 2027-01 lineage of a take-over", secret).to_vec().into()
}

fn proof(key: &[u8], epochs: &[Index]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new_keyed(blake3::hash(key).as_bytes());
    for epoch in epochs {
        hasher.update(&epoch.to_be_bytes());
    }
    hasher.finalize()
}

impl TakeOver {
    /// Whether `RecordRival` would record this epoch.
    pub fn is_new_rival(&self, epoch: Index) -> bool {
        let can_record = self.lineage.is_some() && self.rivals.len() < RIVALS_MAX;
        can_record && !self.includes(epoch) && !self.rivals.contains(&epoch)
    }
}

impl Keyring {
    /// The epochs of the other takeovers that this cluster has detected.
    pub fn rivals(&self) -> &[Index] {
        self.take_over.as_ref().map_or(&[], |take_over| &take_over.rivals)
    }

    /// Fails if the cluster has found itself to be a copy.
    pub fn require_no_fork(&self) -> Result<(), Failure> {
        if self.fork.is_none() {
            return Ok(());
        }
        let message =
            "the cluster runs from a copy or an old state of its disks, so it refuses writes";
        Err(Failure::new(Code::ReadOnly, message)
            .hint("an operator must decide which state to keep: see `ratoon status`"))
    }

    /// Fails if the cluster has met another history of itself, and waits for an operator.
    pub fn require_writable(&self) -> Result<(), Failure> {
        self.require_no_fork()?;
        if self.rivals().is_empty() {
            return Ok(());
        }
        let rivals: Vec<String> = self.rivals().iter().map(Index::to_string).collect();
        let message = format!(
            "the cluster was taken over twice, so it refuses writes: this side has epoch {}, and has met {}",
            self.epoch(),
            rivals.join(", ")
        );
        Err(Failure::new(Code::ReadOnly, message)
            .hint("an operator must choose one side: see `ratoon status`"))
    }
}

pub fn add_new<T: PartialEq>(list: &mut Vec<T>, items: impl Iterator<Item = T>, count_max: usize) {
    for item in items {
        if !list.contains(&item) && list.len() < count_max {
            list.push(item);
        }
    }
}
