//! The values of the API's enums and names, as people read them.

use std::fmt;

use super::v1;

/// `NAMESPACE/NAME`.
impl fmt::Display for v1::CollectionName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.name)
    }
}

macro_rules! names {
    ($($enum:ty: $prefix:literal;)*) => {$(
        impl $enum {
            /// The name of the value in lower case, without the prefix of its enum.
            pub fn name(self) -> String {
                self.as_str_name().trim_start_matches($prefix).to_lowercase()
            }
        }
    )*};
}

names! {
    v1::NodeRole: "NODE_ROLE_";
    v1::ReplicationState: "REPLICATION_STATE_";
    v1::event::Kind: "KIND_";
    v1::health_condition::Severity: "SEVERITY_";
    v1::job::State: "STATE_";
    v1::log_entry::Kind: "KIND_";
    v1::peer_channel::Kind: "KIND_";
    v1::peer_channel::State: "STATE_";
}
