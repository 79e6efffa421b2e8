//! The bounds of everything that a peer can make this node allocate, and the defaults of settings.

use std::time::Duration;

/// A unit of bytes.
pub const KIB: usize = 1 << 10;
/// A unit of bytes.
pub const MIB: usize = 1 << 20;
/// A unit of bytes.
pub const GIB: usize = 1 << 30;

/// Maximum length of the name of a part, with all its directories.
pub const PART_NAME_BYTES_MAX: usize = 1_024;
/// Maximum length of the application's own data in a manifest.
pub const METADATA_BYTES_MAX: usize = 64 * KIB;
/// Maximum length of the address of a source.
pub const ADDRESS_BYTES_MAX: usize = 255;
/// Maximum number of sources in one offer.
pub const SOURCES_MAX: usize = 64;
/// Lowest rate limit, bytes per second. Even then, each receiver gets data from its source well
/// within `PULL_STALL_TIMEOUT`.
pub const RATE_MIN: u64 = 16 * KIB as u64;
/// Smallest size of a chunk, the unit of checksums and of resuming.
pub const CHUNK_BYTES_MIN: u32 = MIB as u32;
/// Largest size of a chunk.
pub const CHUNK_BYTES_MAX: u32 = 4 * MIB as u32;
/// Default size of a chunk.
pub const CHUNK_BYTES_DEFAULT: u32 = MIB as u32;
/// The smallest unit of reuse within a file, by default. It is the page size of most databases.
pub const BLOCK_BYTES_DEFAULT: u32 = 4 * KIB as u32;
/// The smallest block whose checksums a source sends. They are shorter than the block.
pub const BLOCK_BYTES_MIN: u32 = 16;
/// A receiver that has waited this long for its turn at a source asks for another offer.
pub const QUEUED_MAX: Duration = Duration::from_mins(10);
/// Maximum number of files and directories in one snapshot.
pub const MANIFEST_PARTS_MAX: usize = 200_000;
/// Maximum length of an encoded manifest.
pub const MANIFEST_BYTES_MAX: usize = 64 * MIB;
/// Maximum size of an encoded SnapshotReference, which is the data of a MsgSnapshot.
pub const SNAPSHOT_REFERENCE_BYTES_MAX: usize = 4 * KIB;
/// Default number of parallel streams of one pull.
pub const PULL_STREAMS_DEFAULT: usize = 4;
/// Maximum number of parallel streams of one pull.
pub const PULL_STREAMS_MAX: usize = 16;
/// The bitmap of staged chunks is persisted after this many bytes, or after `BITMAP_INTERVAL`.
pub const BITMAP_BYTES_INTERVAL: u64 = 32 * MIB as u64;
/// The bitmap of staged chunks is persisted after this time, or after `BITMAP_BYTES_INTERVAL`.
pub const BITMAP_INTERVAL: Duration = Duration::from_secs(1);
/// If a source is unreachable for longer than this, the receiver pulls another offered snapshot, or
/// requests another offer.
pub const SOURCE_GRACE: Duration = Duration::from_secs(60);
/// Maximum number of receivers that a source serves concurrently; more wait in a queue.
pub const PULLS_SERVED_MAX: usize = 4;
/// Maximum size of a snapshot, with its manifest, that travels inside its offer.
pub const EMBEDDED_BYTES_MAX: usize = 4 * MIB;
/// Upper limit for one pull request; larger requests need fewer round trips.
pub const RUN_BYTES_MAX: u64 = 256 * MIB as u64;
/// Lower limit for one pull request, unless fewer bytes are missing.
pub const RUN_BYTES_MIN: u64 = 8 * MIB as u64;
/// Maximum number of byte ranges in one request.
pub const RANGES_PER_REQUEST_MAX: usize = 1024;
/// Received bytes that wait for the receiver's disk. At the limit, the receiver stops reading from
/// the network.
pub const UNWRITTEN_BYTES_MAX: u64 = 32 * MIB as u64;
/// Total size of the chunks that a source has read but not yet sent. At the limit, the source still
/// reads one chunk for each receiver that has none, so that no receiver waits for another receiver
/// with a slow network.
pub const SENDER_BUFFER_BYTES_MAX: u64 = 32 * MIB as u64;
/// Maximum number of chunks of one stream that a source reads ahead.
pub const SENDER_FRAMES_AHEAD_MAX: usize = 3;
/// Maximum number of requests of one receiver that a source has not yet served completely.
pub const REQUESTS_PER_RECEIVER_MAX: usize = PULL_STREAMS_MAX + 8;
/// A connected source that sends nothing for longer than this is dialled again. There is no limit
/// on the whole pull.
pub const PULL_STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Shortest pause before a source is dialled again.
pub const PULL_BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Longest pause before a source is dialled again.
pub const PULL_BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Pause before an operation that found the disk full is retried.
pub const DISK_RETRY_PAUSE: Duration = Duration::from_secs(2);
/// A receiver removes the staged data of earlier pulls if no pull runs for this time.
pub const LEFTOVERS_KEPT_FOR: Duration = Duration::from_mins(10);
/// Maximum length of the record of a pull on disk.
pub const PULL_RECORD_BYTES_MAX: usize = 16 * MIB;
/// Default number of newest snapshots that a store keeps, besides the pinned snapshots.
pub const SNAPSHOTS_KEPT_DEFAULT: usize = 2;
/// Default limit for the total size of the snapshots that are kept only because of pins.
pub const PINNED_BYTES_DEFAULT: u64 = 64 * GIB as u64;
/// A pin that was not renewed for this time is released.
pub const PIN_IDLE_MAX: Duration = Duration::from_mins(10);
/// Bytes of a chunk that are sent or received in one piece.
pub const PIECE_BYTES_MAX: usize = 256 * KIB;
/// Smallest piece, under a low rate limit.
pub const PIECE_BYTES_MIN: u64 = 4 * KIB as u64;
/// Capacity of the queues between the network tasks and the state machine of a receiver or source.
pub const QUEUE_MAX: usize = 4;
/// Maximum number of open files of one pull.
pub const STAGED_FILES_OPEN_MAX: usize = 64;
/// Disk space that pulls and snapshots leave free.
pub const DISK_RESERVE_BYTES_DEFAULT: u64 = 256 * MIB as u64;
/// Maximum length of an encoded request or response.
pub const FRAME_BYTES_MAX: usize = 256 * KIB;
/// Length of the largest request. The three varints of a range take at most 26 bytes.
pub const REQUEST_BYTES_MAX: usize = RANGES_PER_REQUEST_MAX * 32 + 128;

const _: () =
    assert!(CHUNK_BYTES_MIN <= CHUNK_BYTES_DEFAULT && CHUNK_BYTES_DEFAULT <= CHUNK_BYTES_MAX);
const _: () = assert!(PULL_STREAMS_DEFAULT <= PULL_STREAMS_MAX);
const _: () = assert!(PULL_STREAMS_MAX < REQUESTS_PER_RECEIVER_MAX);
const _: () = assert!(RUN_BYTES_MIN >= CHUNK_BYTES_MAX as u64 && RUN_BYTES_MIN <= RUN_BYTES_MAX);
const _: () = assert!(SENDER_BUFFER_BYTES_MAX >= 2 * CHUNK_BYTES_MAX as u64);
const _: () = assert!(
    PIECE_BYTES_MIN * PULLS_SERVED_MAX as u64 * 1000
        <= RATE_MIN * PULL_STALL_TIMEOUT.as_millis() as u64 / 2
);
const _: () = assert!(UNWRITTEN_BYTES_MAX >= 2 * CHUNK_BYTES_MAX as u64);
// The queues hold at most one chunk per stream. A disconnect discards them, and the source sends
// their bytes again.
const _: () = assert!(
    2 * PIECE_BYTES_MAX * (QUEUE_MAX + PULL_STREAMS_DEFAULT)
        <= CHUNK_BYTES_MIN as usize * PULL_STREAMS_DEFAULT
);
const _: () = assert!(REQUEST_BYTES_MAX <= FRAME_BYTES_MAX);
