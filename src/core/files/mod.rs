//! How nodes keep the chunks of files in packs. It includes `ratoon_api::files`, which cuts files into
//! chunks. docs/packs.md explains the design.

mod local;
mod reading;
mod replica;
mod replication;
#[cfg(test)]
mod tests;
mod upkeep;

pub use ratoon_api::files::*;

pub use crate::pack::{Pack, PackId, parse_index};
pub use local::LocalChunks;
pub use replica::{Packs, User};
pub use upkeep::Upkeep;

use crate::proto::internal::v1::Page;
use crate::types::Failure;

/// The chunks that a receiver needs before it applies these pages.
pub fn chunks_of_pages(pages: &[Page]) -> Result<Vec<ChunkRef>, Failure> {
    let values = pages
        .iter()
        .flat_map(|page| &page.rows)
        .filter_map(|row| Some(chunks_of(&row.content_type, row.value.as_ref()?)));
    Ok(values.collect::<Result<Vec<_>, _>>()?.concat())
}
