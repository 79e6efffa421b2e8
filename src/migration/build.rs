//! Generates the messages of earlier releases.

include!("../../proto/feature.rs");

fn main() -> Built<()> {
    generate_messages_of("migration")
}
