//! Applies the whole Raft log of a node that has survived a permanent quorum loss.

use ratoon_model::kv::{Batch, View};
use ratoon_model::limits::MIB;
use ratoon_model::storage::{LogStorage, StateStorage};
use ratoon_model::types::{Code, Failure, Index, Term};
use ratoon_raft::logged_entry;
use ratoon_store::stored::Applied;
use ratoon_store::tables::APPLIED;
use ratoon_store::transaction::hooks::Features;
use ratoon_store::{State, to_committed};

use super::epochs::Tail;

const READ_BYTES: u64 = 4 * MIB as u64;

/// How much of the log a surviving node has. Of several survivors, the best has the highest
/// `(term, index)`, as in an election.
pub struct Survivor {
    /// The term of the last entry.
    pub term: Term,
    pub index: Index,
    pub tail: Tail,
    /// Why the entries after `index` could not be read.
    pub corruption: Option<String>,
}

impl Survivor {
    /// A node that has only its state, because its log cannot be opened.
    pub fn without_log(view: &dyn View) -> Result<Survivor, Failure> {
        let Applied { index, term, .. } = APPLIED.read(view)?;
        Ok(Survivor { term, index, tail: Tail::default(), corruption: None })
    }
}

/// Applies the whole log to the state. That includes the entries that the node does not know to be
/// committed: a quorum may have had them, and the leader may have acknowledged them.
pub fn replay_log(
    db: &impl StateStorage,
    log: &impl LogStorage,
    features: &'static Features,
) -> Result<Survivor, Failure> {
    let mut state = State::load(&*db.view(), features)?;
    if state.applied() < log.start().index {
        let message = "the log of this node begins after its state";
        return Err(Failure::new(Code::Corrupt, message).hint("use another survivor, or a backup"));
    }

    let committed = log.hard_state().commit.max(state.applied());
    let mut tail = Tail::default();
    let mut corruption = None;
    let mut read_bytes = READ_BYTES;

    while state.applied() < log.last_index() && corruption.is_none() {
        let is_tail = state.applied() >= committed;
        let last = if is_tail { log.last_index() } else { committed.min(log.last_index()) };
        let entries = match log.entries(state.applied() + 1, last + 1, read_bytes) {
            Ok(entries) => entries,
            // The entries before the corrupt entry can still be read one by one.
            Err(_) if read_bytes > 0 => {
                read_bytes = 0;
                continue;
            }
            Err(error) => {
                corruption = Some(error.to_string());
                continue;
            }
        };

        let mut batch = Batch::default();
        for entry in entries {
            let logged = logged_entry(&entry)
                .map_err(|error| Failure::new(Code::Corrupt, error.to_string()))?;
            let entry = to_committed(logged, &state);
            state.apply(&db.latest(), &mut batch, &entry)?;
        }
        if is_tail {
            tail.add(committed, &batch)?;
        }
        db.write(&batch)?;
    }

    Ok(Survivor { term: state.applied_term(), index: state.applied(), tail, corruption })
}
