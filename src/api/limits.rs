//! The limits that several modules rely on; one with a single user stands beside that user. Some are the default or the maximum of a setting.
//!
//! The assertions at the end check relations between limits at compile time.

use std::time::Duration;

pub const KIB: usize = 1 << 10;
pub const MIB: usize = 1 << 20;
pub const GIB: usize = 1 << 30;

// Records.

pub const KEY_BYTES_MAX: usize = 4 * KIB;
pub const VALUE_BYTES_MAX: usize = 4 * MIB;
pub const CONTENT_TYPE_BYTES_MAX: usize = 255;
/// Longest time to live of a record: a hundred years.
pub const TTL_MS_MAX: u64 = 100 * 365 * 24 * 3600 * 1000;
/// Deepest nesting of a JSON value that can be patched.
pub const JSON_DEPTH_MAX: usize = 64;
pub const BATCH_WRITES_MAX: usize = 10_000;
/// Total size of the keys, values, content types and collection names in one batch.
pub const BATCH_BYTES_MAX: usize = 8 * MIB;
/// Old values that a batch replaces, deletes or checks. Every node reads them while it applies the batch.
pub const BATCH_READ_BYTES_MAX: usize = 64 * MIB;
/// Encoding overhead of one write, in addition to the bytes counted above.
pub const BATCH_WRITE_OVERHEAD_BYTES_MAX: usize = 64;
/// Total size of the keys, values and content types in one page of records. A page with a single
/// record may exceed it.
pub const SCAN_PAGE_BYTES_MAX: usize = 3 * MIB;
pub const SCAN_PAGE_RECORDS_MAX: usize = 10_000;
/// Length of the prefix, start, end or cursor of a scan.
pub const SCAN_BOUND_BYTES_MAX: usize = KEY_BYTES_MAX + 64;
/// Rows that one page of a scan reads. A scan over many deleted records returns several small
/// pages, so that no call takes long.
pub const SCAN_PAGE_ROWS_MAX: usize = 100_000;
/// Bytes of rows that one page of a scan reads; one more row may exceed it.
pub const SCAN_PAGE_READ_BYTES_MAX: u64 = 64 * MIB as u64;
/// Versions of a key that a scan skips one by one. It skips the rest with a seek.
pub const VERSION_STEPS_MAX: usize = 8;

// Collections, sessions, join tokens, nodes.

pub const SCHEMA_LABEL_BYTES_MAX: usize = 255;
/// Layers that a clone reads through.
pub const CLONE_DEPTH_MAX: usize = 8;
pub const CLONES_PER_COMMAND_MAX: usize = 1_000;
/// Collections in a namespace: one entry must be able to clone, tag, publish or drop them all.
pub const NAMESPACE_COLLECTIONS_MAX: usize = CLONES_PER_COMMAND_MAX;
/// Top-level prefixes of a bucket and its clones that get a collection of their own. Further
/// prefixes share one collection.
pub const PREFIX_COLLECTIONS_MAX: usize = 200;
/// Versions in one page of the history of a key; each needs a lookup of its commit time.
pub const HISTORY_PAGE_VERSIONS_MAX: usize = 256;
/// Size of the range tombstones that a reader of many collections caches, in addition to the
/// tombstones of its current collection.
pub const RANGE_CACHE_BYTES_MAX: u64 = 4 * MIB as u64;
/// Retention references of one layer: clones and tags, except temporary tags.
pub const RETENTIONS_PER_LAYER_MAX: u64 = 10_000;
/// Each long read of a client needs one.
pub const TEMPORARY_TAGS_OF_CLIENT_MAX: usize = 500;
/// Loads (atomic imports) of one client that are still receiving records.
pub const LOADS_OF_CLIENT_MAX: usize = 16;
/// The longest idle timeout of a load. While a load waits for its next run of records, its
/// collection is busy.
pub const LOAD_IDLE_MAX: Duration = Duration::from_mins(10);
pub const LOCKS_OF_CLIENT_MAX: u64 = 10_000;
/// Longest time to live of a lock.
pub const LOCK_TTL_MAX: Duration = Duration::from_hours(24);
pub const HISTORY_MS_MAX: u64 = 10 * 365 * 24 * 3600 * 1000;
pub const HISTORY_MS_DEFAULT: u64 = 3600 * 1000;
/// Memory for a page of the commit history, or for a list of tags.
pub const NOTES_ANSWER_BYTES_MAX: usize = 8 * MIB;
pub const MESSAGE_BYTES_MAX: usize = 4 * KIB;

// Garbage collection.

/// A pass over a layer starts when one in this many versions is superseded. It thus reads eight
/// rows for each row that it deletes, and superseded versions add at most a seventh to the layer's
/// size.
pub const SUPERFLUOUS_SHARE: u64 = 8;
/// Rows that one step of garbage collection reads. A full step delays later entries by about 25 ms.
pub const GARBAGE_STEP_ROWS_MAX: usize = 5_000;
/// Bytes that one step of garbage collection reads; one more row may exceed it.
pub const GARBAGE_STEP_BYTES_MAX: u64 = 8 * MIB as u64;
/// Obsolete commit times are deleted only if there are this many, because the deletion reads the
/// descriptors of all layers.
pub const TIMES_TRIMMED_MIN: usize = 4_000;

// Change feeds and replication between clusters.

/// The newest events of collections that are kept for change feeds.
pub const EVENTS_MAX: u64 = 100_000;
/// A replication advances its slot at its source, and so reports its progress, at this interval.
pub const SLOT_INTERVAL: Duration = Duration::from_secs(20);
pub const SLOTS_OF_CLIENT_MAX: usize = 500;
/// Default size of the changes that a slot retains for one collection: about 25 million changes of
/// short keys.
pub const SLOT_BYTES_DEFAULT: u64 = GIB as u64;
pub const REPLICATIONS_MAX: usize = 1_000;
/// Collections in a namespace that is copied or mirrored.
pub const REPLICATION_COLLECTIONS_MAX: usize = CLONES_PER_COMMAND_MAX;
/// Epochs in the lineage of a mirrored collection or namespace. Each promotion adds one. Every command
/// for a mirror decodes them all, and another cluster chooses their number.
pub const EPOCHS_MAX: usize = 1_000;
/// An idle source sends a mirror a heartbeat after this time.
pub const REPLICATION_HEARTBEAT: Duration = Duration::from_secs(1);
/// The heartbeat of idle mirrors, unless their remote has another.
pub const IDLE_HEARTBEAT_DEFAULT: Duration = Duration::from_secs(5);
/// The longest heartbeat of a remote. The shortest is [`REPLICATION_HEARTBEAT`].
pub const IDLE_HEARTBEAT_MAX: Duration = Duration::from_mins(10);
/// The pages of one response to another cluster. One more record may exceed it.
pub const PAGES_BYTES_MAX: usize = 2 * MIB;
/// Size of the pages of one response after packing, including the largest record and catalog.
pub const PACKED_PAGES_BYTES_MAX: usize = PACK_BYTES_MAX;
/// Pipelining: responses that a source sends in one call after the first, without waiting for their
/// requests.
pub const ANSWERS_AHEAD_MAX: u32 = 63;
/// Interrupted responses to one request that a receiver can resume, each from another node.
pub const ANSWERS_BEGUN_MAX: usize = 8;
/// Size of one page of a replication, which becomes one Raft log entry at the receiver. One more
/// record may exceed it.
pub const PAGE_BYTES_MAX: usize = MIB;

pub const NAMESPACES_MAX: usize = 10_000;
pub const COLLECTIONS_MAX: usize = 100_000;
/// Client sessions. A new session beyond this evicts the least recently used. Each concurrent write
/// needs its own session.
pub const SESSIONS_MAX: usize = 100_000;
pub const CLIENTS_MAX: usize = 10_000;
/// Grants of one client.
pub const GRANTS_MAX: usize = 100;
/// Unexpired, unused join tokens.
pub const TOKENS_MAX: usize = 1_000;
pub const TOKEN_TTL_MAX: Duration = Duration::from_hours(7 * 24);
pub const ACCESS_TOKENS_OF_CLIENT_MAX: usize = 100;
pub const ACCESS_TOKEN_TTL_MAX: Duration = Duration::from_hours(365 * 24);
/// A disk is slow if writes to the Raft log usually take this long.
pub const SLOW_SYNC: Duration = Duration::from_millis(100);
/// Expected difference between the clocks of two nodes.
pub const CLOCK_SKEW_MS_MAX: u64 = 5_000;
/// After a restart of all nodes, the clock of the cluster may jump forward by less than this
/// without a confirmation.
pub const CLOCK_STEP_MS_MIN: u64 = 10 * 60 * 1000;
/// A larger jump is reported for this much uptime, unless the clock was set back.
pub const CLOCK_UNCONFIRMED_MS_MAX: u64 = 24 * 3600 * 1000;
/// No clock jump counts as confirmed while a later jump is younger than this, because the later
/// jump may still be corrected.
pub const CLOCK_SETTLED_MS_MIN: u64 = 3600 * 1000;
/// Enrolled nodes, members or not.
pub const NODES_MAX: usize = 64;
/// Nodes whose addresses a node knows. They may be newer than its list of enrolled nodes.
pub const KNOWN_NODES_MAX: usize = 2 * NODES_MAX;
/// Latest events of a node, of which the other nodes keep a copy.
pub const SHARED_EVENTS_MAX: usize = 25;
/// Length of `host:port`.
pub const ADDRESS_BYTES_MAX: usize = 255;

// Files and backups.

pub const FILE_BYTES_MAX: u64 = 1 << 50;
/// The average size of a chunk of a file.
pub const FILE_CHUNK_BYTES: usize = 256 * KIB;
pub const FILE_CHUNK_BYTES_MAX: usize = 4 * FILE_CHUNK_BYTES;
/// Files up to this size are stored inline, in their record.
pub const FILE_INLINE_BYTES_MAX: usize = FILE_CHUNK_BYTES / 4;
pub const FILE_METADATA_BYTES_MAX: usize = 8 * KIB;
/// Chunks that the record of a file references directly.
pub const ROOT_CHUNKS_MAX: usize = 16;
pub const LIST_CHUNKS_MAX: usize = 1024;
pub const LIST_BYTES_MAX: usize = 64 * LIST_CHUNKS_MAX;
pub const LISTS_PER_ENTRY_MAX: usize = 8;
pub const CHUNKS_PER_CALL_MAX: usize = 4 * LIST_CHUNKS_MAX;
/// Size of the chunks that a download reads in one call.
pub const CHUNKS_READ_BYTES_MAX: u64 = 2 * MIB as u64;
/// Counting a reference takes about as long as reading this many bytes.
pub const REFERENCE_COST_BYTES: usize = 2 * KIB;
/// Chunks that one entry deletes.
pub const SWEEP_ROWS_MAX: usize = 1_000;
pub const PACK_BYTES_MAX: usize = 16 * MIB;
/// The API sends chunks and pages in pieces of this size, which is that of a TLS record.
pub const PIECE_BYTES: usize = 16 * KIB;
pub const PARTIALS_OF_OWNER_BYTES_MAX: usize = 4 * PACK_BYTES_MAX;
/// Incomplete content is dropped if nothing is added for this time.
pub const PARTIAL_IDLE_MAX: Duration = Duration::from_mins(10);
/// Scrubs and repairs compare this many bytes of rows in one call.
pub const SCRUB_RANGE_BYTES: u64 = 4 * MIB as u64;
/// Received chunks become a pack after this time.
pub const PACK_OPEN_MAX: Duration = Duration::from_secs(1);
/// The packs that a node fetches concurrently, and their size. Several times the bandwidth-delay
/// product of a fast, long link, because a stream stalls while it waits for a retransmission, and
/// while its pack is stored.
pub const PACK_FETCHES_MAX: usize = 32;
/// The size of the packs that a node writes to one other node at a time.
pub const PACK_WRITE_BYTES_MAX: usize = BULK_CONTENT_BYTES_MAX;
/// Lower bound of the deadline for adding a stored pack to the state. The deadline is the grace
/// period for files, or this time if that is longer.
pub const PACK_ADD_MIN: Duration = Duration::from_secs(10);
/// Interval at which an upload renews the chunks that it relies on.
pub const UPLOAD_RENEWAL: Duration = Duration::from_secs(5);
/// An upload that was not renewed for this long is evicted in favour of one that would exceed a quota.
pub const UPLOAD_IDLE: Duration = Duration::from_mins(1);
/// Memory for one upload that a node splits into chunks itself.
pub const CUT_UPLOAD_BYTES: u64 = 20 * MIB as u64;
/// A scheduled backup counts as late after two intervals plus this time.
pub const BACKUP_LATE: Duration = Duration::from_mins(1);
/// Notices of takeovers that a cluster keeps for the nodes of earlier epochs.
pub const NOTICES_MAX: usize = 16;

// Command line.

pub const IMPORT_BATCH_RECORDS: usize = 1_000;
/// Longest line of `export --format jsonl`: JSON needs up to six characters per byte.
pub const RECORD_LINE_BYTES_MAX: usize = 6 * (VALUE_BYTES_MAX + KEY_BYTES_MAX) + 64 * KIB;

// Raft.

pub const ENTRY_BYTES_MAX: usize = BATCH_BYTES_MAX + 2 * MIB;
/// Largest encoded request. An entry contains a request and the time.
pub const REQUEST_BYTES_MAX: usize = ENTRY_BYTES_MAX - KIB;
pub const STORED_ROW_BYTES_MAX: usize = VALUE_BYTES_MAX + 64 * KIB;
/// Total size of the entries in one append message. A message with a single entry may exceed it.
pub const APPEND_BYTES_MAX: u64 = MIB as u64;
/// Unacknowledged append messages to one follower.
pub const APPENDS_IN_FLIGHT_MAX: usize = 128;
/// Total size of the entries in unacknowledged appends to one follower: 1 Gbit/s at a round trip of
/// 130 ms.
pub const APPEND_WINDOW_BYTES: usize = 16 * MIB;
/// Total size of the entries that the leader has proposed and that are not yet committed.
pub const UNCOMMITTED_BYTES_MAX: u64 = 128 * MIB as u64;
/// Total size of the committed entries in one `Ready` of raft-rs.
pub const COMMITTED_BYTES_PER_READY_MAX: u64 = 16 * MIB as u64;
/// Commands that a node forwards to the leader in one call, and their total size. A larger command has a
/// call of its own.
pub const FORWARDED_COMMANDS_MAX: usize = 128;
/// Inputs waiting for the Raft thread.
pub const RAFT_QUEUE_MAX: usize = 4096;
/// Number of entries in one append message. `APPEND_BYTES_MAX` cannot contain more, because the
/// smallest entry takes five bytes.
pub const APPEND_ENTRIES_MAX: usize = 1 << 18;

// Raft log on disk.

/// Size of one segment file of the Raft log. A correct file exceeds its planned size by at most one write.
pub const RAFT_SEGMENT_BYTES_MAX: u64 = GIB as u64;

// Snapshots and their transfer.

pub const OFFER_PAUSE_MAX: Duration = Duration::from_secs(60);
/// After a failed snapshot build, the leader waits this long before it builds the next snapshot for
/// a follower.
pub const BUILD_RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Lowest rate limit of the bulk channel, bytes per second. Even then, each receiver gets data from
/// its source before its connection counts as stalled.
pub const BULK_RATE_MIN: u64 = 16 * KIB as u64;
/// A pack with its index, or other content of one request on the bulk channel.
pub const BULK_CONTENT_BYTES_MAX: usize = 2 * PACK_BYTES_MAX;
/// Timeout of requests for content: they fail if no such request to the same node has made progress
/// for this time. A broken connection is noticed much earlier; this is for a node whose disk hangs.
pub const BULK_STALL_TIMEOUT: Duration = Duration::from_secs(60);

// Network.

pub const RAFT_FRAME_BYTES_MAX: usize = 16 * MIB;
pub const CALL_FRAME_BYTES_MAX: usize = ENTRY_BYTES_MAX + MIB;
pub const GRPC_MESSAGE_BYTES_MAX: usize = 16 * MIB;
/// Fields of an API message. Each list item counts, because even an empty one, which is encoded in
/// two bytes, takes up to two hundred in memory.
pub const MESSAGE_FIELDS_MAX: usize = COLLECTIONS_MAX + KIB;
/// Connections from one identity to one endpoint.
pub const CONNECTIONS_PER_IDENTITY_MAX: usize = 8;
/// Concurrent handshakes at one endpoint from unknown sources, and as many from known ones.
pub const HANDSHAKES_MAX: usize = 64;
/// A bulk connection that receives nothing for this time is closed.
pub const BULK_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// A Raft connection that receives nothing for this time is closed.
pub const RAFT_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Time from the first datagram to the acceptor's welcome message.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of keep-alive datagrams on an idle connection.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(750);
/// A channel to another node counts as failed once it has had no connection for this time.
pub const CHANNEL_DOWN_AFTER: Duration = Duration::from_millis(3_500);
/// Receive window of one Raft stream. Also limits how far appends run ahead.
pub const RAFT_STREAM_WINDOW_BYTES: usize = 4 * MIB;
/// Unacknowledged bytes on one Raft connection. Larger than the windows of appends and calls
/// together, so that these never delay heartbeats.
pub const RAFT_SEND_WINDOW_BYTES: usize = 48 * MIB;
/// Largest datagram of the bulk channel (jumbo frames, loopback). quinn passes ten datagrams to the
/// kernel as one message, which is lost without an error if it exceeds the maximum size of a UDP
/// message.
pub const BULK_DATAGRAM_BYTES_MAX: u16 = 6500;
/// Lifetime of the certificates of clients and of the API.
pub const CERTIFICATE_LIFE: Duration = Duration::from_hours(90 * 24);
/// Rotations that a client may miss and still verify the nodes. rustls follows no longer chains.
pub const CROSS_CERTIFICATES_MAX: usize = 6;
/// Size of a file in `identity/`, or of a certificate request.
pub const IDENTITY_FILE_BYTES_MAX: usize = 64 * KIB;

// Peers.

/// Frames waiting for one peer, per priority.
pub const PEER_QUEUE_FRAMES_MAX: usize = 1024;
/// Bytes of frames waiting for one peer, per priority.
pub const PEER_QUEUE_BYTES_MAX: usize = 64 * MIB;
/// Total size of the concurrent calls to one peer.
pub const PEER_CALL_BYTES_MAX: usize = 24 * MIB;
/// Total size of the calls from peers that one node is receiving or answering.
pub const CALLS_SERVED_BYTES_MAX: usize = 64 * MIB;
/// Pause before the second attempt to connect to a peer; doubles up to the maximum.
pub const RECONNECT_MIN: Duration = Duration::from_millis(50);
pub const RECONNECT_MAX: Duration = Duration::from_secs(1);

// Listeners for clients.

/// Connections of registered clients.
pub const API_CONNECTIONS_MAX: usize = 4096;
/// Connections of all protocols that have shown no credential yet: from unknown sources, and as many
/// from known ones.
pub const NEW_CONNECTIONS_MAX: usize = 512;
/// Concurrent requests on one API connection; more wait at the client. Each open watch is one.
pub const API_STREAMS_PER_CONNECTION_MAX: u32 = 2048;
/// The client library sends a larger request as a call of its own, so that it causes no
/// head-of-line blocking.
pub const MULTIPLEXED_BYTES_MAX: usize = 64 * KIB;
/// Concurrent requests to the API.
pub const API_REQUESTS_MAX: usize = 8192;
/// Total size of the requests that are being received or executed.
pub const API_REQUEST_BYTES_MAX: usize = 128 * MIB;
/// Total size of the responses that are being read or sent.
pub const API_ANSWER_BYTES_MAX: usize = 136 * MIB;
/// Memory that a read reserves before it runs: the largest record or page. One client can thus run
/// 16 reads at a time.
pub const API_READ_BYTES: usize = STORED_ROW_BYTES_MAX;
/// A response up to this size needs no share of the memory budget for responses, so that the
/// response to a write is never refused.
pub const API_SMALL_ANSWER_BYTES_MAX: usize = BATCH_WRITES_MAX + KIB;
/// Connections that do not belong to a registered client.
pub const ANONYMOUS_CONNECTIONS_MAX: usize = 64;
/// Concurrent requests on an anonymous connection.
pub const ANONYMOUS_STREAMS_MAX: u32 = 2;
/// Timeout of requests from clients without a certificate.
pub const ANONYMOUS_REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Receive window of one stream in the client library. A window is renewed when half of it is read,
/// and Linux sends at most 4 MiB in a round trip by default.
pub const CLIENT_STREAM_WINDOW_BYTES: usize = 8 * MIB;
/// Largest request from a client without a certificate.
pub const ENROLLMENT_MESSAGE_BYTES_MAX: usize = 64 * KIB;
/// Largest PKCS#10 request of a joining node.
pub const CERTIFICATE_REQUEST_BYTES_MAX: usize = 16 * KIB;
/// Timeout of API requests.
pub const API_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of API requests that read or write a large part of a node's disk.
pub const API_LONG_REQUEST_TIMEOUT: Duration = Duration::from_hours(1);
/// The largest JSON document in a request: a full batch in base64.
pub const HTTP_DOCUMENT_BYTES_MAX: usize = 2 * BATCH_BYTES_MAX;

const _: () = assert!(VALUE_BYTES_MAX + KEY_BYTES_MAX <= BATCH_BYTES_MAX);
const _: () = assert!(
    BATCH_BYTES_MAX + BATCH_WRITES_MAX * BATCH_WRITE_OVERHEAD_BYTES_MAX + KIB <= REQUEST_BYTES_MAX
);
const _: () = assert!(SESSIONS_MAX >= 2 && VERSION_STEPS_MAX >= 1);
// Every page of a scan can skip the versions of at least one key, so each page makes progress.
const _: () = assert!(SCAN_PAGE_ROWS_MAX > VERSION_STEPS_MAX + 2);
const _: () = assert!(
    SCAN_PAGE_READ_BYTES_MAX as usize
        > (VERSION_STEPS_MAX + 2) * (STORED_ROW_BYTES_MAX + 2 * KEY_BYTES_MAX + KIB)
);
// One step can delete the minimum number of commit times.
const _: () = assert!(TIMES_TRIMMED_MIN < GARBAGE_STEP_ROWS_MAX && SUPERFLUOUS_SHARE > 1);
const _: () = assert!(ENTRY_BYTES_MAX + MIB <= RAFT_FRAME_BYTES_MAX);
const _: () = assert!(APPEND_BYTES_MAX as usize / 5 < APPEND_ENTRIES_MAX);
const _: () = assert!(BATCH_WRITES_MAX < MESSAGE_FIELDS_MAX);
const _: () = assert!(SCAN_PAGE_RECORDS_MAX < MESSAGE_FIELDS_MAX);
const _: () = assert!(APPEND_BYTES_MAX as usize + ENTRY_BYTES_MAX + MIB <= RAFT_FRAME_BYTES_MAX);
const _: () = assert!(2 * UNCOMMITTED_BYTES_MAX < RAFT_SEGMENT_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX + MIB <= GRPC_MESSAGE_BYTES_MAX);
const _: () = assert!(VALUE_BYTES_MAX + MIB <= GRPC_MESSAGE_BYTES_MAX);
// By default, gRPC clients refuse messages over 4 MiB. The encoding adds less than 64 bytes to a record.
const _: () = assert!(SCAN_PAGE_BYTES_MAX + 64 * SCAN_PAGE_RECORDS_MAX < 4 * MIB);
const _: () = assert!(10 * (BULK_DATAGRAM_BYTES_MAX as usize) <= 65_507);
const _: () = assert!(3 * KEEP_ALIVE_INTERVAL.as_millis() <= RAFT_IDLE_TIMEOUT.as_millis());
const _: () = assert!(3 * KEEP_ALIVE_INTERVAL.as_millis() <= BULK_IDLE_TIMEOUT.as_millis());
const _: () = assert!(APPEND_WINDOW_BYTES + RAFT_FRAME_BYTES_MAX <= PEER_QUEUE_BYTES_MAX);
const _: () = assert!(PACK_WRITE_BYTES_MAX < PARTIALS_OF_OWNER_BYTES_MAX);
const _: () = assert!(CALL_FRAME_BYTES_MAX <= PEER_CALL_BYTES_MAX);
const _: () = assert!(CALL_FRAME_BYTES_MAX <= CALLS_SERVED_BYTES_MAX);
const _: () =
    assert!(PEER_CALL_BYTES_MAX + 2 * RAFT_STREAM_WINDOW_BYTES + MIB <= RAFT_SEND_WINDOW_BYTES);
const _: () = assert!(GRPC_MESSAGE_BYTES_MAX * 4 <= API_REQUEST_BYTES_MAX);
const _: () = assert!(API_READ_BYTES * 32 <= API_ANSWER_BYTES_MAX);
const _: () = assert!(CERTIFICATE_REQUEST_BYTES_MAX * 2 <= ENROLLMENT_MESSAGE_BYTES_MAX);
