//! The lowest layer: IDs, names, error kinds, limits and clocks that all other crates share.

#![forbid(unsafe_code)]

mod accounts;
mod clock;
pub mod cluster_generation;
mod code;
mod console;
mod error;
pub mod fault;
mod generation;
mod host_limits;
mod id;
mod id_set;
pub mod limits;
mod memory;
mod modes;
mod name;
mod names;
mod path_link;
mod plural;
pub mod shell;
mod size;
mod stream;
mod suggest;
pub mod text;
mod time;

pub use accounts::Accounts;
pub use clock::{Clock, ManualClock, SystemClock, UnixMillis, now, unix_millis};
pub use code::Code;
pub use console::{escape, escape_lines, message, report};
pub use error::{ErrorKind, HasKind};
pub use fault::{Fault, Result};
pub use generation::Generation;
pub use host_limits::{HostLimits, IoClass, nice_of_weight, weight_of_nice};
pub use id::{
    ChunkId, ClusterId, IdError, JobId, PackId, RequestId, SessionId, SnapshotId, StoreId, VaultId,
};
pub use id_set::IdSet;
pub use memory::{OWN_ENVIRONMENT, give_freed_buffers_back, keep_freed_buffers, share_heaps};
pub use modes::{keep_files_private, make_shared_dir};
pub use name::{Name, NameError, SourceRef};
pub use names::Names;
pub use path_link::PathLink;
pub use plural::count_of;
pub use size::{Size, format_size, parse_rate};
pub use stream::{
    RANGE_ENTRY_PREFIX, StreamGap, StreamId, StreamPosition, StreamRange, coalesce_ranges, is_range_entry,
    stream_gaps,
};
pub use suggest::{nearest, nearest_in};
pub use time::{exact_time, time_to_the_second, timestamp};
