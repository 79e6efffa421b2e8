//! Refuses requests that change something and have a field that this release does not know.
//!
//! Protobuf would drop such a field. A newer client would then believe that, for example, a condition was checked.
//! Reads may have unknown fields.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::Message;
use prost_types::FileDescriptorSet;
use ratoon_core::proto::fields::Fields;
use ratoon_core::types::{Code, Failure, Release};

use super::FILE_DESCRIPTOR_SET;
use crate::methods::{Effect, methods};

/// No message of the API is nested more deeply.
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
    /// By their numbers, each with the position of its type if that is a message.
    fields: BTreeMap<u32, Option<usize>>,
    /// It is the request of a method that changes something.
    is_write: bool,
}

/// `name` is that of the message, without its package. Malformed bytes are left to the decoder.
pub(super) fn refuse_in_writes(name: &str, bytes: &[u8]) -> Result<(), Failure> {
    match SCHEMA.positions.get(name) {
        Some(position) => SCHEMA.check(*position, bytes, false, 0),
        None => Ok(()),
    }
}

fn without_package(name: &str) -> &str {
    name.strip_prefix(".ratoon.v1.").unwrap_or(name)
}

impl Schema {
    fn of_api() -> Schema {
        let descriptors =
            FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).expect("the build has encoded them");
        let described = || descriptors.file.iter().flat_map(|file| &file.message_type);
        let positions: BTreeMap<String, usize> =
            described().map(|message| message.name().to_owned()).zip(0..).collect();
        let position = |type_name: &str| positions.get(without_package(type_name)).copied();
        let known = described().map(|message| KnownMessage {
            name: message.name().to_owned(),
            fields: (message.field.iter())
                .map(|field| (field.number().cast_unsigned(), position(field.type_name())))
                .collect(),
            is_write: false,
        });
        let mut messages: Vec<KnownMessage> = known.collect();
        let rules = methods();
        for service in descriptors.file.iter().flat_map(|file| &file.service) {
            for method in &service.method {
                let path = format!("/ratoon.v1.{}/{}", service.name(), method.name());
                let request = position(method.input_type()).expect("it is a message of the API");
                messages[request].is_write |= rules[&path].effect != Effect::Nothing;
            }
        }
        Schema { positions, messages }
    }

    fn check(
        &self,
        position: usize,
        bytes: &[u8],
        is_in_write: bool,
        depth: usize,
    ) -> Result<(), Failure> {
        let message = &self.messages[position];
        let is_in_write = is_in_write || message.is_write;
        for (number, content) in Fields::of(bytes).flatten() {
            match message.fields.get(&number) {
                Some(Some(nested)) if depth < DEPTH_MAX => {
                    self.check(*nested, content, is_in_write, depth + 1)?;
                }
                None if is_in_write => return Err(unknown(&message.name, number)),
                Some(_) | None => {}
            }
        }
        Ok(())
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
                let refusal = refuse_in_writes(name, &unknown_below(&path)).unwrap_err();
                assert_eq!(refusal.code, Code::Incompatible, "{name} {path:?}");
                refusals += 1;
            }
        }
        assert!(refusals > 100, "{refusals}");
    }

    #[test]
    fn on_a_multiplexed_stream_a_batch_refuses_it_and_a_get_does_not() {
        let get = 2;
        let batch = 3;
        assert!(refuse_in_writes("MultiplexRequest", &unknown_below(&[get])).is_ok());
        assert!(refuse_in_writes("MultiplexRequest", &unknown_below(&[batch])).is_err());
    }
}
