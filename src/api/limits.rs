//! All limits of the system. Some are the default or the maximum of a setting.
//!
//! The assertions at the end check relations between limits at compile time.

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
/// Rate at which the writes of one client may read and parse old values: 250 MiB/s.
pub const WORK_BYTES_PER_MS: usize = 256 * KIB;
/// The burst allowance: how far a client may be ahead of that rate.
pub const WORK_AHEAD_MS_MAX: u64 = 1_000;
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
/// Guests: clients to which the creator of a cloned namespace grants a permission in it.
pub const GUESTS_MAX: usize = 16;
/// Clones that the error message lists if a collection cannot be dropped because of them.
pub const DEPENDANTS_LISTED_MAX: usize = 20;
/// Ancestors that the description of a clone lists.
pub const LINEAGE_LISTED_MAX: usize = 64;
/// Versions in one page of the history of a key; each needs a lookup of its commit time.
pub const HISTORY_PAGE_VERSIONS_MAX: usize = 256;
/// Collections in one page of a list.
pub const COLLECTIONS_PAGE_MAX: usize = 1_000;
/// Range tombstones of one layer.
pub const RANGES_PER_LAYER_MAX: u64 = 1_000;
/// Total size of the start and end keys of a layer's range tombstones. Every reader of the layer
/// holds them in memory.
pub const RANGE_BOUNDS_BYTES_MAX: usize = 256 * KIB;
/// Size of the range tombstones that a reader of many collections caches, in addition to the
/// tombstones of its current collection.
pub const RANGE_CACHE_BYTES_MAX: u64 = 4 * MIB as u64;
/// Retention references of one layer: clones and tags, except temporary tags.
pub const RETENTIONS_PER_LAYER_MAX: u64 = 10_000;
/// Each long read of a client needs one.
pub const TEMPORARY_TAGS_OF_CLIENT_MAX: usize = 500;
pub const TEMPORARY_TAG_TTL_MS_MAX: u64 = 24 * 3600 * 1000;
/// Loads (atomic imports) of one client that are still receiving records.
pub const LOADS_OF_CLIENT_MAX: usize = 16;
/// The longest idle timeout of a load. While a load waits for its next run of records, its
/// collection is busy.
pub const LOAD_IDLE_MS_MAX: u64 = 600_000;
/// The retention period of a temporary clone. It is long enough for a scan, and short enough to
/// free the space soon after a drop.
pub const TEMPORARY_HISTORY_MS: u64 = 60_000;
pub const LOCKS_OF_CLIENT_MAX: u64 = 10_000;
/// Shortest time to live of a lock, ms.
pub const LOCK_TTL_MS_MIN: u64 = 1_000;
/// Longest time to live of a lock, ms.
pub const LOCK_TTL_MS_MAX: u64 = 24 * 3600 * 1000;
/// Grace period, ms: a holder keeps its lock this long beyond the time to live, which is enough for
/// an election.
pub const LOCK_GRACE_MS: u64 = 5_000;
pub const HISTORY_MS_MAX: u64 = 10 * 365 * 24 * 3600 * 1000;
pub const HISTORY_MS_DEFAULT: u64 = 3600 * 1000;
/// How long the content before a merge, a restore or a replacing import stays readable.
pub const UNDO_MS_DEFAULT: u64 = 30 * 24 * 3600 * 1000;
/// Entries in the commit history of one collection, not counting its tags. A new entry beyond this
/// evicts the oldest.
pub const LOG_ENTRIES_MAX: u64 = 10_000;
/// Entries in one page of the commit history. A page may exceed it so as not to split the entries
/// of one index.
pub const LOG_PAGE_ENTRIES: usize = 200;
/// Memory for a page of the commit history, or for a list of tags.
pub const NOTES_ANSWER_BYTES_MAX: usize = 8 * MIB;
/// The stored state of the running merges and restores of one client, with their rules.
pub const MERGES_OF_CLIENT_BYTES_MAX: usize = 2 * MIB;
/// Keys whose conflicts one merge resolves individually.
pub const RESOLUTIONS_MAX: usize = 1_000;
pub const MESSAGE_BYTES_MAX: usize = 4 * KIB;
pub const AUTHOR_BYTES_MAX: usize = 255;

// Garbage collection.

/// Minimum time between the starts of two passes over one layer. Each pass reads the whole layer.
pub const PASS_INTERVAL_MS_MIN: u64 = 5_000;
/// A pass over a layer starts when one in this many versions is superseded. It thus reads eight
/// rows for each row that it deletes, and superseded versions add at most a seventh to the layer's
/// size.
pub const SUPERFLUOUS_SHARE: u64 = 8;
/// Expired records and range deletions are not counted, so a pass for them may delete little. Such
/// passes read at most this many rows per millisecond on average, a tenth of what a leader can
/// read.
pub const PASS_UNCOUNTED_ROWS_PER_MS: u64 = 10;
/// Rows that one step of garbage collection reads. A full step delays later entries by about 25 ms.
pub const GARBAGE_STEP_ROWS_MAX: usize = 5_000;
/// Bytes that one step of garbage collection reads; one more row may exceed it.
pub const GARBAGE_STEP_BYTES_MAX: u64 = 8 * MIB as u64;
/// Obsolete commit times are deleted only if there are this many, because the deletion reads the
/// descriptors of all layers.
pub const TIMES_TRIMMED_MIN: usize = 4_000;
/// Layers whose GC horizons one entry reads and advances, before commit times are deleted.
pub const HORIZONS_MOVED_MAX: usize = 1_000;
/// Layers that the planner of garbage collection inspects in one call.
pub const LAYERS_PER_PLAN_MAX: usize = 2_000;
/// Minimum interval between entries that an idle cluster commits only to let records expire.
pub const TIME_STEP_MS_MIN: u64 = 3_000;

// Change feeds and replication between clusters.

/// The newest events of collections that are kept for change feeds.
pub const EVENTS_MAX: u64 = 100_000;
/// A replication advances its slot at its source, and so reports its progress, at this interval.
pub const SLOT_INTERVAL_MS: u64 = 20_000;
/// A cluster with slots keeps its commit times at least this long, to validate the cursors of
/// replications. Otherwise a slow replication from a source without history would restart its
/// comparison with each request.
pub const CURSOR_PROOF_MS: u64 = HISTORY_MS_DEFAULT;
pub const SLOTS_OF_CLIENT_MAX: usize = 500;
/// Default size of the changes that a slot retains for one collection: about 25 million changes of
/// short keys.
pub const SLOT_BYTES_DEFAULT: u64 = GIB as u64;
pub const SLOT_IDLE_MS_MAX: u64 = 30 * 24 * 3600 * 1000;
/// Mirrors with a maximum lag. Every write checks all of them.
pub const LAG_GUARDS_MAX: usize = 100;
/// The lowest maximum lag: several heartbeats.
pub const LAG_MS_MIN: u64 = 5 * REPLICATION_HEARTBEAT_MS;
/// Changes between two revisions that a diff looks up individually. If there are more, it scans the
/// layer.
pub const DIFF_CHANGES_MAX: usize = 40_000;
pub const REMOTES_MAX: usize = 1_000;
pub const REMOTE_BYTES_MAX: usize = 16 * KIB;
pub const REPLICATIONS_MAX: usize = 1_000;
/// Collections in a namespace that is copied or mirrored.
pub const REPLICATION_COLLECTIONS_MAX: usize = CLONES_PER_COMMAND_MAX;
/// Size of the stored state of a replication.
pub const REPLICATION_BYTES_MAX: usize = VALUE_BYTES_MAX;
/// Epochs in the lineage of a mirrored collection or namespace. Each promotion adds one.
pub const EPOCHS_MAX: usize = 10_000;
/// An idle source sends a mirror a heartbeat after this time.
pub const REPLICATION_HEARTBEAT_MS: u64 = 1_000;
/// A mirror compares itself with its source this often.
pub const REPLICATION_VERIFY_MS: u64 = 24 * 3600 * 1000;
/// The lowest rate limit of a replication, bytes per second.
pub const REPLICATION_RATE_MIN: u64 = KIB as u64;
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
pub const PAGE_FIELDS_MAX: usize = 2 * BATCH_WRITES_MAX;

pub const NAMESPACES_MAX: usize = 10_000;
pub const COLLECTIONS_MAX: usize = 100_000;
/// Client sessions. A new session beyond this evicts the least recently used. Each concurrent write
/// needs its own session.
pub const SESSIONS_MAX: usize = 100_000;
/// Idempotency keys of one client. A new key beyond this evicts the oldest.
pub const IDEMPOTENCY_KEYS_MAX: u64 = 100_000;
pub const CLIENTS_MAX: usize = 10_000;
/// Entries in each part of the audit log. A new entry beyond this evicts an old entry.
pub const AUDIT_ENTRIES_MAX: u64 = 100_000;
/// Grants of one client.
pub const GRANTS_MAX: usize = 100;
/// Unexpired, unused join tokens.
pub const TOKENS_MAX: usize = 1_000;
/// All join tokens, including used and expired ones. These are kept so that the rejection of such a
/// token can state the reason.
pub const TOKENS_REMEMBERED_MAX: usize = 4 * TOKENS_MAX;
pub const TOKEN_TTL_MS_MAX: u64 = 7 * 24 * 3600 * 1000;
pub const TOKEN_TTL_MS_DEFAULT: u64 = 3600 * 1000;
pub const ACCESS_TOKENS_OF_CLIENT_MAX: usize = 100;
pub const ACCESS_TOKEN_TTL_MS_MAX: u64 = 365 * 24 * 3600 * 1000;
/// A disk is slow if writes to the Raft log usually take this long.
pub const SLOW_SYNC_MS: u64 = 100;
/// Expected difference between the clocks of two nodes.
pub const CLOCK_SKEW_MS_MAX: u64 = 5_000;
/// After a restart of all nodes, the clock of the cluster may jump forward by less than this
/// without a confirmation.
pub const CLOCK_STEP_MS_MIN: u64 = 10 * 60 * 1000;
/// A larger jump counts as confirmed after this much uptime, unless the clock was set back.
pub const CLOCK_UNCONFIRMED_MS_MAX: u64 = 24 * 3600 * 1000;
/// No clock jump counts as confirmed while a later jump is younger than this, because the later
/// jump may still be corrected.
pub const CLOCK_SETTLED_MS_MIN: u64 = 3600 * 1000;
/// A leader commits an entry with the time at least this often, so that the uptime is known after a
/// restart.
pub const TIME_STEP_MS_MAX: u64 = CLOCK_STEP_MS_MIN / 2;
/// Enrolled nodes, members or not.
pub const NODES_MAX: usize = 64;
/// Nodes whose addresses a node knows. They may be newer than its list of enrolled nodes.
pub const KNOWN_NODES_MAX: usize = 2 * NODES_MAX;
/// Latest events of a node, of which the other nodes keep a copy.
pub const SHARED_EVENTS_MAX: usize = 25;
/// Length of `host:port`.
pub const ADDRESS_BYTES_MAX: usize = 255;
/// Length of the name of a node, as of a host name in Linux.
pub const NODE_NAME_BYTES_MAX: usize = 64;

// Files and backups.

pub const FILE_BYTES_MAX: u64 = 1 << 50;
/// The average size of a chunk of a file.
pub const FILE_CHUNK_BYTES: usize = 256 * KIB;
pub const FILE_CHUNK_BYTES_MAX: usize = 4 * FILE_CHUNK_BYTES;
/// Files up to this size are stored inline, in their record.
pub const FILE_INLINE_BYTES_MAX: usize = FILE_CHUNK_BYTES / 4;
pub const FILE_METADATA_BYTES_MAX: usize = 8 * KIB;
pub const FILE_VALUE_BYTES_MAX: usize = 2 * FILE_INLINE_BYTES_MAX;
/// Chunks that the record of a file references directly.
pub const ROOT_CHUNKS_MAX: usize = 16;
pub const LIST_CHUNKS_MAX: usize = 1024;
pub const LIST_BYTES_MAX: usize = 64 * LIST_CHUNKS_MAX;
pub const LIST_LEVELS_MAX: u32 = 24;
pub const LISTS_PER_ENTRY_MAX: usize = 8;
pub const CHUNKS_PER_CALL_MAX: usize = 4 * LIST_CHUNKS_MAX;
/// Size of the chunks that a download reads in one call.
pub const CHUNKS_READ_BYTES_MAX: u64 = 2 * MIB as u64;
/// Namespaces that a chunk records as its users. A client in any other namespace must upload the
/// chunk again.
pub const CHUNK_NAMESPACES_MAX: usize = 64;
/// Counting a reference takes about as long as reading this many bytes.
pub const REFERENCE_COST_BYTES: usize = 2 * KIB;
/// Chunks that one entry deletes.
pub const SWEEP_ROWS_MAX: usize = 1_000;
/// Changes of packs that the state keeps in its journal. A job that has missed more reads the rows
/// of all packs.
pub const PACK_JOURNAL_ROWS: u64 = 100_000;
pub const PACK_BYTES_MAX: usize = 16 * MIB;
/// The API sends chunks and pages in pieces of this size, which is that of a TLS record.
pub const PIECE_BYTES: usize = 16 * KIB;
/// Size of the incomplete content that a receiver keeps for broken transfers: for all senders, and
/// for one sender.
pub const PARTIALS_BYTES_MAX: usize = 256 * MIB;
pub const PARTIALS_OF_OWNER_BYTES_MAX: usize = 4 * PACK_BYTES_MAX;
/// The minimum size with which incomplete content counts against those limits. This bounds the
/// number of entries.
pub const PARTIAL_BYTES_MIN: usize = 64 * KIB;
/// Incomplete content is dropped if nothing is added for this time.
pub const PARTIAL_IDLE_MS_MAX: u64 = 10 * 60 * 1000;
/// Scrubs and repairs compare this many bytes of rows in one call.
pub const SCRUB_RANGE_BYTES: u64 = 4 * MIB as u64;
/// Received chunks become a pack after this time.
pub const PACK_OPEN_MS_MAX: u64 = 1_000;
/// The packs that a node fetches concurrently, and their size. Several times the bandwidth-delay
/// product of a fast, long link, because a stream stalls while it waits for a retransmission, and
/// while its pack is stored.
pub const PACK_FETCHES_MAX: usize = 32;
pub const PACK_FETCH_BYTES_MAX: u64 = 24 * MIB as u64;
/// The size of the packs that a node writes to one other node at a time.
pub const PACK_WRITE_BYTES_MAX: usize = BULK_CONTENT_BYTES_MAX;
/// Lower bound of the deadline for adding a stored pack to the state. The deadline is the grace
/// period for files, or this time if that is longer.
pub const PACK_ADD_MS_MIN: u64 = 10_000;
/// Upper bound of the extended deadline for a pack that has missed its first deadline. A pack that
/// is never added takes disk space for this long.
pub const PACK_ADD_MS_MAX: u64 = 6 * 3_600_000;
/// Interval at which an upload renews the chunks that it relies on.
pub const UPLOAD_RENEWAL_MS: u64 = 5_000;
/// An upload that was not renewed for this long is evicted in favour of one that would exceed a quota.
pub const UPLOAD_IDLE_MS: u64 = 60_000;
/// Memory for one upload that a node splits into chunks itself.
pub const CUT_UPLOAD_BYTES: u64 = 20 * MIB as u64;
pub const URL_BYTES_MAX: usize = 255;
pub const FILE_STORES_MAX: usize = 1_000;
pub const BACKUPS_MAX: usize = 16;
pub const BACKUP_EVERY_MS_MIN: u64 = 1_000;
pub const BACKUP_KEEP_MS_DEFAULT: u64 = 30 * 24 * 3_600_000;
/// A scheduled backup counts as late after two intervals plus this time.
pub const BACKUP_LATE_MS: u64 = 60_000;
pub const BACKUP_PROOF_MS_MAX: u64 = 24 * 3_600_000;
/// Notices of takeovers that a cluster keeps for the nodes of earlier epochs.
pub const NOTICES_MAX: usize = 16;
/// Epochs in the lineage of a takeover.
pub const LINEAGE_EPOCHS_MAX: usize = 256;
/// Rival takeovers that a cluster records.
pub const RIVALS_MAX: usize = 16;

// Command line.

/// Log lines of a node that wait for a slow stderr. Further lines are dropped and counted.
pub const LOG_LINES_WAITING_MAX: usize = 8_192;
/// Total size of the keys and values in one batch of an import. A batch with a single record may
/// exceed it.
pub const IMPORT_BATCH_BYTES: usize = MIB;
pub const IMPORT_BATCH_RECORDS: usize = 1_000;
/// Records in one run of a load into an empty collection. A run occupies the applier as a step of a merge does.
pub const IMPORT_RUN_RECORDS: usize = 5_000;
/// Keys and values of the largest input that `ratoon import` sorts in a temporary file. Sorting only saves time.
pub const IMPORT_SORTED_BYTES_MAX: u64 = 1 << 30;
pub const IMPORT_BATCHES_IN_FLIGHT: usize = 8;
/// Lines that `import --skip-bad-lines` skips because they have the key of an earlier line.
pub const IMPORT_DUPLICATES_SKIPPED_MAX: usize = 1_000_000;
/// Invalid files or lines that one error message lists. The message gives the number of the others.
pub const IMPORT_LISTED_MAX: usize = 100;
/// Key hashes in memory while an import looks for duplicates (36 bytes each).
pub const IMPORT_HASHES_IN_MEMORY_MAX: usize = 1_000_000;
/// Pages that an export reads ahead.
pub const EXPORT_PAGES_AHEAD: usize = 2;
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
/// Total size of the client requests on one node that wait for a leader or for its response.
pub const REQUESTS_WAITING_BYTES_MAX: usize = 128 * MIB;
/// Commands that a node forwards to the leader in one call, and their total size. A larger command has a
/// call of its own.
pub const FORWARDED_COMMANDS_MAX: usize = 128;
pub const FORWARDED_BYTES_MAX: usize = 256 * KIB;
/// Inputs waiting for the Raft thread.
pub const RAFT_QUEUE_MAX: usize = 4096;
/// Client proposals waiting for their result on one node.
pub const PROPOSALS_WAITING_MAX: usize = 10_000;
/// Client reads waiting for their index on one node.
pub const READS_WAITING_MAX: usize = 50_000;
/// Number of entries in one append message. `APPEND_BYTES_MAX` cannot contain more, because the
/// smallest entry takes five bytes.
pub const APPEND_ENTRIES_MAX: usize = 1 << 18;
/// A node rejects a message whose term exceeds its own by more than this. Elections never cause
/// such a gap, and a node that adopted a term near the maximum could never start another election.
pub const TERM_LEAP_MAX: u64 = 1 << 32;
/// Total size of the durable entries kept in memory, so that a leader rarely reads them from disk
/// for a follower.
pub const ENTRY_CACHE_BYTES_MAX: usize = 64 * MIB;

// Raft log on disk.

/// Size of one WAL file of the Raft log. A correct file exceeds the memtable by at most one batch.
pub const RAFT_WAL_FILE_BYTES_MAX: u64 = GIB as u64;
/// Maximum of the setting for the Raft log's memtable size.
pub const RAFT_MEMTABLE_BYTES_MAX: usize = 256 * MIB;
/// Size of the last part of the Raft log. A node reads and checks all entries in it at boot.
pub const RAFT_LOG_CHECK_BYTES: u64 = 64 * MIB as u64;
/// Entries that a node samples and checks in the rest of the log at boot.
pub const RAFT_LOG_PROBES: u64 = 256;

// Snapshots and their transfer.

/// A node's leader priority is at most this far from 0.
pub const PRIORITY_MAX: u32 = 100;
/// Pause before the next offer to a receiver whose pull failed; doubles with each further failure.
pub const OFFER_PAUSE_MS_MIN: u64 = 200;
pub const OFFER_PAUSE_MS_MAX: u64 = 60_000;
/// After a failed snapshot build, the leader waits this long before it builds the next snapshot for
/// a follower.
pub const BUILD_RETRY_MS: u64 = 10_000;
/// Lowest rate limit of the bulk channel, bytes per second. Even then, each receiver gets data from
/// its source before its connection counts as stalled.
pub const BULK_RATE_MIN: u64 = 16 * KIB as u64;
/// A pack with its index, or other content of one request on the bulk channel.
pub const BULK_CONTENT_BYTES_MAX: usize = 2 * PACK_BYTES_MAX;
/// Timeout of requests for content: they fail if no such request to the same node has made progress
/// for this time. A broken connection is noticed much earlier; this is for a node whose disk hangs.
pub const BULK_NO_PROGRESS_MS: u64 = 60_000;
/// Disk space that the largest usual compaction of the state needs: the first level with data and
/// all files above it.
pub const COMPACTION_BYTES_MAX: u64 = GIB as u64;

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
/// An endpoint with this many connections, including closing ones, refuses unknown sources.
pub const ENDPOINT_CONNECTIONS_MAX: usize = NODES_MAX * CONNECTIONS_PER_IDENTITY_MAX;
/// Source addresses of nodes or clients that a listener remembers.
pub const KNOWN_SOURCES_MAX: usize = 4096;
/// A bulk connection that receives nothing for this time is closed.
pub const BULK_IDLE_TIMEOUT_MS: u64 = 3_000;
/// A Raft connection that receives nothing for this time is closed.
pub const RAFT_IDLE_TIMEOUT_MS: u64 = 3_000;

/// Time from the first datagram to the acceptor's welcome message.
pub const HANDSHAKE_MS_MAX: u64 = 5_000;
/// Interval of keep-alive datagrams on an idle connection.
pub const KEEP_ALIVE_MS: u64 = 750;
/// Probes of one connection that wait to be sent, or to be answered.
pub const PROBE_QUEUE_BYTES_MAX: usize = 8 * KIB;
/// A channel to another node counts as failed once it has had no connection for this time.
pub const CHANNEL_DOWN_MS: u64 = 3_500;
/// Above this number of concurrent handshakes, unknown clients must first prove their address (QUIC
/// Retry).
pub const HANDSHAKES_UNVALIDATED_MAX: usize = HANDSHAKES_MAX / 4;
/// Accepted connections that the application has not taken yet.
pub const CONNECTIONS_WAITING_MAX: usize = 64;
/// Addresses of a host name that are tried.
pub const RESOLVED_ADDRESSES_MAX: usize = 4;
/// Timeout of a DNS lookup.
pub const RESOLVE_MS_MAX: u64 = 2_000;
/// Host names whose addresses are cached.
pub const RESOLVED_NAMES_MAX: usize = 4 * NODES_MAX;
/// Unidirectional streams from a peer on one connection. Heartbeats use four new ones per second.
pub const UNI_STREAMS_MAX: u32 = 16;
/// Bidirectional streams from a peer on one Raft connection: its concurrent calls. A forwarded
/// command keeps one until it is committed, and the smallest admission window holds a few hundred.
pub const RAFT_BI_STREAMS_MAX: u32 = 1_024;
/// Receive window of one Raft stream. Also limits how far appends run ahead.
pub const RAFT_STREAM_WINDOW_BYTES: usize = 4 * MIB;
/// Receive window of one Raft connection.
pub const RAFT_CONNECTION_WINDOW_BYTES: usize = 48 * MIB;
/// Unacknowledged bytes on one Raft connection. Larger than the windows of appends and calls
/// together, so that these never delay heartbeats.
pub const RAFT_SEND_WINDOW_BYTES: usize = 48 * MIB;
/// Receive window of one bulk stream. At most 4 MiB: quinn closes a connection with 1024 gaps in
/// one stream, and a lossy path causes one for every five packets in flight.
pub const BULK_STREAM_WINDOW_BYTES: usize = 4 * MIB;
/// Receive window of one bulk connection: 640 MB/s at 50 ms, with enough streams.
pub const BULK_CONNECTION_WINDOW_BYTES: usize = 32 * MIB;
/// Unacknowledged bytes on one bulk connection.
pub const BULK_SEND_WINDOW_BYTES: usize = 32 * MIB;
/// Largest datagram of the bulk channel (jumbo frames, loopback). quinn passes ten datagrams to the
/// kernel as one message, which is lost without an error if it exceeds the maximum size of a UDP
/// message.
pub const BULK_DATAGRAM_BYTES_MAX: u16 = 6500;
pub const RAFT_SOCKET_BUFFER_BYTES: usize = MIB;
pub const BULK_SOCKET_BUFFER_BYTES: usize = 8 * MIB;
/// Lifetime of the certificates of clients and of the API.
pub const CERTIFICATE_LIFE_MS: u64 = 90 * 24 * 3_600_000;
/// A certificate is renewed once it expires in less than this time.
pub const CERTIFICATE_RENEWAL_MS: u64 = CERTIFICATE_LIFE_MS / 3 * 2;
/// Time after a rotation in which client certificates of the previous CA may stay in use.
pub const ROTATION_GRACE_MS_MAX: u64 = 30 * 24 * 3_600_000;
/// Rotations that a client may miss and still verify the nodes. rustls follows no longer chains.
pub const CROSS_CERTIFICATES_MAX: usize = 6;
/// Certificates that a node presents to other nodes: its own, and those of its latest sponsors.
pub const NODE_CHAIN_MAX: usize = 16;
/// Size of one key of a node, or of the cluster secret when it is encrypted for the node.
pub const NODE_KEY_BYTES_MAX: usize = 128;
pub const KEYRING_BYTES_MAX: usize = 64 * KIB;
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
pub const RECONNECT_MS_MIN: u64 = 50;
pub const RECONNECT_MS_MAX: u64 = 1_000;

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
/// Largest put that may share a batch with concurrent puts. For a larger put, the bytes cost more
/// than the Raft log entry, so batching saves little.
pub const GROUPED_PUT_BYTES_MAX: usize = 4 * KIB;
/// Concurrent requests to the API.
pub const API_REQUESTS_MAX: usize = 8192;
/// Total size of the requests that are being received or executed.
pub const API_REQUEST_BYTES_MAX: usize = 128 * MIB;
/// Total size of the responses that are being read or sent.
pub const API_ANSWER_BYTES_MAX: usize = 136 * MIB;
/// Total size of the buffers of uploads and downloads.
pub const API_FILE_BYTES_MAX: usize = 176 * MIB;
/// Total memory of diffs, listings and other requests that need more than one page.
pub const API_WORKING_BYTES_MAX: usize = 96 * MIB;
/// Memory that a read reserves before it runs: the largest record or page. One client can thus run
/// 16 reads at a time.
pub const API_READ_BYTES: usize = STORED_ROW_BYTES_MAX;
/// A response up to this size needs no share of the memory budget for responses, so that the
/// response to a write is never refused.
pub const API_SMALL_ANSWER_BYTES_MAX: usize = BATCH_WRITES_MAX + KIB;
/// Refusals of one client that are logged in a minute; the others are counted.
pub const CLIENT_REFUSALS_LOGGED_MAX: u64 = 20;
/// Connections that do not belong to a registered client.
pub const ANONYMOUS_CONNECTIONS_MAX: usize = 64;
/// Concurrent requests on an anonymous connection.
pub const ANONYMOUS_STREAMS_MAX: u32 = 2;
/// Further requests of all anonymous connections that wait for their turn.
pub const ANONYMOUS_WAITING_MAX: usize = 64;
/// Timeout of requests from clients without a certificate.
pub const ANONYMOUS_REQUEST_MS_MAX: u64 = 15_000;
/// A client must read a response, or the next part of a stream, within this time plus what that
/// takes at the minimum speed.
pub const API_ANSWER_MS_MAX: u64 = 30_000;
/// Minimum speed at which a client must read large responses: 64 KB/s.
pub const API_ANSWER_BYTES_PER_MS_MIN: u64 = 64;
/// Lifetime of an anonymous gRPC connection. It takes requests only in its first five seconds.
pub const ANONYMOUS_CONNECTION_MS_MAX: u64 = ANONYMOUS_REQUEST_MS_MAX + 10_000;
/// Receive window of one stream in the client library. A window is renewed when half of it is read,
/// and Linux sends at most 4 MiB in a round trip by default.
pub const CLIENT_STREAM_WINDOW_BYTES: usize = 8 * MIB;
/// Headers of one API request.
pub const API_HEADER_BYTES_MAX: u32 = 16 * KIB as u32;
/// Largest request from a client without a certificate.
pub const ENROLLMENT_MESSAGE_BYTES_MAX: usize = 64 * KIB;
/// Largest PKCS#10 request of a joining node.
pub const CERTIFICATE_REQUEST_BYTES_MAX: usize = 16 * KIB;
/// An API connection is closed if its client neither answers a ping nor reads pending bytes for
/// this time.
pub const API_IDLE_MS_MAX: u64 = 60_000;
/// Timeout of API requests.
pub const API_REQUEST_MS_MAX: u64 = 60_000;
/// Timeout of API requests that read or write a large part of a node's disk.
pub const API_LONG_REQUEST_MS_MAX: u64 = 3_600_000;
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
const _: () =
    assert!(RAFT_MEMTABLE_BYTES_MAX as u64 + UNCOMMITTED_BYTES_MAX < RAFT_WAL_FILE_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX + MIB <= GRPC_MESSAGE_BYTES_MAX);
const _: () = assert!(VALUE_BYTES_MAX + MIB <= GRPC_MESSAGE_BYTES_MAX);
// By default, gRPC clients refuse messages over 4 MiB. The encoding adds less than 64 bytes to a record.
const _: () = assert!(SCAN_PAGE_BYTES_MAX + 64 * SCAN_PAGE_RECORDS_MAX < 4 * MIB);
const _: () = assert!(10 * (BULK_DATAGRAM_BYTES_MAX as usize) <= 65_507);
const _: () = assert!(3 * KEEP_ALIVE_MS <= RAFT_IDLE_TIMEOUT_MS);
const _: () = assert!(3 * KEEP_ALIVE_MS <= BULK_IDLE_TIMEOUT_MS);
const _: () = assert!(APPEND_WINDOW_BYTES + RAFT_FRAME_BYTES_MAX <= PEER_QUEUE_BYTES_MAX);
const _: () = assert!(PACK_WRITE_BYTES_MAX < PARTIALS_OF_OWNER_BYTES_MAX);
const _: () = assert!(CALL_FRAME_BYTES_MAX <= PEER_CALL_BYTES_MAX);
const _: () = assert!(CALL_FRAME_BYTES_MAX <= CALLS_SERVED_BYTES_MAX);
const _: () =
    assert!(PEER_CALL_BYTES_MAX + 2 * RAFT_STREAM_WINDOW_BYTES + MIB <= RAFT_SEND_WINDOW_BYTES);
const _: () = assert!(GRPC_MESSAGE_BYTES_MAX * 4 <= API_REQUEST_BYTES_MAX);
const _: () = assert!(API_READ_BYTES * 32 <= API_ANSWER_BYTES_MAX);
const _: () = assert!(CERTIFICATE_REQUEST_BYTES_MAX * 2 <= ENROLLMENT_MESSAGE_BYTES_MAX);
