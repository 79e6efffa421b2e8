//! JSON encodings of fields for which the derived one is unsuitable. The command line prints them;
//! `build.rs` attaches them to the fields.

use data_encoding::HEXLOWER;
use serde::{Serialize, Serializer};

use super::v1;
use super::v1::health_condition::Severity;

/// `NAMESPACE/NAME`.
impl Serialize for v1::CollectionName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{}/{}", self.namespace, self.name))
    }
}

pub fn hex<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&HEXLOWER.encode(bytes))
}

/// Encodes 0, which means unknown, as null.
pub fn unless_zero<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    (*number != 0).then_some(number).serialize(serializer)
}

pub fn role<S: Serializer>(role: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(v1::NodeRole::try_from(*role).unwrap_or_default().name())
}

impl v1::NodeRole {
    /// The name of the role in lower case.
    pub fn name(self) -> &'static str {
        match self {
            v1::NodeRole::Enrolled => "enrolled",
            v1::NodeRole::Learner => "learner",
            v1::NodeRole::Follower => "follower",
            v1::NodeRole::Candidate => "candidate",
            v1::NodeRole::Leader => "leader",
            v1::NodeRole::Unspecified => "unknown",
        }
    }
}

pub fn severity<S: Serializer>(severity: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(Severity::try_from(*severity).unwrap_or_default().name())
}

impl Severity {
    /// The name of the severity in lower case.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Notice => "notice",
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}

pub fn replication_state<S: Serializer>(state: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&v1::ReplicationState::try_from(*state).unwrap_or_default().name())
}

pub fn log_kind<S: Serializer>(kind: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&v1::log_entry::Kind::try_from(*kind).unwrap_or_default().name())
}

impl v1::log_entry::Kind {
    /// The name of the kind in lower case.
    pub fn name(self) -> String {
        self.as_str_name().trim_start_matches("KIND_").to_lowercase()
    }
}

impl v1::ReplicationState {
    /// The name of the state in lower case.
    pub fn name(self) -> String {
        self.as_str_name().trim_start_matches("REPLICATION_STATE_").to_lowercase()
    }
}

pub fn channel_kind<S: Serializer>(kind: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&v1::peer_channel::Kind::try_from(*kind).unwrap_or_default().name())
}

impl v1::peer_channel::Kind {
    /// The name of the channel in lower case.
    pub fn name(self) -> String {
        self.as_str_name().trim_start_matches("KIND_").to_lowercase()
    }
}

pub fn channel_state<S: Serializer>(state: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&v1::peer_channel::State::try_from(*state).unwrap_or_default().name())
}

impl v1::peer_channel::State {
    /// The name of the state in lower case.
    pub fn name(self) -> String {
        self.as_str_name().trim_start_matches("STATE_").to_lowercase()
    }
}

pub fn job_state<S: Serializer>(state: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&v1::job::State::try_from(*state).unwrap_or_default().name())
}

impl v1::job::State {
    pub fn name(self) -> String {
        self.as_str_name().trim_start_matches("STATE_").to_lowercase()
    }
}
