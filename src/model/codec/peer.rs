//! Encoding of the messages between nodes on the Raft channel.

use bytes::Bytes;
use prost::Message;
use ratoon_api::limits::SHARED_EVENTS_MAX;

use super::DecodeError;
use crate::limits::{
    EMBEDDED_BYTES_MAX, FORWARDED_COMMANDS_MAX, KNOWN_NODES_MAX, LINEAGE_STARTS_MAX,
    MANIFEST_PARTS_MAX, MIB, NODES_MAX,
};
use crate::proto::fields::{Fields, count_nested};
use crate::proto::internal::v1::{Envelope, PeerRequest, PeerResponse};

const EMBEDDED_FIELD: u32 = 4;
const EMBEDDED_PARTS_FIELD: u32 = 2;
/// Largest embedded snapshot with its manifest and framing, bytes.
const EMBEDDED_FIELD_BYTES_MAX: usize = EMBEDDED_BYTES_MAX + 2 * MIB;
const LINEAGE_FIELD: u32 = 11;
const STARTS_FIELD: u32 = 1;
const STATUS_FIELD: u32 = 3;
const TRANSFERS_FIELD: u32 = 16;
const PINS_FIELD: u32 = 20;
const CHANNELS_FIELD: u32 = 28;
/// The field numbers of `KnownAddresses` in a call, and in a response.
const ADDRESSES_FIELDS: [u32; 2] = [7, 5];
const NODES_FIELD: u32 = 1;
/// The field numbers that lead to the ranges in a `ScrubCall`. The next constants locate a
/// `ScrubAnswer`, and its sums and cuts.
const SCRUB_RANGES_PATH: [u32; 2] = [8, 4];
const SCRUB_ANSWER_FIELD: u32 = 6;
const SCRUB_LIST_FIELDS: [u32; 2] = [2, 3];
const SCRUB_ITEMS_MAX: usize = 1 << 16;
const PROPOSE_CALL_FIELD: u32 = 1;
const FORWARDED_FIELD: u32 = 11;
/// A number takes up to ten bytes.
const FORWARDED_FIELD_BYTES_MAX: usize = 10 * (FORWARDED_COMMANDS_MAX + 4);
/// The field number of a `ProposeGroupCall`. The next constants locate a `ProposeGroupAnswer`, and
/// the list in each of the two.
const GROUP_CALL_FIELD: u32 = 9;
const GROUP_ANSWER_FIELD: u32 = 7;
const GROUP_LIST_FIELD: u32 = 1;
/// The field number of an `EventLog` in a call, and that of its list.
const EVENTS_CALL_FIELD: u32 = 10;
const EVENTS_LIST_FIELD: u32 = 1;

pub fn encode_envelope(envelope: &Envelope) -> Bytes {
    Bytes::from(envelope.encode_to_vec())
}

/// Decodes a message from another node. The caller must have bounded the length of `bytes`.
pub fn decode_envelope(bytes: Bytes) -> Result<Envelope, DecodeError> {
    const WHAT: &str = "frame";
    for field in Fields::of(&bytes) {
        let (number, content) = field.map_err(|problem| DecodeError::malformed(WHAT, problem))?;
        if number == EMBEDDED_FIELD && content.len() > EMBEDDED_FIELD_BYTES_MAX {
            let problem = format!("an embedded snapshot of {} bytes", content.len());
            return Err(DecodeError::malformed(WHAT, problem));
        }
    }
    bound(WHAT, &bytes, &[EMBEDDED_FIELD], EMBEDDED_PARTS_FIELD, MANIFEST_PARTS_MAX)?;
    bound(WHAT, &bytes, &[LINEAGE_FIELD], STARTS_FIELD, LINEAGE_STARTS_MAX)?;
    Envelope::decode(bytes).map_err(|e| DecodeError::malformed(WHAT, e.to_string()))
}

pub fn encode_call(call: &PeerRequest) -> Bytes {
    Bytes::from(call.encode_to_vec())
}

/// Whether an encoded call consists of forwarded commands.
pub fn has_commands(call: &[u8]) -> bool {
    Fields::of(call).all(|field| {
        matches!(field, Ok((PROPOSE_CALL_FIELD | GROUP_CALL_FIELD | FORWARDED_FIELD, _)))
    })
}

pub fn decode_call(bytes: Bytes) -> Result<PeerRequest, DecodeError> {
    const WHAT: &str = "call";
    bound(WHAT, &bytes, &ADDRESSES_FIELDS[..1], NODES_FIELD, KNOWN_NODES_MAX)?;
    bound(WHAT, &bytes, &SCRUB_RANGES_PATH, 1, SCRUB_ITEMS_MAX)?;
    bound(WHAT, &bytes, &[GROUP_CALL_FIELD], GROUP_LIST_FIELD, FORWARDED_COMMANDS_MAX)?;
    bound(WHAT, &bytes, &[EVENTS_CALL_FIELD], EVENTS_LIST_FIELD, SHARED_EVENTS_MAX)?;
    let forwarded = Fields::of(&bytes).flatten().filter(|(number, _)| *number == FORWARDED_FIELD);
    if forwarded.map(|(_, content)| content.len()).sum::<usize>() > FORWARDED_FIELD_BYTES_MAX {
        return Err(DecodeError::malformed(WHAT, "too many attempts".to_owned()));
    }
    PeerRequest::decode(bytes).map_err(|e| DecodeError::malformed(WHAT, e.to_string()))
}

pub fn encode_answer(answer: &PeerResponse) -> Bytes {
    Bytes::from(answer.encode_to_vec())
}

pub fn decode_answer(bytes: Bytes) -> Result<PeerResponse, DecodeError> {
    const WHAT: &str = "answer";
    bound(WHAT, &bytes, &[STATUS_FIELD], TRANSFERS_FIELD, NODES_MAX)?;
    bound(WHAT, &bytes, &[STATUS_FIELD], PINS_FIELD, NODES_MAX)?;
    bound(WHAT, &bytes, &[STATUS_FIELD], CHANNELS_FIELD, 2 * KNOWN_NODES_MAX)?;
    bound(WHAT, &bytes, &ADDRESSES_FIELDS[1..], NODES_FIELD, KNOWN_NODES_MAX)?;
    for list in SCRUB_LIST_FIELDS {
        bound(WHAT, &bytes, &[SCRUB_ANSWER_FIELD], list, SCRUB_ITEMS_MAX)?;
    }
    bound(WHAT, &bytes, &[GROUP_ANSWER_FIELD], GROUP_LIST_FIELD, FORWARDED_COMMANDS_MAX)?;
    PeerResponse::decode(bytes).map_err(|e| DecodeError::malformed(WHAT, e.to_string()))
}

/// Refuses a list with too many items before it is decoded: an empty item takes two bytes in the
/// message, but many times that in memory.
fn bound(
    what: &'static str,
    bytes: &[u8],
    path: &[u32],
    list: u32,
    items_max: usize,
) -> Result<(), DecodeError> {
    let items = count_nested(bytes, path, list, items_max)
        .map_err(|problem| DecodeError::malformed(what, problem))?;
    if items > items_max {
        return Err(DecodeError::malformed(what, format!("a list of more than {items_max} items")));
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::proto::internal::v1::{
        EmbeddedSnapshot, KnownAddresses, Lineage, NodeAddresses, ProposeCall, envelope,
        peer_request, peer_response,
    };
    use crate::proto::v1;

    #[test]
    fn calls_with_commands_are_recognized_without_decoding() {
        use peer_request::Body;
        let bodies = [
            Body::Propose(ProposeCall::default()),
            Body::ProposeGroup(Default::default()),
            Body::Status(Default::default()),
        ];
        let calls =
            bodies.map(|body| encode_call(&PeerRequest { body: Some(body), forwarded: None }));
        assert_eq!(calls.map(|call| has_commands(&call)), [true, true, false]);
    }

    #[test]
    fn an_envelope_with_a_million_empty_parts_is_refused() {
        let embedded = |parts| EmbeddedSnapshot { manifest: Bytes::new(), parts };
        let small =
            Envelope { embedded: Some(embedded(vec![Bytes::new(); 9])), ..Envelope::default() };
        assert_eq!(decode_envelope(encode_envelope(&small)).unwrap(), small);
        let parts = vec![Bytes::new(); MANIFEST_PARTS_MAX + 1];
        let many = Envelope { embedded: Some(embedded(parts)), ..Envelope::default() };
        assert!(decode_envelope(encode_envelope(&many)).is_err());
        let parts = vec![Bytes::from(vec![0; EMBEDDED_FIELD_BYTES_MAX])];
        let large = Envelope { embedded: Some(embedded(parts)), ..Envelope::default() };
        assert!(decode_envelope(encode_envelope(&large)).is_err());
    }

    #[test]
    fn an_envelope_with_too_many_starts_is_refused() {
        let decode = |count| {
            let lineage = Lineage { starts: vec![Default::default(); count], receiver: None };
            decode_envelope(encode_envelope(&Envelope {
                lineage: Some(lineage),
                ..Envelope::default()
            }))
        };
        assert!(decode(LINEAGE_STARTS_MAX).is_ok() && decode(LINEAGE_STARTS_MAX + 1).is_err());
    }

    #[test]
    fn an_answer_with_too_many_pulls_or_pins_is_refused() {
        let answer = |transfers: usize, pins: usize| PeerResponse {
            failure: None,
            body: Some(peer_response::Body::Status(v1::NodeStatus {
                transfers: vec![v1::Transfer::default(); transfers],
                pins: vec![v1::Pin::default(); pins],
                ..v1::NodeStatus::default()
            })),
        };
        assert!(decode_answer(encode_answer(&answer(NODES_MAX, NODES_MAX))).is_ok());
        assert!(decode_answer(encode_answer(&answer(NODES_MAX + 1, 0))).is_err());
        assert!(decode_answer(encode_answer(&answer(0, NODES_MAX + 1))).is_err());
    }

    #[test]
    fn a_call_or_answer_with_too_many_addresses_is_refused() {
        let known = |count| KnownAddresses {
            nodes: vec![NodeAddresses::default(); count],
            ..Default::default()
        };
        let call = |count| PeerRequest {
            body: Some(peer_request::Body::Addresses(known(count))),
            forwarded: None,
        };
        let answer = |count| PeerResponse {
            failure: None,
            body: Some(peer_response::Body::Addresses(known(count))),
        };
        assert!(decode_call(encode_call(&call(KNOWN_NODES_MAX))).is_ok());
        assert!(decode_call(encode_call(&call(KNOWN_NODES_MAX + 1))).is_err());
        assert!(decode_answer(encode_answer(&answer(KNOWN_NODES_MAX))).is_ok());
        assert!(decode_answer(encode_answer(&answer(KNOWN_NODES_MAX + 1))).is_err());
    }

    #[test]
    fn groups_are_refused_in_frames() {
        assert!(decode_envelope(Bytes::from_static(&[0x0b, 0x0c])).is_err());
    }

    proptest! {
        #[test]
        fn frames_and_calls_round_trip(raft: Vec<u8>, request: Vec<u8>) {
            let body = Some(envelope::Body::Raft(raft.into()));
            let envelope = Envelope { body, ..Envelope::default() };
            prop_assert_eq!(decode_envelope(encode_envelope(&envelope)).unwrap(), envelope);
            let body = peer_request::Body::Propose(ProposeCall { request: request.into() });
            let call = PeerRequest { body: Some(body), forwarded: None };
            prop_assert_eq!(decode_call(encode_call(&call)).unwrap(), call);
        }
    }
}
