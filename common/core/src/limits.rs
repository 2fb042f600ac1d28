//! The system's limits, each with its reason. Sizes are in bytes.

use std::time::Duration;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

// --- Engine -----------------------------------------------------------------

/// Maximum uncompressed size of a chunk. It bounds every decompression and every chunk buffer.
pub const CHUNK_MAX: usize = 4 * MIB;
/// Minimum size of a content-defined chunk, except for the last chunk of a file.
pub const CHUNK_MIN: usize = 128 * KIB;
/// Average size of content-defined chunks.
pub const CHUNK_AVG: usize = 1024 * KIB;
/// Length of a segment of a file that is rewritten in place.
pub const SEGMENT_LEN: usize = MIB;
/// Maximum number of distinct chunks in one segment. It bounds the data fetched to read the segment.
pub const SEGMENT_CHUNKS_MAX: usize = 64;
/// Maximum number of extents in one segment.
pub const SEGMENT_EXTENTS_MAX: usize = 256;
/// Maximum number of links in one node. It bounds the memory that a damaged or hostile node can make a tree walk use.
pub const NODE_LINKS_MAX: usize = 2048;
/// Maximum uncompressed payload of a node.
pub const NODE_PAYLOAD_MAX: usize = 2 * MIB;
/// Maximum depth of the node tree of one file or directory. It allows far more than 1000^6 entries, which no file
/// needs.
pub const NODE_DEPTH_MAX: usize = 8;
/// Maximum nesting depth of directories: 2048 one-letter names fill `PATH_MAX`. The length of a path is not limited,
/// because longer paths are opened in parts.
pub const DIR_DEPTH_MAX: usize = 2048;
/// Maximum length of a file name. The 255 UTF-16 units of FAT, NTFS and SMB take up to 765 bytes, and ZFS can be
/// configured to allow 1023.
pub const FILE_NAME_MAX: usize = 1024;
/// Maximum length of a file name on ordinary Linux file systems (`NAME_MAX`). A longer name needs a later version of
/// the directory node format.
pub const SHORT_NAME_MAX: usize = 255;
/// Maximum length of an extended attribute's name (Linux's `XATTR_NAME_MAX`).
pub const XATTR_NAME_MAX: usize = 255;
/// Maximum length of an extended attribute's value (Linux's `XATTR_SIZE_MAX`).
pub const XATTR_VALUE_MAX: usize = 64 * KIB;
/// Maximum number of extended attributes of one entry. Linux lists at most 64 KiB of names.
pub const XATTRS_MAX: usize = 1024;
/// Maximum total size of one entry's attributes: half of a directory leaf, so that every entry fits into a leaf.
pub const ATTRIBUTES_LEN_MAX: usize = 256 * KIB;
/// Maximum total size of the attributes of a snapshot's trees, which are stored in its root object.
pub const ROOT_ATTRIBUTES_LEN_MAX: usize = 64 * KIB;
/// Maximum number of exclude rules that are recorded with a tree.
pub const EXCLUDE_RULES_MAX: usize = 1024;
/// Maximum length of a recorded exclude rule (`PATH_MAX`).
pub const EXCLUDE_RULE_LEN_MAX: usize = 4096;
/// Maximum total size of the exclude rules of a snapshot's trees, which are stored in its root object.
pub const ROOT_EXCLUDES_LEN_MAX: usize = 32 * KIB;
/// Maximum total size of the attributes of the directories above a snapshot's trees. They are stored in its root
/// object, which must also have space for 1024 trees.
pub const ROOT_ABOVE_LEN_MAX: usize = 16 * KIB;
/// Maximum total size of a snapshot's owner names, not counting the first 2048. They are stored in its root object; see
/// [`ROOT_ABOVE_LEN_MAX`].
pub const ROOT_OWNERS_LEN_MAX: usize = 96 * KIB;
/// Maximum number of standbys or replicas that a backup lists. One is enough to show that the server can be replaced.
pub const LISTED_REPLICAS_MAX: usize = 16;
/// Maximum number of bytes read from `/etc/passwd` or `/etc/group`; about 60 000 accounts.
pub const ACCOUNTS_LEN_MAX: usize = 4 * MIB;
/// A pack is closed once it reaches this size. It is kept small because an agent holds a closed pack until it is
/// acknowledged, within a memory bound of 128 MiB.
pub const PACK_TARGET: usize = 16 * MIB;
/// Maximum size of an accepted pack. It covers the target size, one blob of maximum size and the pack directory.
pub const PACK_MAX: usize = 64 * MIB;
/// Maximum number of blobs in one pack. It bounds the pack directory that a reader must hold.
pub const PACK_BLOBS_MAX: usize = 64 * 1024;
/// Maximum number of concurrent backups and test restores on one agent. Other jobs have a separate limit of the same
/// size.
pub const AGENT_JOBS_MAX: usize = 16;
/// Maximum size of a root object.
pub const ROOT_MAX: usize = 256 * KIB;
/// Maximum size of a key object, or of a grant of keys to an agent.
pub const KEY_OBJECT_MAX: usize = 64 * KIB;

// --- Streams ----------------------------------------------------------------

/// Maximum length of a stream record. Writers split longer data.
pub const STREAM_RECORD_MAX: usize = MIB;
/// Maximum length of a stream cursor, which records where a follower resumes. It is enough for the positions of about a
/// thousand log files.
pub const STREAM_CURSOR_MAX: usize = 256 * KIB;
/// Writers close a frame at this length.
pub const STREAM_FRAME_TARGET: usize = MIB;
/// Maximum length of a sealed frame. It covers the target length, one more record and a cursor.
pub const STREAM_FRAME_MAX: usize = 3 * MIB;
/// Writers close a range entry at this length.
pub const STREAM_ENTRY_TARGET: usize = 8 * MIB;
/// Maximum length of a range entry. A reader holds one entry in memory.
pub const STREAM_ENTRY_MAX: usize = 16 * MIB;
/// Maximum length of a stream tail file, including preallocated space. A reader holds its frames in memory.
pub const STREAM_TAIL_MAX: usize = 64 * MIB;
/// Latest possible time of a record, in the year 2527. An entry name has 11 hexadecimal digits for it.
pub const STREAM_TIME_MAX: u64 = (1 << 44) - 1;

// --- Wire -------------------------------------------------------------------

/// Maximum size of a gRPC message. A batch of blobs must hold at least one blob of maximum size with its header.
pub const MESSAGE_MAX: usize = 8 * MIB;
/// Size of the pieces in which packs are sent: large enough for throughput, small enough for fairness between streams.
pub const FRAME_LEN: usize = 512 * KIB;
/// Maximum number of IDs in one query or fetch.
pub const IDS_PER_QUERY: usize = 1024;
/// Maximum number of rows in one page of a list.
pub const LIST_PAGE: usize = 1000;
/// A TLS handshake that takes longer is aborted.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of connections with an unfinished handshake.
pub const HANDSHAKES_MAX: usize = 256;
/// Maximum number of concurrent streams on one HTTP/2 connection.
pub const STREAMS_PER_CONNECTION: u32 = 256;
/// HTTP/2 window of one stream; enough for a pack upload to saturate a fast link.
pub const STREAM_WINDOW: u32 = 8 * MIB as u32;
/// HTTP/2 window of one connection. It bounds the data that a peer can make this side buffer across all streams.
pub const CONNECTION_WINDOW: u32 = 32 * MIB as u32;
/// HTTP/2 frame size: large enough for low header overhead, small enough for fairness between streams.
pub const HTTP2_FRAME: u32 = 256 * KIB as u32;
/// Size of a connection's buffer for encrypted bytes, so that a whole frame reaches the socket in one write.
pub const TLS_BUFFER: usize = HTTP2_FRAME as usize + 16 * KIB;
/// Maximum size of the headers of one request.
pub const HEADERS_MAX: u32 = 16 * KIB as u32;
/// Maximum number of connections to one server, across all peers.
pub const CONNECTIONS_MAX: usize = 8192;
/// Maximum number of anonymous connections (without a client certificate). Anyone can open them, but they can only
/// join.
pub const STRANGERS_MAX: usize = 64;
/// Maximum amount that an anonymous connection may send at once. Its only request is about a kilobyte long.
pub const STRANGER_MESSAGE_MAX: usize = 64 * KIB;
/// An anonymous connection is closed after this long without a request.
pub const STRANGER_IDLE_MAX: Duration = Duration::from_secs(10);
/// An anonymous connection is closed after this long in any case.
pub const JOIN_CONNECTION_MAX: Duration = Duration::from_secs(60);
/// The interval between keepalive pings to a silent peer, and the timeout for its answer.
pub const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(20), Duration::from_secs(20));
/// Timeout for connecting to one address, including the handshake.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that running requests get to finish when a server stops.
pub const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
/// Maximum size of a catalog backup or other blob that is sealed in one piece.
pub const SEALED_BLOB_MAX: usize = 256 * MIB;
/// Maximum number of concurrent pack uploads from one agent. While one pack is sent, another waits for its fsyncs and
/// the next is filled. Each is held in memory until it is acknowledged.
pub const UPLOADS_IN_FLIGHT: usize = 2;

// --- Controller -------------------------------------------------------------

/// A lease expires after this long without renewal; enough for three renewal attempts.
pub const LEASE_TTL: Duration = Duration::from_secs(60);
/// Maximum number of pack registrations in one Raft entry.
pub const REGISTER_BATCH: usize = 256;
/// Maximum size of a value in sled, which stores larger values in files that it never syncs.
pub const SLED_VALUE_MAX: usize = 4 * KIB;
/// Maximum number of unreadable or missing paths listed for a run. Their count is always exact.
pub const LISTED_PROBLEMS_MAX: usize = 100;
/// Maximum length of a snapshot's lists of excluded mount points and of unused exclude patterns.
pub const LISTED_LEFT_OUT_MAX: usize = 25;
/// Maximum number of file counts that a backup reports: one for each of 256 root directories, and 100 for mount points.
pub const FILE_COUNTS_MAX: usize = 356;
/// Maximum length of a listed problem's path, and of its reason. Longer text is truncated, so that the list fits into a
/// message and a record.
pub const PROBLEM_TEXT_MAX: usize = 1024;
/// Client request IDs are remembered this long, so that retries take effect only once.
pub const REQUEST_MEMORY: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of missing chunk IDs in one response: half of a message. The limit is high because an agent resends
/// chunks only `COMMIT_RETRIES` times, and a single lost pack of small files has thousands.
pub const MISSING_NAMED_MAX: usize = MESSAGE_MAX / 2 / 32;
/// Maximum number of suspect packs that are remembered for a later check; this takes a few megabytes. Verification
/// finds any others.
pub const SUSPECTED_PACKS_MAX: usize = 64 * 1024;
/// Default period during which a deleted snapshot can be undeleted.
pub const UNDO_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);
/// [`UNDO_PERIOD`] in milliseconds.
pub const UNDO_PERIOD_MS: u64 = UNDO_PERIOD.as_secs() * 1000;
/// How long the packs of an interrupted run are retained for reuse by the next run.
pub const ORPHAN_PACKS_KEPT: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum lifetime of a join token.
pub const TOKEN_TTL_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum lifetime of a reusable join token.
pub const REUSABLE_TOKEN_TTL_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// Maximum number of uses of a reusable join token. A vault is created in advance for each.
pub const TOKEN_USES_MAX: u32 = 256;

/// Maximum number of files in one journal page. It keeps the page's root object and records far below their limits.
pub const JOURNAL_PAGE_FILES: usize = 64;
/// Maximum number of conflicting versions of one journal file that are kept for inspection, besides the first. More
/// would add no information.
pub const JOURNAL_DIVERGENT_LISTED: usize = 8;
/// Maximum length of a file name in a journal. PostgreSQL's names have up to 41 characters.
pub const JOURNAL_NAME_MAX: usize = 64;
/// Maximum number of spool records of one source, for its members and for hosts that joined again. It keeps the
/// source's catalog record small.
pub const JOURNAL_TAILS_MAX: usize = 16;
/// Maximum number of members of a source, besides its own agent. It is half of `JOURNAL_TAILS_MAX`, which leaves space
/// for the spool records of hosts that joined again. In practice, no PostgreSQL cluster has more archiving standbys.
pub const SOURCE_MEMBERS_MAX: usize = 8;
/// Maximum number of names in one journal lookup.
pub const JOURNAL_NAMES_ASKED: usize = 64;

// --- Agent ------------------------------------------------------------------

/// Maximum total size of the raw chunks that wait for a worker.
pub const CHUNK_BYTES_QUEUED: usize = 6 * MIB;
/// Maximum wait for a file server to release its lease on a file. The kernel itself breaks the lease after
/// `/proc/sys/fs/lease-break-time`, by default 45 s.
pub const LEASE_WAIT: Duration = Duration::from_secs(60);
/// Maximum number of directory sections, of up to 4096 entries each, that stay in memory while a file server holds a
/// lease on one of their files. The directory walk itself holds about as many.
pub const LEASED_SECTIONS_MAX: usize = 16;
/// Maximum number of file owners for whom the agent remembers that `O_NOATIME` is refused; this takes 1 MiB. Files of
/// further owners are opened twice.
pub const ATIME_OWNERS_MAX: usize = 1 << 16;
/// Number of times a commit is retried after the controller reports missing chunks.
pub const COMMIT_RETRIES: usize = 3;
/// Minimum configurable bandwidth or read rate, in bytes per second. A slower run would hardly ever finish.
pub const RATE_MIN: u64 = 1024;
/// Maximum configurable rate: faster than any host, and far from arithmetic overflow.
pub const RATE_MAX: u64 = 1 << 40;
/// The CPU weight of a thread of normal priority, which is also the highest configurable weight.
pub const CPU_WEIGHT_MAX: u32 = 100;
/// The numerically highest, and thus least urgent, I/O priority on Linux.
pub const IO_PRIORITY_MAX: u32 = 7;
/// Maximum number of warnings about limits that are stored with a job.
pub const LIMIT_WARNINGS_MAX: usize = 4;
/// Maximum number of bytes read from the mount table. Linux allows 100 000 mounts in a namespace.
pub const MOUNT_TABLE_MAX: u64 = 32 * MIB as u64;
/// Polling interval for wall-clock deadlines that are cheap to check. A single sleep until the deadline would miss
/// clock changes and suspends. It is short in debug builds, because tests advance the clock by months.
pub const DATE_CHECK: Duration = if cfg!(debug_assertions) {
    Duration::from_millis(200)
} else {
    Duration::from_secs(60)
};
/// The first and the longest pause between attempts to reach a controller.
pub const RECONNECT_PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(30));
/// How long running backups and restores wait for unreachable controllers. A backup that gives up is assigned again.
pub const INTERRUPTION_MAX: Duration = Duration::from_secs(3600);
/// How long a call is retried while the controllers answer but cannot serve it, for example because the store's disk is
/// not mounted. After that, the failure must be reported.
pub const REFUSAL_MAX: Duration = Duration::from_secs(30);
/// Maximum number of unsent bytes that the kernel buffers for a connection. A keepalive ping waits behind them, for two
/// seconds on a 1 Mbit/s link.
pub const UNSENT_MAX: u32 = 256 * KIB as u32;

// --- PostgreSQL -------------------------------------------------------------

/// Maximum size of a backup label or backup history file. It has ten lines, and the server limits the label's text to 1
/// KiB.
pub const PG_BACKUP_LABEL_MAX: usize = 8 * KIB;
/// Maximum size of a timeline history file: about ten thousand promotions of one line each.
pub const PG_HISTORY_MAX: usize = MIB;
/// Maximum number of archived WAL ranges of one source. An archive without gaps has one per timeline.
pub const PG_ARCHIVE_RANGES_MAX: usize = 64 * 1024;
/// Maximum number of unlogged relations of one database in one tablespace. Their numbers are held in memory while the
/// directory is read, which takes up to about 10 MiB.
pub const PG_UNLOGGED_RELATIONS_MAX: usize = 1024 * 1024;
/// Maximum size of a tablespace map: a few hundred tablespaces with paths of maximum length.
pub const PG_TABLESPACE_MAP_MAX: usize = MIB;
/// Maximum size of a settings file. `ALTER SYSTEM` writes one line per setting, and there are a few hundred settings.
pub const PG_SETTINGS_MAX: usize = MIB;
/// Maximum length of a command that the server runs, after placeholders are expanded. PostgreSQL 15 and earlier
/// truncate longer commands (`MAXPGPATH` minus the terminating NUL).
pub const PG_COMMAND_MAX: usize = 1023;

/// Maximum number of gaps that are kept for one source's stream. Beyond that, the oldest are merged, so that no gap
/// counts as recoverable.
pub const STREAM_GAPS_MAX: usize = 500;
