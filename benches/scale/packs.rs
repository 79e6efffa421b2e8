//! Adds packs to the state of a stopped node. Uploading millions would take days.

use std::fs;
use std::path::Path;
use std::time::Duration;

use ratoon_core::FEATURES;
use ratoon_core::features::files::{self, Chunk};
use ratoon_core::store::State;
use ratoon_model::codec::rows::Applied;
use ratoon_model::codec::{encode_entry, encode_request};
use ratoon_model::kv::{Batch, Family};
use ratoon_model::pack::Pack;
use ratoon_model::proto::internal::v1::{AddChunks, NewPack};
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{Command, Committed, FileCommand, Payload, Request};
use ratoon_storage::{Options, Shared, StateDb};
use slog::{Discard, Logger, o};

use crate::support::Failed;

const PACKS_PER_BATCH: u64 = 10_000;
/// The packs are tiny, and would be merged after their deadline.
const DEADLINE_MS: u64 = 24 * 3_600_000;

/// Adds the rows of packs with one chunk each. They are said to be in the object store `store`, a directory.
/// Only with `has_objects` they really are.
///
/// The rows are those that entries write. The applied index stays, so the node's log still fits its state.
pub fn add(data: &Path, store: &Path, count: u64, has_objects: bool) -> Result<(), Failed> {
    let generation =
        fs::read_dir(data.join("state"))?.flatten().find(|entry| entry.path().is_dir());
    let options = Options::default();
    let shared = Shared::new(&options, Logger::root(Discard, o!()));
    let db = StateDb::open(&generation.ok_or("the node has no state")?.path(), &shared, &options)?;
    let mut state = State::load(&*db.view(), FEATURES)?;
    let url = format!("file://{}", store.display());
    let directory = files::packs_url(&store.display().to_string(), state.cluster());
    fs::create_dir_all(&directory)?;
    let now = state.time().monotonic;
    for first in (0..count).step_by(PACKS_PER_BATCH as usize) {
        let mut batch = Batch::default();
        for number in first..count.min(first + PACKS_PER_BATCH) {
            let chunk = Chunk::new(number.to_be_bytes().to_vec().into(), false)?;
            let pack = Pack::new(now + Duration::from_millis(DEADLINE_MS + number), vec![chunk]);
            if has_objects {
                fs::write(Path::new(&directory).join(pack.id.to_string()), pack.pieces.concat())?;
            }
            let payload = Payload::Command(encode_entry(now, &request_to_add(&pack, &url)));
            let entry =
                Committed { index: state.applied() + 1, term: state.applied_term(), payload };
            state.apply(&db.latest(), &mut batch, &entry)?.reply?;
        }
        db.write(&without_position(batch))?;
    }
    Ok(db.close()?)
}

fn request_to_add(pack: &Pack, store: &str) -> bytes::Bytes {
    let deadline = pack.id.deadline;
    let index = pack.pieces[0].clone();
    let pack = Some(NewPack {
        deadline_ms: deadline.as_millis(),
        index,
        holders: Vec::new(),
        store: store.to_owned(),
    });
    let add = AddChunks { namespace: "default".into(), pack, ..AddChunks::default() };
    encode_request(&Request::from(Command::from(FileCommand::Add(add))))
}

/// Omits the rows with the index and the time of the entries.
fn without_position(mut batch: Batch) -> Batch {
    batch.set(Family::Meta, Applied::KEY.to_vec(), Default::default());
    for key in Vec::from_iter(batch.family(Family::Times).puts.keys().cloned()) {
        batch.set(Family::Times, key, Default::default());
    }
    batch
}
