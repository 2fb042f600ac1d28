//! Size and concurrency limits of restores, with their reasons. Sizes are in bytes of uncompressed content.

use holdfast_core::limits::CHUNK_MAX;

const MIB: usize = 1024 * 1024;

/// Maximum content size of a batch: small files that are fetched, decrypted and written as one task.
pub const BATCH_BYTES: usize = 4 * MIB;
/// Maximum number of files in a batch, so that the last batches finish at about the same time.
pub const BATCH_FILES: usize = 256;
/// Maximum number of directories in a batch. Each stays open until the batch is written.
pub const BATCH_DIRS: usize = 64;
/// Size of the regions in which several workers fetch and write a large file in parallel. With 8 MiB regions and the
/// same number of workers, restoring a disk image took 25 MiB more memory and was no faster.
pub const REGION_BYTES: usize = 4 * MIB;
/// Files up to this size are always written from scratch. For larger files, an interrupted restore keeps the data it
/// has written. They may also be overwritten in place if a temporary copy would cost too much.
pub const REWRITE_MIN: u64 = 8 * MIB as u64;
/// Maximum content that all workers together have fetched but not yet written.
pub const CONTENT_IN_FLIGHT: usize = 64 * MIB;
/// Maximum size of the blobs returned by one fetch when the expected size is unknown. In a hostile tree, every
/// referenced blob may have the maximum length.
pub const FETCH_BYTES: usize = 32 * MIB;
/// Maximum number of bytes by which a blob exceeds its content.
pub const BLOB_OVERHEAD: usize = 128;
/// Estimated size of a chunk that a `Segment::Parts` refers to; the real size is unknown until it is fetched. Most such
/// chunks are patches of 128 KiB. If they are longer, fewer are fetched at once.
pub const PART_CHUNK: usize = MIB / 4;
/// Maximum size by which such chunks extend one fetch beyond the length of its segments. It is enough for the patches of
/// one segment.
pub const PART_BYTES_PER_FETCH: usize = 8 * MIB;
/// Number of such chunks that are requested together if that fetch has omitted them.
pub const LATE_PART_CHUNKS: usize = CHUNK_MAX / PART_CHUNK;
/// Size of the cache of decrypted chunks that neighbouring `Segment::Parts` share.
pub const PARTS_CACHED: usize = 24 * MIB;
/// Maximum number of workers, regardless of the number of cores. Additional workers would only wait, because
/// `CONTENT_IN_FLIGHT` limits them.
pub const WORKERS_MAX: usize = 32;
/// Number of directory nodes requested in one fetch.
pub const NODES_PER_FETCH: usize = 128;
/// The same for a walk in tree order, while the nodes are many and small.
pub const SMALL_NODES_PER_FETCH: usize = 4 * NODES_PER_FETCH;
/// Maximum number of nodes that a walk in tree order looks ahead. It needs about one fetch for each level of the tree.
pub const NODES_AHEAD: usize = 32 * NODES_PER_FETCH;
/// Maximum stored size of the nodes that such a walk keeps, and of those that one fetch adds.
pub const NODE_BYTES_AHEAD: usize = 16 * MIB;
/// Maximum memory for those of the nodes that are already decoded, because they lead to further nodes.
pub const OPENED_BYTES_AHEAD: usize = 8 * MIB;
/// Maximum number of snapshots whose differences are fetched together in a series of comparisons.
pub const SNAPSHOTS_AHEAD: usize = 2 * NODES_PER_FETCH;
/// Maximum size of the entries and the content by which a walk runs ahead of an archive, and of the blobs that it keeps
/// for a later file. The console writes up to two archives at once.
pub const ARCHIVE_BYTES_AHEAD: usize = 8 * MIB;
/// Maximum number of regions that are fetched at once for a file that is read in order.
pub const REGIONS_AHEAD: usize = 4;
/// Maximum size of their blobs: three ordinary regions, or a heavily patched one.
pub const FILE_BYTES_AHEAD: usize = 3 * REGION_BYTES + MIB;
/// Maximum number of range entries that are fetched ahead of a reader of a stream.
pub const ENTRIES_AHEAD: usize = 32;
/// Maximum content size of those entries.
pub const ENTRY_BYTES_AHEAD: usize = 32 * MIB;
/// Maximum memory for the entries by which a walk runs ahead of a restore from a remote store; about 60,000 files. A
/// chunk that is repeated within that distance is fetched once.
pub const STEP_BYTES_AHEAD: usize = 32 * MIB;
/// Maximum content size of a group in a restore: the chunks of upcoming small files that are fetched together.
pub const GROUP_BYTES: usize = 16 * MIB;
/// Maximum number of groups that are fetched while an earlier one is used.
pub const GROUPS_IN_FLIGHT: usize = 4;
/// Maximum stored size of the blobs that are kept because a later file has the same content.
pub const REPEATED_BYTES: usize = 32 * MIB;
/// Maximum stored size of the blobs that were fetched in groups and that the workers have not written yet.
pub const DISPATCHED_BYTES: usize = 32 * MIB;
/// Once this many directories are open, the walk descends into only one branch at a time.
pub const OPEN_DIRS: usize = 512;
/// Number of queued tasks per worker.
pub const QUEUED_PER_WORKER: usize = 1;
/// Maximum number of copies of a blob that are tried before it is reported as corrupt.
pub const COPIES_TRIED: usize = 8;
/// Maximum number of concurrent calls for one fetch of many IDs.
pub const CALLS_IN_FLIGHT: usize = 4;
/// Maximum number of concurrent small reads from a store: root objects, keys and pack directories. Latency dominates
/// their duration.
pub const SMALL_READS_IN_FLIGHT: usize = 64;
/// Maximum number of complete packs that are searched concurrently.
pub const PACKS_IN_FLIGHT: usize = 2;
/// Maximum length of a read that covers several blobs.
pub const READ_MAX: u64 = 8 * MIB as u64;

const _: () = assert!(REGION_BYTES + CHUNK_MAX + PART_BYTES_PER_FETCH <= CONTENT_IN_FLIGHT);
