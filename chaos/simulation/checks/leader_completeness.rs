//! Leader completeness: a new leader has everything that was committed in earlier terms, as entries
//! or in its snapshot.

use anyhow::{Context, Result, ensure};
use ratoon_model::types::{NodeId, Term};

use super::committed::CommittedLog;
use super::log_matching::LogMatching;

/// Called when a node starts to lead `term`.
pub fn check(node: NodeId, term: Term, logs: &LogMatching, committed: &CommittedLog) -> Result<()> {
    let Some((index, entry_term)) = committed.before_term(term) else { return Ok(()) };
    let (start, last) = logs.span(node).context("a node leads without having booted")?;
    if index <= start {
        return Ok(());
    }
    let found = logs.term(node, index);
    ensure!(
        found == Some(entry_term),
        "the leader of term {term} lacks entry {index} of term {entry_term}, which was committed \
         earlier: its log has the entries after {start} up to {last}, and the term of entry \
         {index} is {found:?}"
    );
    Ok(())
}
