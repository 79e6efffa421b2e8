//! Decoding of keys. It never panics, and accepts exactly what encoding produces.

use super::records::decode_versioned;
use super::*;
use crate::store::error::StateError;
use crate::store::expiries::ExpiryTable;

impl Key {
    pub fn decode(family: Family, bytes: &[u8]) -> Result<Key, StateError> {
        let key = match family {
            Family::Meta => decode_meta(bytes),
            Family::Records => {
                decode_versioned(bytes).map(|(layer, key, index)| Key::Record { layer, key, index })
            }
            Family::Ranges => decode_versioned(bytes).map(|(layer, start, index)| Key::Range {
                layer,
                start,
                index,
            }),
            Family::Changes => decode_change(bytes),
            Family::Times => fixed(bytes).map(|time| Key::Time(u64::from_be_bytes(time))),
        };
        key.ok_or_else(|| unknown(family, bytes))
    }
}

impl Expiring {
    fn decode(bytes: &[u8]) -> Option<Expiring> {
        let (tag, rest) = bytes.split_first()?;
        match *tag {
            COLLECTION => number(rest).map(Expiring::Collection),
            NAMESPACE => name("namespace", rest).map(Expiring::Namespace),
            MERGE_OUTCOME => number(rest).map(Expiring::MergeOutcome),
            MERGE => number(rest).map(Expiring::Load),
            LOCK => lock_name(rest).map(Expiring::Lock),
            TAG => tag_fields(rest).map(|(id, name)| Expiring::Tag(id, name)),
            LOG => two_numbers(rest).map(|(id, index)| Expiring::Undo(id, index)),
            _ => None,
        }
    }
}

impl RetainedBy {
    fn decode(bytes: &[u8]) -> Option<RetainedBy> {
        let (tag, rest) = bytes.split_first()?;
        match *tag {
            RETAINED_BY_LAYER => number(rest).map(RetainedBy::Layer),
            RETAINED_BY_TAG => {
                let (collection_id, name) = tag_fields(rest)?;
                Some(RetainedBy::Tag { collection_id, name })
            }
            RETAINED_BY_MERGE => number(rest).map(RetainedBy::Merge),
            RETAINED_BY_LOG => number(rest).map(RetainedBy::Log),
            RETAINED_BY_MERGE_BASE => number(rest).map(RetainedBy::MergeBase),
            _ => None,
        }
    }
}

pub(super) fn unknown(family: Family, key: &[u8]) -> StateError {
    let shown = &key[..key.len().min(24)];
    StateError::corrupt(format!(
        "family {} has a row with the invalid key {shown:02x?}",
        family.name()
    ))
}

fn collection_name(bytes: &[u8]) -> Option<CollectionName> {
    let middle = bytes.iter().position(|byte| *byte == 0)?;
    Some(CollectionName {
        namespace: name("namespace", &bytes[..middle])?,
        name: name("collection", &bytes[middle + 1..])?,
    })
}

fn decode_meta(bytes: &[u8]) -> Option<Key> {
    let (tag, rest) = bytes.split_first()?;
    match *tag {
        APPLIED => rest.is_empty().then_some(Key::Applied),
        CONF_STATE => rest.is_empty().then_some(Key::ConfState),
        CLUSTER => rest.is_empty().then_some(Key::Cluster),
        COUNTERS => rest.is_empty().then_some(Key::Counters),
        SCRUB => rest.is_empty().then_some(Key::Scrub),
        NAMESPACE => name("namespace", rest).map(Key::Namespace),
        COLLECTION => collection_name(rest).map(Key::Collection),
        DESCRIPTOR => two_numbers(rest)
            .map(|(collection_id, index)| Key::Descriptor { collection_id, index: !index }),
        LAYER => number(rest).map(Key::Layer),
        STORED_EXPIRY => ExpiryKey::decode(ExpiryTable::Stored, rest).map(Key::Expiry),
        COLLECTED_EXPIRY => ExpiryKey::decode(ExpiryTable::Collected, rest).map(Key::Expiry),
        TRIMMED_EXPIRIES => number(rest).map(Key::TrimmedExpiries),
        EXPIRY_CURSOR => number(rest).map(Key::ExpiryCursor),
        TIME_SET_BACK => number(rest).map(Key::TimeSetBack),
        DROPPED => {
            let (rest, collection_id) = rest.split_last_chunk::<8>()?;
            let name = collection_name(rest.strip_suffix(&[0])?)?;
            Some(Key::Dropped { name, collection_id: u64::from_be_bytes(*collection_id) })
        }
        RETENTION => {
            let (position, owner) = rest.split_at_checked(16)?;
            let (layer, index) = two_numbers(position)?;
            Some(Key::Retention { layer, index, owner: RetainedBy::decode(owner)? })
        }
        TAG => tag_fields(rest).map(|(collection_id, name)| Key::Tag { collection_id, name }),
        WATERMARK => two_numbers(rest).map(|(layer, index)| Key::Watermark { layer, index }),
        EVENT => {
            two_numbers(rest).map(|(index, collection_id)| Key::Event { index, collection_id })
        }
        WINDOW => two_numbers(rest).map(|(layer, end)| Key::Window { layer, end }),
        PUBLICATION => two_numbers(rest).map(|(layer, id)| Key::Publication { layer, id }),
        ARRIVAL => number(rest).map(Key::Arrival),
        SLOT => collection_name(rest).map(Key::Slot),
        MERGE => number(rest).map(Key::Merge),
        MERGE_OUTCOME => number(rest).map(Key::MergeOutcome),
        KEPT_KEYS => {
            let (load, last) = rest.split_first_chunk::<8>()?;
            Some(Key::KeptKeys(u64::from_be_bytes(*load), Bytes::copy_from_slice(last)))
        }
        MERGE_BASE => number(rest).map(Key::MergeBase),
        BRANCH_BASE => name("namespace", rest).map(Key::BranchBase),
        LOG => two_numbers(rest)
            .map(|(collection_id, index)| Key::Log { collection_id, index: !index }),
        DEADLINE => Expiring::decode(rest).map(Key::Deadline),
        DUE => {
            let (ms, owner) = rest.split_first_chunk::<8>()?;
            Some(Key::Due(u64::from_be_bytes(*ms), Expiring::decode(owner)?))
        }
        ACCOUNT => std::str::from_utf8(rest).ok()?.parse().ok().map(Key::Account),
        PREFIX_LENGTHS => rest.is_empty().then_some(Key::PrefixLengths),
        INCOMING => number(rest).map(Key::Incoming),
        UPLOAD => upload(rest).map(|(name, digest)| Key::Upload(name, digest)),
        UPLOAD_ORDER => {
            let (ms, rest) = rest.split_first_chunk::<8>()?;
            let (name, digest) = upload(rest)?;
            Some(Key::UploadOrder(u64::from_be_bytes(*ms), name, digest))
        }
        REMOTE => name("remote", rest).map(Key::Remote),
        REPLICATION => Some(Key::Replication(match rest.strip_suffix(&[0]) {
            Some(namespace) => (&name("namespace", namespace)?).into(),
            None => (&collection_name(rest)?).into(),
        })),
        PUSH => push_target(rest).map(Key::Push),
        _ => decode_meta_of_cluster(*tag, rest),
    }
}

/// Decodes the keys of the rows about nodes, clients and files.
fn decode_meta_of_cluster(tag: u8, rest: &[u8]) -> Option<Key> {
    match tag {
        NODE => number(rest).map(NodeId).map(Key::Node),
        PRIORITY => number(rest).map(NodeId).map(Key::Priority),
        REMOVED_NODE => number(rest).map(NodeId).map(Key::RemovedNode),
        PIN => number(rest).map(NodeId).map(Key::Pin),
        TOKEN => fixed(rest).map(Key::Token),
        CLIENT => name("client", rest).map(Key::Client),
        ACCESS_TOKEN => client_and_number(rest)
            .map(|(client, id)| Key::AccessToken(client, TokenId(id.to_be_bytes()))),
        AUDIT => number(rest).map(|index| Key::Audit(AuditPart::Data, index)),
        ACCESS_AUDIT => number(rest).map(|index| Key::Audit(AuditPart::Access, index)),
        CLONE_AUDIT => number(rest).map(|index| Key::Audit(AuditPart::Clones, index)),
        AUDIT_SHARE => {
            let (tag, client) = rest.split_first()?;
            let part = AuditPart::ALL.into_iter().find(|part| part.tag() == *tag)?;
            Some(Key::AuditShare(part, String::from_utf8(client.to_vec()).ok()?))
        }
        TOKEN_RESTRICTION => client_and_number(rest)
            .map(|(client, id)| Key::TokenRestriction(client, TokenId(id.to_be_bytes()))),
        INVITATION => collection_name(rest)
            .map(|names| Key::Invitation { guest: names.namespace, namespace: names.name }),
        LOCK => lock_name(rest).map(Key::Lock),
        LOCK_COUNT => name("client", rest).map(Key::LockCount),
        SESSION => number(rest).map(Key::Session),
        KEYED_ANSWER => client_and_number(rest).map(|(client, key)| Key::KeyedAnswer(client, key)),
        KEY_ORDER => {
            client_and_number(rest).map(|(client, number)| Key::AnswerOrder(client, number))
        }
        BACKUP => String::from_utf8(rest.to_vec()).ok().map(Key::Backup),
        S3_KEY => name("client", rest).map(Key::S3Secret),
        FILE_STORAGE => rest.is_empty().then_some(Key::FileStorage),
        FILE_STORES => rest.is_empty().then_some(Key::FileStores),
        PREFIX_LIST => name("namespace", rest).map(Key::PrefixList),
        PACK => PackId::from_bytes(rest).map(Key::Pack),
        PACK_CHANGE => number(rest).map(Key::PackChange),
        CHUNK => Some(Key::Chunk(rest.to_vec().into())),
        CHUNK_LIST => Some(Key::ChunkList(rest.to_vec().into())),
        CHUNK_USE => {
            let (digest, id) = rest.split_first_chunk::<32>()?;
            Some(Key::ChunkUse(digest.to_vec().into(), number(id)?))
        }
        UNREFERENCED => {
            let ([queue @ 0..=1, since @ ..], digest) = rest.split_first_chunk::<9>()? else {
                return None;
            };
            Some(Key::Unreferenced {
                is_uploaded: *queue == 1,
                since_ms: u64::from_be_bytes(*since),
                digest: digest.to_vec().into(),
            })
        }
        _ => None,
    }
}

fn decode_change(bytes: &[u8]) -> Option<Key> {
    let (layer, index, key) = split_change(bytes)?;
    Some(Key::Change { layer, index, key: Bytes::copy_from_slice(key) })
}

/// The fields of a key that `of_client` has built from a number.
fn client_and_number(bytes: &[u8]) -> Option<(Name, u64)> {
    let (client, number) = bytes.split_last_chunk::<8>()?;
    Some((name("client", client.strip_suffix(&[0])?)?, u64::from_be_bytes(*number)))
}

fn fixed<const N: usize>(bytes: &[u8]) -> Option<[u8; N]> {
    bytes.try_into().ok()
}

fn number(bytes: &[u8]) -> Option<u64> {
    fixed(bytes).map(u64::from_be_bytes)
}

fn two_numbers(bytes: &[u8]) -> Option<(u64, u64)> {
    let (first, second) = bytes.split_at_checked(8)?;
    Some((number(first)?, number(second)?))
}

/// The fields of `Key::Tag`, `RetainedBy::Tag` and `Expiring::Tag`.
fn tag_fields(bytes: &[u8]) -> Option<(CollectionId, Name)> {
    let (collection_id, text) = bytes.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*collection_id), name("tag", text)?))
}

fn name(what: &str, bytes: &[u8]) -> Option<Name> {
    Name::parse(what, std::str::from_utf8(bytes).ok()?).ok()
}

/// Decodes the key of an upload: the digest, then the namespace.
fn upload(bytes: &[u8]) -> Option<(Name, Bytes)> {
    let (digest, namespace) = bytes.split_first_chunk::<32>()?;
    Some((name("namespace", namespace)?, Bytes::copy_from_slice(digest)))
}

fn lock_name(bytes: &[u8]) -> Option<LockName> {
    let mut parts = bytes.splitn(3, |byte| *byte == 0);
    let namespace = name("namespace", parts.next()?)?;
    let name = name("collection", parts.next()?)?;
    let key = Bytes::copy_from_slice(parts.next()?);
    Some(LockName { collection: CollectionName { namespace, name }, key })
}

fn push_target(bytes: &[u8]) -> Option<PushTarget> {
    let text = std::str::from_utf8(bytes).ok()?;
    let (remote, scope) = text.split_once(':')?;
    PushTarget::parse(remote, scope).ok().filter(|target| target.to_string() == text)
}
