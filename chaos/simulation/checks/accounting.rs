//! Every quota is charged exactly the bytes that its namespaces store, and nothing is stored for free.
//!
//! Only quotas have accounts, and most simulated namespaces have none. So this check applies the log to a
//! replica of its own, in which it gives an unlimited quota to every namespace and to `*`.
//!
//! It counts the bytes from the raw rows. It trusts none of the sums that the state machine keeps, and has
//! its own copy of the prices and of the layout of the keys.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use prost::Message;
use ratoon_core::FEATURES;
use ratoon_core::features::files::messages::{ChunkClaim, ChunkRow};
use ratoon_core::features::files::tables::Upload;
use ratoon_core::features::files::{ChunkRef, chunks_of};
use ratoon_core::features::mirrors::messages::Replication;
use ratoon_core::features::quotas;
use ratoon_core::features::quotas::tables::Account;
use ratoon_core::store::stored::{
    self, Applied, Change, ChangeGroup, Descriptor, Encoded, Incoming, Layer, Loans, Record,
};
use ratoon_core::store::{State, read};
use ratoon_model::codec::{encode_entry, encode_request};
use ratoon_model::kv::{Batch, Family, KeyWrites, View};
use ratoon_model::proto::v1::ChunkList;
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::{
    CollectionId, Command, Committed, Name, NamespacePattern, Payload, Request,
};

/// The number of entries between two comparisons. An accounting error persists, so infrequent
/// comparisons suffice.
const COMPARE_EVERY: usize = 16;

const VERSION_OVERHEAD_BYTES: u64 = 64;
const INCLUDED_TYPE_BYTES: usize = 32;
const METADATA_OVERHEAD_BYTES: usize = 256;
const CHUNK_BYTES_MIN: u64 = 256;

const DESCRIPTOR: u8 = 0x12;
const LAYER: u8 = 0x13;
const TAG: u8 = 0x16;
const REPLICATION: u8 = 0x1d;
const LOCK: u8 = 0x3d;
const CHUNK: u8 = 0x45;
const CHUNK_LIST: u8 = 0x46;
const COLLECTED_EXPIRY: u8 = 0xa3;
const LOG: u8 = 0x52;
const ACCOUNT: u8 = 0x60;
const INCOMING: u8 = 0x62;
const UPLOAD: u8 = 0x63;
const LOANS: u8 = 0x74;

pub struct Accounting {
    state: State,
    db: MemoryState,
    followed: usize,
    pub compared: u64,
}

impl Accounting {
    pub fn begin(first: &MemoryState) -> Result<Accounting> {
        let db = MemoryState::from_checkpoint(&first.checkpoint()?);
        let state = State::load(&db.latest(), FEATURES)?;
        let mut accounting = Accounting { state, db, followed: 0, compared: 0 };
        accounting.add_quotas()?;
        Ok(accounting)
    }

    /// Takes all committed entries, and applies the new entries.
    pub fn follow(&mut self, entries: &[Committed]) -> Result<()> {
        for entry in &entries[self.followed..] {
            self.apply(entry)
                .with_context(|| format!("the accounting after entry {}", entry.index))?;
        }
        Ok(())
    }

    pub fn finish(&mut self, entries: &[Committed]) -> Result<()> {
        self.follow(entries)?;
        self.compare()
            .with_context(|| format!("the accounting after entry {}", self.state.applied()))
    }

    fn apply(&mut self, entry: &Committed) -> Result<()> {
        let mut batch = Batch::default();
        self.state.apply(&self.db.latest(), &mut batch, entry)?;
        self.db.write(&batch)?;
        self.followed += 1;
        if self.followed.is_multiple_of(COMPARE_EVERY) {
            self.add_quotas()?;
            self.compare()?;
        }
        Ok(())
    }

    fn add_quotas(&mut self) -> Result<()> {
        // A cluster with a rival refuses new quotas. The quota for `*` still covers every
        // namespace.
        if !self.state.register().keyring.rivals().is_empty() {
            return Ok(());
        }
        let namespaces = read::list_namespaces(&self.db.latest())?;
        let mut missing: BTreeSet<_> = namespaces.into_iter().map(|found| found.name).collect();
        missing.insert("*".to_owned());
        for (pattern, _) in quotas::list_quotas(&self.db.latest(), 0)? {
            missing.remove(&pattern.to_string());
        }
        for namespace in missing {
            self.insert(Command::set_quota(&namespace, u64::MAX))?;
        }
        Ok(())
    }

    /// Applies a command between two entries of the log. It takes no index.
    fn insert(&mut self, command: Command) -> Result<()> {
        let request = encode_request(&Request::from(command));
        let payload = Payload::Command(encode_entry(self.state.time().monotonic, &request));
        let entry =
            Committed { index: self.state.applied() + 1, term: self.state.applied_term(), payload };
        let mut batch = Batch::default();
        self.state.apply(&self.db.latest(), &mut batch, &entry)?.reply?;
        batch.set(Family::Meta, Applied::KEY.to_vec(), KeyWrites::default());
        for time in batch.family(Family::Times).puts.clone().into_keys() {
            batch.set(Family::Times, time, KeyWrites::default());
        }
        self.db.write(&batch)?;
        self.state = State::load(&self.db.latest(), FEATURES)?;
        Ok(())
    }

    fn compare(&mut self) -> Result<()> {
        let view = &self.db.latest();
        let new_count = || Count { view, bytes: BTreeMap::new() };
        let mut data = new_count();
        data.add_versions()?;
        data.move_loans()?;
        data.add_uploads()?;
        let mut metadata = new_count();
        metadata.add_metadata()?;
        let mut changes = new_count();
        changes.add_changes()?;
        let mut deleted = new_count();
        deleted.add_deleted()?;
        for (pattern, quota) in quotas::list_quotas(view, 0)? {
            let row = data.row(ACCOUNT, pattern.to_string().as_bytes())?;
            let account: Account = stored::decode(&row.context("a quota has no account")?)?;
            for (what, count, charged) in [
                ("data", &data, quota.used_bytes),
                ("metadata", &metadata, quota.metadata_bytes),
                ("changes", &changes, account.charge.change_bytes.try_into()?),
                ("deleted content", &deleted, account.charge.deleted_bytes.try_into()?),
            ] {
                let stored = count.sum(&pattern);
                ensure!(
                    stored == charged,
                    "{pattern} stores {stored} bytes of {what}, but is charged {charged}"
                );
            }
            self.compared += 1;
        }
        Ok(())
    }
}

/// The bytes of each namespace, by the rows of one state.
struct Count<'a> {
    view: &'a dyn View,
    bytes: BTreeMap<Name, u64>,
}

impl Count<'_> {
    fn sum(&self, pattern: &NamespacePattern) -> u64 {
        self.bytes.iter().filter(|(name, _)| pattern.matches(name)).map(|(_, bytes)| bytes).sum()
    }

    fn add(&mut self, namespace: &str, bytes: u64) -> Result<()> {
        *self.bytes.entry(Name::parse("namespace", namespace)?).or_default() += bytes;
        Ok(())
    }

    fn add_versions(&mut self) -> Result<()> {
        self.add_layers(Family::Records, Self::version_bytes)
    }

    /// Moves what is lent to the borrowers. Only a pass can tell which versions these are, so this
    /// checks the bounds: a namespace lends only what it stores, and nothing for free.
    fn move_loans(&mut self) -> Result<()> {
        let mut debts = Vec::new();
        for_each_row(self.view, Family::Meta, &[LOANS], |id, row| {
            let loans: Loans = stored::decode(row)?;
            let owed: u64 = loans.debts.values().sum();
            ensure!(loans.credit_bytes <= owed, "nobody is charged a part of {loans:?}");
            let row = self.row(LAYER, id)?.context("loans have outlasted their layer")?;
            let layer: Layer = stored::decode(&row)?;

            let lender = self.namespace_of(layer.collection_id)?.context("a loan has no lender")?;
            let bytes = self.bytes.entry(Name::parse("namespace", &lender)?).or_default();
            *bytes = bytes.checked_sub(loans.credit_bytes).context("more is lent than stored")?;
            debts.extend(loans.debts);
            Ok(())
        })?;
        debts.into_iter().try_for_each(|(namespace, bytes)| self.add(&namespace, bytes))
    }

    fn add_changes(&mut self) -> Result<()> {
        for_each_row(self.view, Family::Meta, &[COLLECTED_EXPIRY], |key, _| {
            let row = self.row(LAYER, &key[..8])?.context("an expiry has outlasted its layer")?;
            let layer: Layer = stored::decode(&row)?;
            let namespace =
                self.namespace_of(layer.collection_id)?.context("nobody is charged an expiry")?;
            // Its deadline of 16 bytes is free.
            self.add(&namespace, key.len() as u64 - 16)
        })?;
        self.add_layers(Family::Changes, |_, index_and_key, row| {
            let ChangeGroup { earlier_keys: mut keys, change } = stored::decode(row)?;
            let (_, last) =
                index_and_key.split_first_chunk::<8>().context("a change has no index")?;
            keys.push(last);
            // Each key counts with a layer and an index.
            let mut bytes: usize = keys.iter().map(|key| 16 + key.len()).sum();
            if let Change::DeleteRange { end: Some(end) } = change {
                bytes += end.len();
            }
            Ok(bytes as u64)
        })
    }

    fn add_metadata(&mut self) -> Result<()> {
        for tag in [DESCRIPTOR, TAG, LOG] {
            for_each_row(self.view, Family::Meta, &[tag], |key, row| {
                if tag == DESCRIPTOR && stored::decode::<Descriptor>(row)?.dropped {
                    return Ok(());
                }
                let (id, name) = key.split_first_chunk().context("metadata has no collection")?;
                if tag == TAG && name.starts_with(b"tmp-") {
                    return Ok(());
                }
                let namespace = self.namespace_of(CollectionId(u64::from_be_bytes(*id)))?;
                let namespace = namespace.context("metadata has outlasted its collection")?;
                self.add(&namespace, (1 + key.len() + row.len() + METADATA_OVERHEAD_BYTES) as u64)
            })?;
        }
        for_each_row(self.view, Family::Meta, &[REPLICATION], |key, row| {
            let replication: Replication = message(row)?;
            if replication.options.as_ref().is_none_or(|options| !options.remote.is_empty()) {
                return Ok(());
            }
            let (namespace, _) =
                std::str::from_utf8(key)?.split_once('\0').context("a replication has no scope")?;
            self.add(namespace, (replication.encoded_len() + METADATA_OVERHEAD_BYTES) as u64)
        })?;
        for_each_row(self.view, Family::Meta, &[LOCK], |key, _| {
            let namespace = key.split(|byte| *byte == 0).next().context("a lock has no name")?;
            self.add(
                std::str::from_utf8(namespace)?,
                (3 * (1 + key.len()) + METADATA_OVERHEAD_BYTES) as u64,
            )
        })?;
        self.add_layers(Family::Ranges, |_, key, row| {
            Ok((8 + key.len() + row.len() + METADATA_OVERHEAD_BYTES) as u64)
        })
    }

    /// Adds a family whose keys begin with a layer. `cost` gets the rest of the key, and the row.
    fn add_layers(
        &mut self,
        family: Family,
        cost: impl Fn(&Self, &[u8], &[u8]) -> Result<u64>,
    ) -> Result<()> {
        let mut by_layer = BTreeMap::<[u8; 8], u64>::new();
        for_each_row(self.view, family, &[], |key, row| {
            let (layer, key) = key.split_first_chunk().context("a row has no layer")?;
            *by_layer.entry(*layer).or_default() += cost(self, key, row)?;
            Ok(())
        })?;
        for (id, bytes) in by_layer {
            let row = self.row(LAYER, &id)?.context("rows have outlasted their layer")?;
            let layer: Layer = stored::decode(&row)?;
            match self.namespace_of(layer.collection_id)? {
                Some(namespace) => self.add(&namespace, bytes)?,
                None => bail!(
                    "nobody is charged the {bytes} bytes of collection {}",
                    layer.collection_id
                ),
            }
        }
        Ok(())
    }

    fn namespace_of(&self, collection_id: CollectionId) -> Result<Option<String>> {
        let id = collection_id.0.to_be_bytes();
        let descriptors = [&[DESCRIPTOR], &id[..]].concat();
        let mut cursor = self.view.cursor(Family::Meta);
        cursor.seek(&descriptors);
        if let Some((_, newest)) = cursor.entry().filter(|(key, _)| key.starts_with(&descriptors)) {
            return Ok(Some(stored::decode::<Descriptor>(newest)?.namespace));
        }
        let Some(row) = self.row(INCOMING, &id)? else { return Ok(None) };
        Ok(Some(stored::decode::<Incoming>(&row)?.namespace))
    }

    fn version_bytes(&self, key: &[u8], row: &[u8]) -> Result<u64> {
        // A terminator of 2 bytes and the version follow the user's key, in which a zero takes 2 bytes.
        let escaped = &key[..key.len() - 10];
        let key_bytes = escaped.iter().filter(|byte| **byte != 0).count() as u64;
        let mut bytes = VERSION_OVERHEAD_BYTES + key_bytes;
        if let Record::Value { content_type, value, .. } = stored::decode_record(row)? {
            bytes += value.len() as u64;
            bytes += content_type.len().saturating_sub(INCLUDED_TYPE_BYTES) as u64;
            for chunk in chunks_of(content_type, value)? {
                bytes += self.chunk_bytes(&chunk)?;
            }
        }
        Ok(bytes)
    }

    /// The bytes charged for a chunk: the content below it, plus what each of its lists takes
    /// beyond 1/1,024 of the content that the list covers.
    fn chunk_bytes(&self, chunk: &ChunkRef) -> Result<u64> {
        if !chunk.is_list() {
            return Ok(chunk.size);
        }
        let row = self.row(CHUNK_LIST, &chunk.digest)?.context("a list is missing")?;
        let Encoded(list) = stored::decode(&row)?;
        let mut bytes = (list.len() as u64).saturating_sub(chunk.size / 1_024);
        for child in ChunkList::decode(&list[..])?.chunks {
            bytes += self.chunk_bytes(&child)?;
        }
        Ok(bytes)
    }

    /// Adds the bytes of uploads. Also checks that each chunk that only an upload keeps alive is
    /// charged to some namespace.
    fn add_uploads(&mut self) -> Result<()> {
        let mut paid = BTreeMap::<Vec<u8>, u64>::new();
        for_each_row(self.view, Family::Meta, &[UPLOAD], |key, row| {
            let (digest, namespace) = key.split_at(32);
            let Upload { bytes, .. } = stored::decode(row)?;
            *paid.entry(digest.to_vec()).or_default() += bytes;
            self.add(std::str::from_utf8(namespace)?, bytes)
        })?;
        for_each_row(self.view, Family::Meta, &[CHUNK], |digest, row| {
            let ChunkRow { size, level, claims, .. } = message(row)?;
            if claims.values().any(|claim| is_unheld(claim) && claim.is_uploaded) {
                let stored =
                    self.chunk_bytes(&ChunkRef { digest: digest.to_vec().into(), size, level })?;
                let charged = paid.get(digest).copied().unwrap_or(0);
                ensure!(
                    charged >= stored,
                    "an upload keeps {stored} bytes, but is charged {charged}"
                );
            }
            Ok(())
        })
    }

    fn add_deleted(&mut self) -> Result<()> {
        for_each_row(self.view, Family::Meta, &[CHUNK], |_, row| {
            let chunk: ChunkRow = message(row)?;
            for namespace in &chunk.namespaces {
                let is_deleted = match chunk.claims.get(namespace) {
                    Some(claim) => is_unheld(claim) && !claim.is_uploaded,
                    None => chunk.claims.is_empty() && chunk.references == 0 && !chunk.is_uploaded,
                };
                if is_deleted {
                    self.add(namespace, CHUNK_BYTES_MIN.max(chunk.size + chunk.excess_bytes))?;
                }
            }
            Ok(())
        })
    }

    fn row(&self, tag: u8, key: &[u8]) -> Result<Option<bytes::Bytes>> {
        Ok(self.view.get(Family::Meta, &[&[tag], key].concat())?)
    }
}

fn is_unheld(claim: &ChunkClaim) -> bool {
    claim.lists == 0 && claim.collections.is_empty()
}

/// Visits the rows whose keys have a prefix, with the rest of their keys.
fn for_each_row(
    view: &dyn View,
    family: Family,
    prefix: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>,
) -> Result<()> {
    let mut cursor = view.cursor(family);
    cursor.seek(prefix);
    while let Some((key, row)) = cursor.entry()
        && let Some(rest) = key.strip_prefix(prefix)
    {
        visit(rest, row)?;
        cursor.next();
    }
    Ok(cursor.status()?)
}

fn message<M: Message + Default>(row: &[u8]) -> Result<M> {
    let Encoded(bytes) = stored::decode(row)?;
    Ok(M::decode(&bytes[..])?)
}

#[cfg(test)]
mod tests {
    use ratoon_core::store::{Genesis, genesis};
    use ratoon_model::types::UnixTime;
    use ratoon_model::types::{
        Addresses, ClusterId, CollectionName, FIRST_LEVEL, Keyring, Node, NodeId, RegisteredClient,
    };

    use super::*;

    #[test]
    fn a_version_that_no_entry_has_charged_is_a_violation() -> Result<()> {
        let id = NodeId(1);
        let first = MemoryState::new();
        first.write(&genesis(&Genesis {
            cluster: ClusterId([1; 16]),
            node: Node {
                id,
                addresses: Addresses::default(),
                learner: false,
                lacks_packs: false,
                priority: 0,
            },
            keyring: Keyring::of_node((id, [0; 32])),
            created_at: UnixTime::from_millis(1),
            client: RegisteredClient::first([0; 32]),
            feature_level: FIRST_LEVEL,
        }))?;
        let mut accounting = Accounting::begin(&first)?;
        accounting.insert(Command::create_collection(CollectionName::parse("default", "c")?))?;
        accounting.compare()?;

        let mut batch = Batch::default();
        let key = [&1_u64.to_be_bytes()[..], b"key\x00\x01", &[0xff; 8]].concat();
        let stamp =
            stored::Stamp { visible: stored::Visible::AtOnce, unix_time: UnixTime::from_millis(1) };
        batch.put(Family::Records, key, stored::encode_record(Record::Tombstone, stamp));
        accounting.db.write(&batch)?;
        let violation = accounting.compare().err().context("it was not found")?;
        assert_eq!(violation.to_string(), "* stores 67 bytes of data, but is charged 0");
        Ok(())
    }
}
