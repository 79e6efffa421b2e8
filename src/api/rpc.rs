//! The methods of the API, as the `.proto` files declare them. `build.rs` generates the table.

use std::sync::LazyLock;

use prost::{Message, Name};
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, SerializeOptions};
use serde::{Serialize, Serializer};

use crate::v1;
pub use crate::v1::method_rules::{Access, Effect, Pace};

include!(concat!(env!("OUT_DIR"), "/methods.rs"));

/// The schema of the API with its comments and rules, as an encoded `FileDescriptorSet`.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/documented.bin"));

/// The schema of the API without comments, which loads faster.
pub static SCHEMA: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let descriptors = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
    DescriptorPool::decode(&descriptors[..]).expect("the build has encoded it")
});

/// The comment of a field, like `ratoon.v1.ScanRequest.limit`, as one line.
pub fn comment(name: &str) -> Option<String> {
    static DOCUMENTED: LazyLock<DescriptorPool> = LazyLock::new(|| {
        DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("the build has encoded it")
    });
    let (message, field) = name.rsplit_once('.')?;
    let field = DOCUMENTED.get_message_by_name(message)?.get_field_by_name(field)?;
    let file = field.parent_file();
    let locations = &file.file_descriptor_proto().source_code_info.as_ref()?.location;
    let comment = locations.iter().find(|it| it.path == field.path())?.leading_comments();
    Some(Vec::from_iter(comment.split_whitespace()).join(" "))
}

/// The request of a method. Each method has its own type of request.
pub trait Rpc: Message + Name + Default + Clone + 'static {
    /// The response, or each response of a stream.
    type Response: Message + Name + Default + 'static;
    const METHOD: &Method;
}

/// A request that changes the replicated state. It can be retried safely if it has a session and a
/// sequence number.
pub trait WriteRequest: Rpc {
    fn session_mut(&mut self) -> &mut Option<v1::SessionSequence>;
}

/// A method with its rules, which [`v1::MethodRules`] explains.
#[derive(PartialEq, Eq, Debug)]
pub struct Method {
    /// Like `ratoon.v1.Records`.
    pub service: &'static str,
    /// Like `Put`. It is unique among all services.
    pub name: &'static str,
    /// Like `/ratoon.v1.Records/Put`.
    pub path: &'static str,
    pub access: Access,
    pub effect: Effect,
    pub pace: Pace,
    pub idempotent: bool,
    pub unordered: bool,
    pub working_mib: usize,
    pub streams_requests: bool,
    pub streams_responses: bool,
    /// The numbers of the request's `SessionSequence` and `Consistency`, if it has these.
    pub session_field: Option<u32>,
    pub consistency_field: Option<u32>,
}

impl Method {
    pub const fn is_unary(&self) -> bool {
        !self.streams_requests && !self.streams_responses
    }

    pub fn descriptor(&self) -> MethodDescriptor {
        let service = SCHEMA.get_service_by_name(self.service);
        let method = service.and_then(|it| it.methods().find(|it| it.name() == self.name));
        method.expect("the table is generated from the schema")
    }
}

/// A message in the JSON mapping of protobuf. Fields have the names of the `.proto` files, and
/// appear even if they are zero or empty.
pub struct Json {
    message: DynamicMessage,
    quotes_integers: bool,
}

impl Json {
    /// For the command line: 64-bit integers are numbers.
    pub fn of<M: Message + Name>(message: &M) -> Json {
        let descriptor = SCHEMA.get_message_by_name(&M::full_name());
        let mut dynamic = DynamicMessage::new(descriptor.expect("it is a message of the API"));
        dynamic.transcode_from(message).expect("the schema describes the message");
        Json { message: dynamic, quotes_integers: false }
    }

    /// For the network: 64-bit integers are strings, because JavaScript would round them.
    pub fn canonical(message: DynamicMessage) -> Json {
        Json { message, quotes_integers: true }
    }
}

impl Serialize for Json {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let options = SerializeOptions::new()
            .use_proto_field_name(true)
            .skip_default_fields(false)
            .stringify_64_bit_integers(self.quotes_integers);
        self.message.serialize_with_options(serializer, &options)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_name_of_a_method_is_unique() {
        let names: BTreeSet<&str> = METHODS.iter().map(|method| method.name).collect();
        assert_eq!(names.len(), METHODS.len());
    }

    #[test]
    fn only_enrollment_is_open_to_everybody() {
        for method in METHODS {
            let is_enrollment = method.service == "ratoon.v1.Enrollment";
            assert_eq!(method.access == Access::Anyone, is_enrollment, "{}", method.name);
        }
    }
}
