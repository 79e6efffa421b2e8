//! Predicts what a copy in the background will store, so that its command can be refused
//! immediately. The quota does not depend on this: each step of the copy is checked, too.

use bytes::Bytes;
use ratoon_api::files::{chunks_of, content_bytes};

use crate::error::RequestError;
use crate::read::merge_iterator::{Keys, MergeIterator, Next, ScanBudget};
use crate::read::read_view::ReadView;
use crate::transaction::Transaction;

/// The work charged for each row that a merge reads, so that a writer cannot monopolize the
/// applier.
pub const ROW_COST_BYTES: usize = 1_024;

/// The sizes of the files from a key on, as far as the budget reaches. The counts of a layer omit them.
pub fn estimate_file_bytes(
    tx: &Transaction<'_>,
    content: &ReadView,
    start: Bytes,
    budget: &mut ScanBudget,
) -> Result<u64, RequestError> {
    if !tx.has_accounts() || budget.is_spent() {
        return Ok(0);
    }
    let mut has_files = false;
    for layer in &content.layers {
        has_files |= tx.layer(layer.layer)?.stored.file_bytes > 0;
    }
    if !has_files {
        return Ok(0);
    }
    let keys = Keys { start, ..Keys::default() };
    let mut records = MergeIterator::new(tx, content, &keys, false, *budget)?;
    let mut file_bytes = 0_u64;
    while let Next::Record(record) = records.next()? {
        let chunks = chunks_of(record.content_type, record.value)?;
        file_bytes = file_bytes.saturating_add(content_bytes(&chunks));
    }
    let spent = records.spent;
    tx.work_bytes.add(spent.bytes as usize + spent.rows * ROW_COST_BYTES);
    *budget = budget.minus(spent).minus_bytes(tx.count_metadata(records.setup_bytes()));
    Ok(file_bytes)
}
