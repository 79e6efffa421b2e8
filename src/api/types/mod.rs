//! Ids, names, failures, and the arguments of requests: plain data with its validation. `proto` converts it
//! to and from messages.

mod bearer;
mod collection;
mod condition_code;
mod escape;
mod failure;
mod grants;
mod id;
mod lock;
mod name;
mod pattern;
mod read;
mod release;
mod scope;
mod shown;
mod status;
mod store_url;
mod subject;
mod token;
mod watch_cursor;
mod write;
mod write_limits;

#[cfg(test)]
mod fuzz;

pub use crate::v1::SessionSequence;
pub use bearer::BearerToken;
pub use collection::{
    CloneCollection, CreateTag, DeleteRange, Dependants, KeyBounds, MergeOptions, MergeRules, Note,
    OnConflict, ReplicationAction, Resolution, SettingsChange,
};
pub use condition_code::{ConditionCode, Severity};
pub use escape::{escape, printable, unescape};
pub use failure::{Code, Failure, Retry, causes};
pub use grants::{Grants, Permission};
pub use id::{ClusterId, Digest, Index, NodeId, SnapshotId, TokenId};
pub use lock::{LockName, LockTtl};
pub use name::{CollectionName, DEFAULT_NAMESPACE, NAME_BYTES_MAX, Name};
pub use pattern::NamespacePattern;
pub use read::{
    Consistency, HistoryOptions, HistoryPage, KeyVersion, Record, Revision, ScanOptions, ScanPage,
    ScanShow,
};
pub use release::{
    Capability, FIRST_LEVEL, FeatureLevel, FeatureLevels, NEWEST_LEVEL, Release, TEST_LEVEL,
};
pub use scope::Scope;
pub use shown::{ShownDuration, ShownSize, ShownTime, without_url_secrets};
pub use status::REPAIR_COMPLETED;
pub use store_url::validate_store_url;
pub use subject::Subject;
pub use token::JoinToken;
pub use watch_cursor::{parse_watch_cursor, watch_cursor_text};
pub use write::{Action, Condition, Expiry, Write, WriteBatch};
pub use write_limits::{
    at_write, batch_too_large, validate_content_type, validate_key, validate_value, validate_writes,
};
