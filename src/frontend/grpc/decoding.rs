//! Decodes the requests of the API.
//!
//! It refuses a message with too many fields before decoding it: an empty list item needs only two
//! bytes in a message, but more memory once it is decoded, and a request may have 16 MiB.

use bytes::Bytes;
use prost::Name;

use super::unknown_fields;

use ratoon_core::limits::MESSAGE_FIELDS_MAX;
use ratoon_core::proto::fields::{Fields, count_nested};
use ratoon_core::proto::v1::MultiplexRequest;
use ratoon_core::types::{Code, Failure};

/// The batch in a `MultiplexRequest`, and its writes.
const BATCH_FIELD: u32 = 3;
const WRITES_FIELD: u32 = 1;

pub(crate) fn decode<M: Name + Default>(bytes: Bytes) -> Result<M, Failure> {
    check(M::NAME, &bytes)?;
    match M::decode(bytes) {
        Ok(message) => Ok(message),
        Err(error) => Err(malformed(error)),
    }
}

fn check(name: &str, bytes: &[u8]) -> Result<(), Failure> {
    check_fields(bytes)?;
    if name == MultiplexRequest::NAME {
        check_nested_writes(bytes)?;
    }
    unknown_fields::refuse_in_writes(name, bytes)
}

/// Rejects a message that is truncated, contains a group, or has more fields than any message of
/// the API.
pub fn check_fields(bytes: &[u8]) -> Result<(), Failure> {
    let mut fields = 0;
    for field in Fields::of(bytes) {
        field.map_err(malformed)?;
        fields += 1;
        if fields > MESSAGE_FIELDS_MAX {
            return Err(too_many_fields());
        }
    }
    Ok(())
}

/// The same for the batch in a `MultiplexRequest`.
fn check_nested_writes(bytes: &[u8]) -> Result<(), Failure> {
    let writes = count_nested(bytes, &[BATCH_FIELD], WRITES_FIELD, MESSAGE_FIELDS_MAX);
    match writes.map_err(malformed)? {
        ..=MESSAGE_FIELDS_MAX => Ok(()),
        _ => Err(too_many_fields()),
    }
}

pub(super) fn malformed(problem: impl std::fmt::Display) -> Failure {
    Failure::new(Code::InvalidArgument, format!("the message is malformed: {problem}"))
        .hint("the request is not a message of this method; check the client")
}

fn too_many_fields() -> Failure {
    let message = format!("the message has more than {MESSAGE_FIELDS_MAX} fields");
    Failure::new(Code::BatchTooLarge, message).hint("send several smaller requests")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use prost::Message;
    use ratoon_core::limits::GRPC_MESSAGE_BYTES_MAX;

    #[test]
    fn a_message_of_millions_of_empty_items_is_refused_before_it_is_decoded() {
        let items = [0x0a, 0x00].repeat(GRPC_MESSAGE_BYTES_MAX / 2);
        assert_eq!(check_fields(&items).unwrap_err().code, Code::BatchTooLarge);
        assert!(check_fields(&items[..2 * MESSAGE_FIELDS_MAX]).is_ok());
    }

    #[test]
    fn so_is_a_batch_on_a_multiplexed_stream() {
        use ratoon_core::proto::v1::{BatchRequest, Write, multiplex_request::Request};
        let check = |writes| {
            let batch = BatchRequest { writes: vec![Write::default(); writes], session: None };
            let request = MultiplexRequest { id: 1, request: Some(Request::Batch(batch)) };
            check_nested_writes(&request.encode_to_vec()).map_err(|failure| failure.code)
        };
        assert_eq!(check(MESSAGE_FIELDS_MAX), Ok(()));
        assert_eq!(check(MESSAGE_FIELDS_MAX + 1), Err(Code::BatchTooLarge));
    }

    #[test]
    fn groups_and_truncated_messages_are_refused() {
        for bytes in [&[0x0b, 0x0c][..], &[0x0a, 0x05], &[0xff; 11]] {
            assert_eq!(check_fields(bytes).unwrap_err().code, Code::InvalidArgument, "{bytes:?}");
        }
    }
}
