//! Encoding of Raft log entries.
//!
//! The lengths of entries and requests are checked before they are parsed.

use bytes::Bytes;
use prost::Message;

use super::DecodeError;
use crate::limits::{BATCH_WRITES_MAX, ENTRY_BYTES_MAX, REQUEST_BYTES_MAX};
use crate::proto::fields::{Fields, count_nested};
use crate::proto::internal::v1 as wire;
use crate::proto::{client_from, session_from};
use crate::types::{ClusterTime, Code, Failure, Principal, Request};

/// The protobuf field numbers of each command that has a list of writes, and of the list within the
/// command. These commands are a batch, and a run of a load (an atomic import).
const WRITE_LISTS: [(u32, u32); 2] = [(6, 1), (68, 3)];
const SESSION_FIELD: u32 = 1;
const CLIENT_FIELD: u32 = 39;
/// The field numbers of `UpdateClient` and `DropClient`.
const CLIENT_CHANGES: [u32; 2] = [37, 38];

/// Returns the bytes of a `wire::Request`. That type would own a copy of the command, so the fields
/// before and after the command are encoded separately.
pub fn encode_request(request: &Request) -> Bytes {
    let before = wire::Request { session: request.session, ..Default::default() };
    let after =
        request.client.as_ref().map_or_else(wire::Request::default, |client| wire::Request {
            client: client.name.to_string(),
            client_key: u64::from_le_bytes(client.key),
            ..Default::default()
        });
    let length = before.encoded_len() + request.command.encoded_len() + after.encoded_len();
    let mut bytes = Vec::with_capacity(length);
    before.encode(&mut bytes).expect("a vector grows as needed");
    request.command.encode(&mut bytes);
    after.encode(&mut bytes).expect("a vector grows as needed");
    bytes.into()
}

/// Decodes a request. It does not validate the fields of the command; `store::plan_request` does.
pub fn decode_request(bytes: Bytes) -> Result<Request, DecodeError> {
    if bytes.len() > REQUEST_BYTES_MAX {
        return Err(DecodeError::Refused(Failure::new(
            Code::BatchTooLarge,
            format!("the request has {} bytes, the limit is {REQUEST_BYTES_MAX}", bytes.len()),
        )));
    }

    // Writes are counted before they are decoded: an empty one takes two bytes encoded, and two
    // hundred decoded.
    for (command, list) in WRITE_LISTS {
        let writes = count_nested(&bytes, &[command], list, BATCH_WRITES_MAX)
            .map_err(|problem| DecodeError::malformed("request", problem))?;
        if writes > BATCH_WRITES_MAX {
            return Err(DecodeError::Refused(Failure::new(
                Code::BatchTooLarge,
                format!("the batch has more than {BATCH_WRITES_MAX} writes"),
            )));
        }
    }

    let length = bytes.len();
    let message = decode_message::<wire::Request>("request", bytes)?;
    // Nodes encode requests without redundant bytes, so the decoder has dropped a field that it does not know.
    if message.encoded_len() != length {
        return Err(DecodeError::unknown("a command", "with these fields"));
    }

    // A command that only a newer release knows decodes as None.
    let command =
        message.command.ok_or_else(|| DecodeError::unknown("a command", "of this kind"))?;
    let client = match &*message.client {
        "" => None,
        name => Some(Principal { name: client_from(name)?, key: message.client_key.to_le_bytes() }),
    };
    Ok(Request { session: session_from(message.session)?, client, command })
}

/// Whether an encoded request updates or drops a client. It does not look into the command.
pub fn changes_client(request: &[u8]) -> bool {
    Fields::of(request).flatten().any(|(number, _)| CLIENT_CHANGES.contains(&number))
}

/// Who has sent a request.
#[derive(Default)]
pub struct Sender<'a> {
    /// The client's name; `None` for a node's own request.
    pub client: Option<&'a [u8]>,
    /// Whether the request has a session or an idempotency key.
    pub has_session: bool,
}

/// Finds the sender in an encoded request. It does not look into the command.
pub fn sender_of(request: &[u8]) -> Sender<'_> {
    let mut sender = Sender::default();
    for (number, content) in Fields::of(request).flatten() {
        match number {
            SESSION_FIELD => sender.has_session = true,
            CLIENT_FIELD => sender.client = Some(content),
            _ => {}
        }
    }
    sender
}

/// Encodes a Raft log entry. `proposed_at` is the time by the monotonic clock of the state. An
/// entry with an empty request only advances the commit time.
pub fn encode_entry(proposed_at: ClusterTime, request: &[u8]) -> Bytes {
    wire::Entry { monotonic_ms: proposed_at.as_millis(), request: Bytes::copy_from_slice(request) }
        .encode_to_vec()
        .into()
}

pub fn decode_entry(bytes: Bytes) -> Result<(ClusterTime, Bytes), DecodeError> {
    if bytes.len() > ENTRY_BYTES_MAX {
        return Err(DecodeError::malformed(
            "entry",
            format!("it has {} bytes, the limit is {ENTRY_BYTES_MAX}", bytes.len()),
        ));
    }
    let entry = decode_message::<wire::Entry>("entry", bytes)?;
    Ok((ClusterTime::from_millis(entry.monotonic_ms), entry.request))
}

fn decode_message<M: Message + Default>(
    what: &'static str,
    bytes: Bytes,
) -> Result<M, DecodeError> {
    M::decode(bytes).map_err(|error| DecodeError::malformed(what, error.to_string()))
}
