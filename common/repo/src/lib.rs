//! The repository engine: chunking, hashing, compression, sealing, packs, trees and roots.
//!
//! The crate is pure: it has no I/O, network, clock or threads. `FORMAT.md` in its directory specifies every byte that
//! it writes to a repository.

#![forbid(unsafe_code)]

pub mod acl;
pub mod blob;
mod block_hashes;
mod chunk_parts;
mod chunker;
mod codec;
pub mod delta;
mod entry;
mod error;
mod keys;
pub mod local;
mod node;
pub mod pack;
mod root;
mod seal;
mod segment;
pub mod stream;
pub mod tail;

pub use blob::{BlobHeader, Codec, Kind, Link, Links};
pub use block_hashes::BlockHashes;
pub use chunk_parts::ChunkParts;
pub use chunker::Chunker;
pub use entry::{
    ChunkRef, Content, Entry, EntryKind, Strategy, Timestamp,
    attributes::{Attributes, HardLink, Xattrs},
    exclusions::LeftOut,
    tree_attributes::{DirAbove, TreeAttributes},
};
pub use error::RepoError;
pub use keys::VaultKeys;
pub use node::{
    Node, NodeDraft,
    directory::{BuiltDir, DirBuilder, DirNode, IndexChild},
    file::{FileBuilder, FileNode},
    search::{DirSearch, SeekResult},
};
pub use pack::{PackDirectory, PackEntry, PackWriter};
pub use root::{Root, RootClear, RootSealed, RootTree, SigningKey};
pub use seal::{Opener, SealedBlob, Sealer, decompress_parts};
pub use segment::{Extent, Parts, Segment};
