//! Generates the messages that only this feature knows.

include!("../../../proto/feature.rs");

fn main() -> Built<()> {
    generate_messages_of("files")
}
