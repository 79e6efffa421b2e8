//! `ratoon.v1.LoadRequest`, the only message that is not generated.
//!
//! A run has thousands of small records, and is cloned, encoded and decoded several times on its way. Generated
//! code would count a reference for each key and value every time. Here, the *plain puts*, which have only a key
//! and a small value, share one buffer. All other records are left to the generated code. The encoding is the same.

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{self, DecodeContext, WireType, encode_varint, encoded_len_varint};
use prost::{DecodeError, Message, Name};

use crate::limits::{IMPORT_BATCH_BYTES, KIB};
use crate::v1::{LoadedRecord, PutAction, SessionSequence, loaded_record::Action};

// The numbers of the fields of `LoadRequest`. build.rs fails when the schema gets another.
const NAMESPACE: u32 = 1;
const BEGAN_INDEX: u32 = 2;
const RECORDS: u32 = 3;
const CONTENT_TYPE: u32 = 4;
const SESSION: u32 = 5;

/// The byte that begins a length-delimited field with a number below 16.
const fn tag(number: u32) -> u8 {
    (number << 3) as u8 | WireType::LengthDelimited as u8
}

/// `LoadedRecord.key`.
const KEY_TAG: u8 = tag(1);
/// `LoadedRecord.put`.
const PUT_TAG: u8 = tag(2);
/// `PutAction.value`.
const VALUE_TAG: u8 = tag(1);

/// A larger key and value are cheaper to share than to copy.
const PLAIN_BYTES_MAX: usize = KIB;

/// One run of a load. proto/ratoon/v1/changes.proto describes its fields.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LoadRequest {
    pub namespace: String,
    pub began_index: u64,
    pub records: LoadedRecords,
    pub content_type: String,
    pub session: Option<SessionSequence>,
}

/// A list of [`LoadedRecord`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LoadedRecords {
    slots: Vec<Slot>,
    /// The keys and values of the plain puts, one after the other.
    plain: Vec<u8>,
    encoded_bytes: usize,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Slot {
    Plain { key_bytes: usize, value_bytes: usize },
    Other(Box<LoadedRecord>),
}

pub(super) enum Item<'a> {
    Plain(PlainPut<'a>),
    Other(&'a LoadedRecord),
}

impl<'a> Item<'a> {
    pub fn key(&self) -> &'a [u8] {
        match self {
            Item::Plain(put) => put.key,
            Item::Other(record) => &record.key,
        }
    }
}

/// Neither part is empty, because protobuf would then omit its field.
#[derive(Clone, Copy)]
pub(super) struct PlainPut<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
}

impl<'a> PlainPut<'a> {
    #[inline]
    pub fn new(key: &'a [u8], value: &'a [u8]) -> Option<Self> {
        let is_small = key.len() + value.len() <= PLAIN_BYTES_MAX;
        (is_small && !key.is_empty() && !value.is_empty()).then_some(PlainPut { key, value })
    }

    /// Reads a length and a record, and returns the bytes after them. None unless it is a complete plain put.
    #[inline]
    fn decode(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (record, after) = split_delimited(bytes)?;
        let (key, action) = split_delimited(record.strip_prefix(&[KEY_TAG])?)?;
        let (put, []) = split_delimited(action.strip_prefix(&[PUT_TAG])?)? else { return None };
        let (value, []) = split_delimited(put.strip_prefix(&[VALUE_TAG])?)? else { return None };
        Some((PlainPut::new(key, value)?, after))
    }

    fn encode(self, output: &mut Vec<u8>) {
        begin_field(tag(RECORDS), self.record_bytes(), output);
        begin_field(KEY_TAG, self.key.len(), output);
        output.extend_from_slice(self.key);
        begin_field(PUT_TAG, field_bytes(self.value.len()), output);
        begin_field(VALUE_TAG, self.value.len(), output);
        output.extend_from_slice(self.value);
    }

    #[inline]
    fn record_bytes(self) -> usize {
        field_bytes(self.key.len()) + field_bytes(field_bytes(self.value.len()))
    }

    fn to_message(self) -> LoadedRecord {
        let put = PutAction { value: Bytes::copy_from_slice(self.value), ..PutAction::default() };
        LoadedRecord { key: Bytes::copy_from_slice(self.key), action: Some(Action::Put(put)) }
    }
}

/// Reads a length, and splits the rest there.
#[inline]
fn split_delimited(mut bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    if let [length @ ..0x80, rest @ ..] = bytes {
        return rest.split_at_checked(usize::from(*length));
    }
    let length = prost::decode_length_delimiter(&mut bytes).ok()?;
    bytes.split_at_checked(length)
}

#[inline]
fn begin_field(tag: u8, content_bytes: usize, output: &mut Vec<u8>) {
    output.push(tag);
    match content_bytes {
        ..0x80 => output.push(content_bytes as u8),
        _ => encode_varint(content_bytes as u64, output),
    }
}

#[inline]
fn field_bytes(content_bytes: usize) -> usize {
    1 + encoded_len_varint(content_bytes as u64) + content_bytes
}

impl LoadedRecords {
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Copies of the records, in order.
    pub fn messages(&self) -> impl Iterator<Item = LoadedRecord> {
        self.items().map(|item| match item {
            Item::Plain(put) => put.to_message(),
            Item::Other(record) => record.clone(),
        })
    }

    pub fn push(&mut self, record: LoadedRecord) {
        if let Some(Action::Put(PutAction { value, content_type, expiry: None })) = &record.action
            && content_type.is_empty()
            && let Some(put) = PlainPut::new(&record.key, value)
        {
            return self.push_plain(put);
        }
        self.encoded_bytes += field_bytes(record.encoded_len());
        self.slots.push(Slot::Other(Box::new(record)));
    }

    pub(super) fn push_plain(&mut self, put: PlainPut<'_>) {
        self.encoded_bytes += field_bytes(put.record_bytes());
        self.slots.push(Slot::Plain { key_bytes: put.key.len(), value_bytes: put.value.len() });
        self.plain.extend_from_slice(put.key);
        self.plain.extend_from_slice(put.value);
    }

    pub(super) fn items(&self) -> impl Iterator<Item = Item<'_>> {
        let mut rest = &self.plain[..];
        self.slots.iter().map(move |slot| match slot {
            Slot::Plain { key_bytes, value_bytes } => {
                let (key, value);
                (key, rest) = rest.split_at(*key_bytes);
                (value, rest) = rest.split_at(*value_bytes);
                Item::Plain(PlainPut { key, value })
            }
            Slot::Other(record) => Item::Other(record),
        })
    }

    /// Small writes to a vector are much cheaper than those to the buffer of a gRPC call.
    fn encoded(&self) -> Vec<u8> {
        let mut output = Vec::with_capacity(self.encoded_bytes);
        for item in self.items() {
            match item {
                Item::Plain(put) => put.encode(&mut output),
                Item::Other(record) => encoding::message::encode(RECORDS, record, &mut output),
            }
        }
        output
    }

    /// Decodes one record, whose tag was just read.
    fn merge(
        &mut self,
        wire_type: WireType,
        input: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        encoding::check_wire_type(WireType::LengthDelimited, wire_type)?;
        let bytes = input.chunk();
        if let Some((put, after)) = PlainPut::decode(bytes) {
            if self.plain.is_empty() {
                // One allocation suffices for a run of an import.
                self.plain.reserve(bytes.len().min(IMPORT_BATCH_BYTES));
            }
            self.push_plain(put);
            input.advance(bytes.len() - after.len());
        } else {
            let mut record = LoadedRecord::default();
            encoding::message::merge(wire_type, &mut record, input, context)?;
            self.push(record);
        }
        Ok(())
    }
}

impl FromIterator<LoadedRecord> for LoadedRecords {
    fn from_iter<Messages: IntoIterator<Item = LoadedRecord>>(messages: Messages) -> Self {
        let mut records = LoadedRecords::default();
        messages.into_iter().for_each(|message| records.push(message));
        records
    }
}

impl Message for LoadRequest {
    fn encode_raw(&self, output: &mut impl BufMut) {
        let LoadRequest { namespace, began_index, records, content_type, session } = self;
        if !namespace.is_empty() {
            encoding::string::encode(NAMESPACE, namespace, output);
        }
        if *began_index != 0 {
            encoding::uint64::encode(BEGAN_INDEX, began_index, output);
        }
        output.put_slice(&records.encoded());
        if !content_type.is_empty() {
            encoding::string::encode(CONTENT_TYPE, content_type, output);
        }
        if let Some(session) = session {
            encoding::message::encode(SESSION, session, output);
        }
    }

    fn merge_field(
        &mut self,
        number: u32,
        wire_type: WireType,
        input: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        let LoadRequest { namespace, began_index, records, content_type, session } = self;
        match number {
            NAMESPACE => encoding::string::merge(wire_type, namespace, input, context),
            BEGAN_INDEX => encoding::uint64::merge(wire_type, began_index, input, context),
            RECORDS => records.merge(wire_type, input, context),
            CONTENT_TYPE => encoding::string::merge(wire_type, content_type, input, context),
            SESSION => {
                encoding::message::merge(wire_type, session.get_or_insert_default(), input, context)
            }
            _ => encoding::skip_field(wire_type, number, input, context),
        }
    }

    fn encoded_len(&self) -> usize {
        let LoadRequest { namespace, began_index, records, content_type, session } = self;
        let fields = [
            (!namespace.is_empty()).then(|| field_bytes(namespace.len())),
            (*began_index != 0).then(|| encoding::uint64::encoded_len(BEGAN_INDEX, began_index)),
            Some(records.encoded_bytes),
            (!content_type.is_empty()).then(|| field_bytes(content_type.len())),
            session.map(|session| field_bytes(session.encoded_len())),
        ];
        fields.into_iter().flatten().sum()
    }

    fn clear(&mut self) {
        *self = LoadRequest::default();
    }
}

impl Name for LoadRequest {
    const NAME: &'static str = "LoadRequest";
    const PACKAGE: &'static str = "ratoon.v1";
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    use super::*;
    use crate::v1::{DeleteAction, Expiry, expiry::Kind};

    /// What prost generates for the message.
    #[derive(Clone, PartialEq, Message)]
    struct Generated {
        #[prost(string, tag = "1")]
        namespace: String,
        #[prost(uint64, tag = "2")]
        began_index: u64,
        #[prost(message, repeated, tag = "3")]
        records: Vec<LoadedRecord>,
        #[prost(string, tag = "4")]
        content_type: String,
        #[prost(message, optional, tag = "5")]
        session: Option<SessionSequence>,
    }

    /// Lengths around the limits of a varint and of a plain put, and content that looks like tags and lengths.
    fn content() -> impl Strategy<Value = Bytes> {
        let length = prop_oneof![8 => 0..4_usize, 2 => 118..132_usize, 1 => PLAIN_BYTES_MAX - 4..PLAIN_BYTES_MAX];
        (select(&[0, 1, KEY_TAG, PUT_TAG][..]), length)
            .prop_map(|(byte, length)| vec![byte; length].into())
    }

    fn record() -> impl Strategy<Value = LoadedRecord> {
        let expiry = proptest::option::weighted(0.2, Just(Expiry { kind: Some(Kind::AfterMs(5)) }));
        let put = (content(), "|||t", expiry).prop_map(|(value, content_type, expiry)| {
            Some(Action::Put(PutAction { value, content_type, expiry }))
        });
        let deletion = Some(Action::Delete(DeleteAction {}));
        (content(), prop_oneof![6 => put, 1 => Just(deletion), 1 => Just(None)])
            .prop_map(|(key, action)| LoadedRecord { key, action })
    }

    prop_compose! {
        fn request()(
            namespace in "n?",
            began_index in select(&[0, 1, 300][..]),
            records in vec(record(), 0..5),
            content_type in "t?",
            session in proptest::option::of(Just(SessionSequence::default())),
        ) -> Generated {
            Generated { namespace, began_index, records, content_type, session }
        }
    }

    /// Both refuse the bytes, or both read the same records and encode them alike.
    fn assert_decoded_alike(bytes: &[u8], cut: usize) {
        let (first, second) = bytes.split_at(cut);
        match (LoadRequest::decode(first.chain(second)), Generated::decode(bytes)) {
            (Ok(ours), Ok(theirs)) => {
                assert_eq!(Vec::from_iter(ours.records.messages()), theirs.records);
                assert_eq!(ours.encode_to_vec(), theirs.encode_to_vec());
                assert_eq!(ours.encoded_len(), theirs.encoded_len());
                assert_eq!(ours.records, LoadedRecords::from_iter(theirs.records));
            }
            (ours, theirs) => assert_eq!(ours.is_ok(), theirs.is_ok()),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5_000))]

        #[test]
        fn a_request_in_two_pieces_is_treated_as_by_generated_code(request in request(), cut: Index) {
            let bytes = request.encode_to_vec();
            assert_decoded_alike(&bytes, cut.index(bytes.len() + 1));
        }

        #[test]
        fn a_damaged_request_is_treated_as_by_generated_code(
            request in request(),
            damages in vec((0..40_usize, prop_oneof![0..28_u8, any::<u8>()]), 1..3),
        ) {
            let mut bytes = request.encode_to_vec();
            for (position, byte) in damages {
                bytes.get_mut(position).into_iter().for_each(|damaged| *damaged = byte);
            }
            assert_decoded_alike(&bytes, 0);
        }
    }

    #[test]
    fn a_put_is_plain_unless_another_field_follows_it() {
        let plain = [8, KEY_TAG, 1, b'k', PUT_TAG, 3, VALUE_TAG, 1, b'v', 99];
        let (put, after) = PlainPut::decode(&plain).unwrap();
        assert_eq!([put.key, put.value, after], [b"k", b"v", &[99]]);
        // The last action of a record wins.
        let deleted = [10, KEY_TAG, 1, b'k', PUT_TAG, 3, VALUE_TAG, 1, b'v', tag(3), 0];
        assert!(PlainPut::decode(&deleted).is_none());
    }
}
