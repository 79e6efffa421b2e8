//! Decodes the requests of the API.
//!
//! An empty list item has two bytes in a message, but up to two hundred once it is decoded. So the items at
//! all depths are counted, limited and charged to the client first.

use bytes::Bytes;
use prost::Name;
use ratoon_model::limits::MESSAGE_FIELDS_MAX;
use ratoon_model::proto::fields::Fields;
use ratoon_model::types::{Code, Failure};

use super::schema;
use crate::pipeline::Budget;

/// The memory of a decoded list item.
const ITEM_BYTES: usize = 256;

pub(crate) fn decode<M: Name + Default>(
    bytes: Bytes,
    budget: Option<&Budget>,
) -> Result<M, Failure> {
    check(M::NAME, &bytes, budget)?;
    match M::decode(bytes) {
        Ok(message) => Ok(message),
        Err(error) => Err(malformed(error)),
    }
}

pub(crate) fn check(name: &str, bytes: &[u8], budget: Option<&Budget>) -> Result<(), Failure> {
    check_fields(bytes)?;
    let items = schema::count_items(name, bytes)?;
    match budget {
        Some(budget) => budget.receive(items * ITEM_BYTES),
        None => Ok(()),
    }
}

/// Rejects a message that is truncated, contains a group, or has more fields than any message of
/// the API.
fn check_fields(bytes: &[u8]) -> Result<(), Failure> {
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

pub(crate) fn malformed(problem: impl std::fmt::Display) -> Failure {
    Failure::new(Code::InvalidArgument, format!("the message is malformed: {problem}"))
        .hint("the request is not a message of this method; check the client")
}

pub(super) fn too_many_fields() -> Failure {
    let message = format!("the message has more than {MESSAGE_FIELDS_MAX} fields");
    Failure::new(Code::BatchTooLarge, message).hint("send several smaller requests")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use prost::Message;
    use ratoon_model::limits::GRPC_MESSAGE_BYTES_MAX;

    use super::*;

    #[test]
    fn a_message_of_millions_of_empty_items_is_refused_before_it_is_decoded() {
        let items = [0x0a, 0x00].repeat(GRPC_MESSAGE_BYTES_MAX / 2);
        assert_eq!(check_fields(&items).unwrap_err().code, Code::BatchTooLarge);
        assert!(check_fields(&items[..2 * MESSAGE_FIELDS_MAX]).is_ok());
    }

    #[test]
    fn so_is_a_batch_on_a_multiplexed_stream() {
        use ratoon_model::proto::v1::multiplex_request::Request;
        use ratoon_model::proto::v1::{BatchRequest, MultiplexRequest, Write};
        let check = |writes| {
            let batch = BatchRequest { writes: vec![Write::default(); writes], session: None };
            let request = MultiplexRequest { id: 1, request: Some(Request::Batch(batch)) };
            check("MultiplexRequest", &request.encode_to_vec(), None)
                .map_err(|failure| failure.code)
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
