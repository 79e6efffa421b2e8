//! The store: the replicated state machine with its namespaces, collections, records, sessions and
//! nodes. It turns committed entries into writes to the state database, and answers reads from views
//! of that database.
//!
//! It is deterministic. All replicas that apply the same entries store the same rows, however the
//! entries are batched: nothing here reads a clock, draws a random number or depends on the order of
//! a hash map. It does not depend on Raft or the network, and its caller writes the batch.
//!
//! It names no feature, and calls them through hooks. Its own modules form no cycle either. From the
//! top down:
//!
//! | to | see |
//! |---|---|
//! | apply an entry | [`State::apply`], `apply/`, `sessions.rs` |
//! | find what a command needs and does | `commands/` |
//! | change nodes, keys and the feature level | `cluster/` |
//! | create, clone, materialize and drop collections | `collections/` |
//! | collect garbage | `planner.rs` chooses the steps, `gc/` executes them |
//! | keep revisions by tags and for undo | `history/` |
//! | let only merges change a namespace | `protection.rs` |
//! | write records, at once or over many entries | `write/`, `staging/` |
//! | delete a range of keys | `deleted_ranges.rs` |
//! | find the records that expire at an index | `expiries/` |
//! | read records, logs, or what is known about collections | `read/` |
//! | know from which index a version is visible | `visibility/` |
//! | find the keys that a version has written | `change_log.rs` |
//! | expire what has a TTL | `deadlines.rs` |
//! | hide records by the time of day, and step it | `read/hiding.rs`, `clock.rs` |
//! | see what a command can use, and how it is permitted | `transaction/` |
//! | see where features take part | `transaction/hooks.rs` |
//! | find the rows of all this | `tables.rs`, `table.rs`, `stored/`, `key/`, `catalog.rs` |

pub mod apply;
pub mod catalog;
pub mod change_log;
pub mod clock;
pub mod cluster;
pub mod collections;
pub mod commands;
pub mod commits;
pub mod deadlines;
pub mod deleted_ranges;
pub mod error;
pub mod expiries;
pub mod gaps;
pub mod gc;
pub mod history;
pub mod json;
pub mod key;
pub mod layers;
pub mod namesakes;
pub mod planner;
pub mod protection;
pub mod read;
pub mod sessions;
pub mod sizes;
pub mod staging;
pub mod stored;
pub mod table;
pub mod tables;
pub mod transaction;
pub mod visibility;
pub mod write;

pub use transaction::hooks::Features;

pub use apply::{Outcome, to_committed};
pub use cluster::feature_level::{load_supported, require_supported};
pub use cluster::genesis::{DEFAULT_NAMESPACE, Genesis, genesis};
pub use commands::PlannedRequest;
pub use error::{RequestError, StateError};
pub use planner::{Planner, Step, StepSizes};
pub use transaction::overlay::chained;
pub use transaction::plan::Plan;
pub use transaction::state::State;
