//! The version that clients see for a row: the index that has published it.
//!
//! That index is unknown while the row is staged, and the last entry cannot rewrite a million rows.
//! So the *stamp* of a staged row names a `Publication`, which the last entry completes. Watermarks
//! and windows are trimmed with the history, but a record keeps its version for life. A publication
//! therefore counts its rows, and is deleted with the last of them.
//!
//! | row | clients see the version |
//! |---|---|
//! | written by one entry | under which it is stored |
//! | staged | of its publication |
//! | copied by a materialization | of its original, which the stamp repeats |
//! | below an *adopted* layer: that of a collection which a merge has added | of that merge |

use std::collections::BTreeMap;

use ratoon_model::kv::View;
use ratoon_model::types::{Index, LayerId, UnixTime};

use crate::error::StateError;
use crate::stored::{Layer, Publication, Stamp, Visible};
use crate::tables::PUBLICATIONS;
use crate::transaction::Transaction;

/// The id of the publication for everything below an adopted layer. No staging begins at this index.
const ADOPTION: Index = 0;

/// When readers first saw a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Published {
    pub index: Index,
    pub unix_time: UnixTime,
}

/// Finds out when rows were published. Reads each publication once.
pub struct Publications<'a> {
    view: &'a dyn View,
    known: BTreeMap<(LayerId, Index), Option<Publication>>,
}

/// Counts deleted rows of one layer by publication and stored version.
#[derive(Default)]
pub struct DeletedRows(BTreeMap<(Index, Index), u64>);

impl Published {
    /// The stamp for a copy of the row in another layer, where it is stored under `version`.
    pub fn stamp_of_copy(self, version: Index) -> Stamp {
        let visible =
            if self.index == version { Visible::AtOnce } else { Visible::From(self.index) };
        Stamp { visible, unix_time: self.unix_time }
    }
}

impl Publication {
    /// The index and time of the publication; None while its rows are still staged.
    fn published(self) -> Option<Published> {
        self.index.map(|index| Published { index, unix_time: self.unix_time })
    }

    /// Whether a row with this stored version belongs to the publication. The id alone is
    /// ambiguous: one entry can freeze a layer, write rows and publish them, and the next staging
    /// then has the same id.
    fn includes(self, version: Index) -> bool {
        version >= self.first_version
    }
}

impl<'a> Publications<'a> {
    pub fn new(view: &'a dyn View) -> Self {
        Publications { view, known: BTreeMap::new() }
    }

    /// Finds out when a row of `layer` was published, for a reader that sees it through the
    /// `nearer` layers.
    pub fn of_row(
        &mut self,
        nearer: impl IntoIterator<Item = LayerId>,
        layer: LayerId,
        version: Index,
        Stamp { visible, unix_time }: Stamp,
    ) -> Result<Published, StateError> {
        if let Some(adopted) = self.adoption_among(nearer)? {
            return Ok(adopted);
        }
        let as_stored = Published { index: version, unix_time };
        match visible {
            Visible::AtOnce => Ok(as_stored),
            Visible::From(index) => Ok(Published { index, unix_time }),
            Visible::With(id) => {
                let publication = self.find(layer, id)?.filter(|found| found.includes(version));
                let published = publication.and_then(Publication::published).unwrap_or(as_stored);
                Ok(Published { unix_time: published.unix_time.max(unix_time), ..published })
            }
        }
    }

    /// When the first adopted one of these layers was adopted.
    pub fn adoption_among(
        &mut self,
        layers: impl IntoIterator<Item = LayerId>,
    ) -> Result<Option<Published>, StateError> {
        for layer in layers {
            if let Some(adoption) = self.find(layer, ADOPTION)? {
                return Ok(adoption.published());
            }
        }
        Ok(None)
    }

    fn find(&mut self, layer: LayerId, id: Index) -> Result<Option<Publication>, StateError> {
        if let Some(known) = self.known.get(&(layer, id)) {
            return Ok(*known);
        }
        let found = PUBLICATIONS.get(self.view, &(layer, id))?;
        self.known.insert((layer, id), found);
        Ok(found)
    }
}

impl DeletedRows {
    pub fn add(&mut self, version: Index, stamp: Stamp) {
        if let Visible::With(id) = stamp.visible {
            *self.0.entry((id, version)).or_default() += 1;
        }
    }
}

/// When everything below a layer was published, if the layer is adopted.
pub fn adoption(view: &dyn View, layer: LayerId) -> Result<Option<Published>, StateError> {
    Publications::new(view).adoption_among([layer])
}

pub(super) fn adoption_key(layer: LayerId) -> (LayerId, Index) {
    (layer, ADOPTION)
}

/// The id of the publication for the rows that a layer stages now: the start of its window, or its
/// watermark.
fn open_id(layer: &Layer) -> Option<Index> {
    let window = layer.staging.map(|staging| staging.version);
    window.or(layer.frozen.map(|frozen| frozen.watermark.index))
}

/// Adds rows with this stored version to the layer's open publication, if it stages them.
pub fn join_publication(
    tx: &mut Transaction<'_>,
    layer_id: LayerId,
    layer: &Layer,
    version: Index,
    rows: usize,
) -> Result<Visible, StateError> {
    let Some(id) = open_id(layer) else { return Ok(Visible::AtOnce) };
    if rows > 0 {
        let key = (layer_id, id);
        let empty = Publication { first_version: version, ..Publication::default() };
        let mut publication = PUBLICATIONS.get(tx, &key)?.unwrap_or(empty);
        publication.rows += rows as u64;
        PUBLICATIONS.put(tx, &key, &publication);
    }
    Ok(Visible::With(id))
}

/// Gives the staged rows the index and the time of this entry. Call it before the window or the
/// watermark ends.
pub(crate) fn complete_publication(
    tx: &mut Transaction<'_>,
    layer_id: LayerId,
    layer: &Layer,
) -> Result<(), StateError> {
    let Some(id) = open_id(layer) else { return Ok(()) };
    let key = (layer_id, id);
    let Some(mut publication) = PUBLICATIONS.get(tx, &key)? else { return Ok(()) };
    if publication.first_version == tx.index() {
        // The rows already have this index and time. A mirror would otherwise keep a row for
        // each small page.
        PUBLICATIONS.delete(tx, &key);
        return Ok(());
    }
    publication.index = Some(tx.index());
    publication.unix_time = tx.time().unix;
    PUBLICATIONS.put(tx, &key, &publication);
    Ok(())
}

pub fn leave_publications(
    tx: &mut Transaction<'_>,
    layer: LayerId,
    deleted: &DeletedRows,
) -> Result<(), StateError> {
    for (&(id, version), &count) in &deleted.0 {
        let key = (layer, id);
        let found = PUBLICATIONS.get(tx, &key)?.filter(|found| found.includes(version));
        let Some(publication) = found else { continue };
        match publication.rows.checked_sub(count) {
            Some(0) => PUBLICATIONS.delete(tx, &key),
            Some(rows) => PUBLICATIONS.put(tx, &key, &Publication { rows, ..publication }),
            None => return Err(StateError::corrupt("a publication has uncounted rows")),
        }
    }
    Ok(())
}

/// Marks a layer as adopted: everything below it counts as published at this index and time.
pub fn put_adoption(
    tx: &mut Transaction<'_>,
    layer: LayerId,
    Published { index, unix_time }: Published,
) {
    let adoption = Publication { index: Some(index), unix_time, ..Publication::default() };
    PUBLICATIONS.put(tx, &adoption_key(layer), &adoption);
}

/// Moves the publications above the index `committed` to this entry. After a takeover, the old
/// cluster may have reused such an index for other values.
pub fn renew_publications(tx: &mut Transaction<'_>, committed: Index) -> Result<(), StateError> {
    let mut uncertain = Vec::new();
    for row in PUBLICATIONS.scan().rows(tx) {
        let (key, publication) = row?;
        if publication.index.is_some_and(|index| index > committed) {
            uncertain.push((key, publication));
        }
    }
    let index = Some(tx.index());
    for (key, publication) in uncertain {
        PUBLICATIONS.put(tx, &key, &Publication { index, ..publication });
    }
    Ok(())
}
