//! Walks over an encoded request by the schema of the API, without decoding it.
//!
//! A request that changes something must have no field that this release does not know. Protobuf
//! would drop the field, and a newer client would then believe that, for example, a precondition
//! was checked. Reads may have such fields.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use ratoon_api::rpc::{self, Effect};
use ratoon_model::limits::MESSAGE_FIELDS_MAX;
use ratoon_model::proto::fields::Fields;
use ratoon_model::types::{Code, Failure, Release};

use super::decoding::{malformed, too_many_fields};

/// The limit on nesting. No message of the API is nested more deeply.
const DEPTH_MAX: usize = 16;

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::of_api);

/// The messages of the API.
struct Schema {
    /// Positions in `messages`, by the names without their package.
    positions: BTreeMap<String, usize>,
    messages: Vec<KnownMessage>,
}

struct KnownMessage {
    name: String,
    /// The fields by number, each with the position of its type if the type is a message.
    fields: BTreeMap<u32, Option<usize>>,
    /// The numbers of its repeated fields and maps.
    lists: BTreeSet<u32>,
    /// Whether this message is the request of a method that changes something.
    is_write: bool,
}

/// The number of list items at all depths of a message. `name` is the message's type name, without
/// its package. Fails if there are too many, or if a write has an unknown field.
pub(super) fn count_items(name: &str, bytes: &[u8]) -> Result<usize, Failure> {
    SCHEMA.count(SCHEMA.positions[name], bytes, false, 0)
}

/// The number of messages at all depths of a valid message, including itself.
pub(crate) fn count_messages(name: &str, bytes: &[u8]) -> usize {
    SCHEMA.count_messages(SCHEMA.positions[name], bytes)
}

impl Schema {
    fn of_api() -> Schema {
        let file_of_api = |file: &prost_reflect::FileDescriptor| file.package_name() == "ratoon.v1";
        let files = rpc::SCHEMA.files().filter(file_of_api);
        let described: Vec<_> = files.flat_map(|file| Vec::from_iter(file.messages())).collect();
        let positions: BTreeMap<String, usize> =
            described.iter().map(|message| message.name().to_owned()).zip(0..).collect();

        let writes = rpc::METHODS.iter().filter(|method| method.effect != Effect::Read);
        let writes: Vec<_> = writes.map(|method| method.descriptor().input()).collect();
        let position_of = |field: &prost_reflect::FieldDescriptor| {
            field.kind().as_message().and_then(|message| positions.get(message.name()).copied())
        };
        let known = described.iter().map(|message| KnownMessage {
            name: message.name().to_owned(),
            fields: message.fields().map(|field| (field.number(), position_of(&field))).collect(),
            lists: (message.fields().filter(|field| field.is_list() || field.is_map()))
                .map(|field| field.number())
                .collect(),
            is_write: writes.contains(message),
        });
        Schema { messages: known.collect(), positions }
    }

    fn count_messages(&self, position: usize, bytes: &[u8]) -> usize {
        let fields = &self.messages[position].fields;
        let nested = Fields::of(bytes).flatten().filter_map(|(number, content)| {
            Some(self.count_messages((*fields.get(&number)?)?, content))
        });
        1 + nested.sum::<usize>()
    }

    fn count(
        &self,
        position: usize,
        bytes: &[u8],
        is_in_write: bool,
        depth: usize,
    ) -> Result<usize, Failure> {
        let message = &self.messages[position];
        let is_in_write = is_in_write || message.is_write;
        let mut items = 0;
        for field in Fields::of(bytes) {
            let (number, content) = field.map_err(malformed)?;
            if message.lists.contains(&number) {
                items += 1;
            }
            match message.fields.get(&number) {
                Some(Some(nested)) if depth < DEPTH_MAX => {
                    items += self.count(*nested, content, is_in_write, depth + 1)?;
                }
                None if is_in_write => return Err(unknown(&message.name, number)),
                Some(_) | None => {}
            }
            if items > MESSAGE_FIELDS_MAX {
                return Err(too_many_fields());
            }
        }
        Ok(items)
    }
}

fn unknown(message: &str, number: u32) -> Failure {
    let version = Release::THIS.version;
    let problem = format!("ratoon {version} does not know field {number} of {message}");
    Failure::new(Code::Incompatible, problem)
        .hint("nothing was changed; upgrade the cluster, or do not use this feature of the client")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use prost::Message;
    use prost::encoding::bytes::encode;

    use super::*;

    /// Field 999 in a message that is reached through these fields.
    fn unknown_below(path: &[u32]) -> Vec<u8> {
        [path, &[999]].concat().into_iter().rfold(Vec::new(), |inner, number| {
            let mut outer = Vec::new();
            encode(number, &inner, &mut outer);
            outer
        })
    }

    /// The paths to a message, and to all that it contains.
    fn paths(position: usize, path: Vec<u32>) -> Vec<Vec<u32>> {
        assert!(path.len() <= DEPTH_MAX, "{} is nested too deeply", SCHEMA.messages[position].name);
        let fields = SCHEMA.messages[position].fields.iter();
        let nested = fields.filter_map(|(number, nested)| Some((*number, (*nested)?)));
        let below =
            nested.flat_map(|(number, nested)| paths(nested, [&path[..], &[number]].concat()));
        below.chain([path.clone()]).collect()
    }

    #[test]
    fn every_write_refuses_an_unknown_field_at_every_depth() {
        let writes = SCHEMA.messages.iter().enumerate().filter(|(_, message)| message.is_write);
        let mut refusals = 0;
        for (position, KnownMessage { name, .. }) in writes {
            for path in paths(position, Vec::new()) {
                let refusal = count_items(name, &unknown_below(&path)).unwrap_err();
                assert_eq!(refusal.code, Code::Incompatible, "{name} {path:?}");
                refusals += 1;
            }
        }
        assert!(refusals > 100, "{refusals}");
    }

    #[test]
    fn a_list_is_limited_however_deeply_it_is_nested() {
        use ratoon_model::proto::v1::{MergeRequest, MergeRules, Resolution};
        let count = |items| {
            let rules = MergeRules {
                resolutions: vec![Resolution::default(); items],
                ..Default::default()
            };
            let request = MergeRequest { rules: Some(rules), ..Default::default() };
            count_items("MergeRequest", &request.encode_to_vec()).map_err(|failure| failure.code)
        };
        assert_eq!(count(7), Ok(7));
        assert_eq!(count(MESSAGE_FIELDS_MAX + 1), Err(Code::BatchTooLarge));
    }

    #[test]
    fn on_a_multiplexed_stream_a_batch_refuses_it_and_a_get_does_not() {
        let get = 2;
        let batch = 3;
        assert!(count_items("MultiplexRequest", &unknown_below(&[get])).is_ok());
        assert!(count_items("MultiplexRequest", &unknown_below(&[batch])).is_err());
    }
}
