//! The limits of the API, and those of snapshots on which other parts of a node rely.

pub use ratoon_api::limits::*;
pub use ratoon_snapshot_proto::limits::{
    BITMAP_BYTES_INTERVAL, CHUNK_BYTES_DEFAULT, CHUNK_BYTES_MAX, CHUNK_BYTES_MIN,
    DISK_RESERVE_BYTES_DEFAULT, DISK_RETRY_PAUSE, EMBEDDED_BYTES_MAX,
    FRAME_BYTES_MAX as BULK_FRAME_BYTES_MAX, MANIFEST_PARTS_MAX,
    PIECE_BYTES_MAX as BULK_PIECE_BYTES_MAX, PULL_RECORD_BYTES_MAX, PULL_STREAMS_DEFAULT,
    PULL_STREAMS_MAX, REQUESTS_PER_RECEIVER_MAX, SNAPSHOT_REFERENCE_BYTES_MAX,
    SNAPSHOTS_KEPT_DEFAULT,
};

/// Bidirectional streams from a peer on one bulk connection.
pub const BULK_BI_STREAMS_MAX: u32 = 4 * PULL_STREAMS_MAX as u32;

const _: () = assert!(EMBEDDED_BYTES_MAX + 2 * MIB <= RAFT_FRAME_BYTES_MAX);
const _: () = assert!(PULL_STREAMS_MAX + PACK_FETCHES_MAX < BULK_BI_STREAMS_MAX as usize);
const _: () = assert!(BULK_RATE_MIN == ratoon_snapshot_proto::limits::RATE_MIN);
const _: () = assert!(ADDRESS_BYTES_MAX <= ratoon_snapshot_proto::limits::ADDRESS_BYTES_MAX);

pub const EVENTS_MAX: usize = 100;

/// Enough for eight other nodes. Beyond that, the copies that arrived first are dropped.
pub const COPIED_EVENTS_MAX: usize = 8 * SHARED_EVENTS_MAX;

/// The maximum length of an event's text. The text of a health condition may contain names and
/// errors of any length.
pub const EVENT_TEXT_BYTES_MAX: usize = 240;

/// The starts that a node keeps in its lineage. Of earlier ones, it knows only where the last ended.
pub const LINEAGE_STARTS_MAX: usize = 16;

/// The corrections of the time of day that are kept. The steps before them no longer hide anything.
pub const SET_BACKS_MAX: usize = 32;
