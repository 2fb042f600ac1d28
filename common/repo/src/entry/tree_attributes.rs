//! Attributes that only the top entry of a tree carries: its ancestor directories, the owner names that do not fit in
//! the root object's own tables, and the source kind. Older releases of Holdfast ignore these attributes.

use crate::{
    codec::{Reader, put_bytes, put_signed, put_varint},
    entry::{MODE_MAX, NANOS_MAX, Timestamp, attributes::Xattrs},
    error::RepoError,
};
use holdfast_core::{
    Name,
    limits::{ATTRIBUTES_LEN_MAX, DIR_DEPTH_MAX},
};
use std::collections::BTreeMap;

/// Maximum length of an owner name.
const NAME_MAX: usize = 4096;
/// Maximum number of owners in a root object's table.
pub(crate) const OWNERS_MAX: usize = 2048;
/// Maximum number of owners that a reader accepts in a tree's overflow table. No writer reaches it, because so many
/// names do not fit in a root object.
const OVERFLOW_OWNERS_MAX: usize = 64 * 1024;

/// User or group names by numeric ID.
pub(crate) type Owners = BTreeMap<u32, Vec<u8>>;

/// An ancestor directory of a tree. It is not part of the snapshot, but a restore to another host may have to create
/// it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DirAbove {
    /// Permission bits, including setuid, setgid and sticky.
    pub mode: u32,
    /// The owner's user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
    /// Modification time.
    pub mtime: Timestamp,
    /// All of its extended attributes.
    pub xattrs: Xattrs,
}

/// The attributes that only the top entry of a tree has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TreeAttributes {
    /// The nearest ancestors of the tree, outermost first and ending with its parent. Ancestors closer to `/` are
    /// either stored with an earlier tree or unknown.
    pub above: Vec<DirAbove>,
    /// User names that do not fit in the root object's own table.
    pub users: Owners,
    /// Group names that do not fit in the root object's own table.
    pub groups: Owners,
    /// The source kind, unless it is files or PostgreSQL. Set only on the first tree of a root object.
    pub source_kind: Option<Name>,
    /// Whether the backup ran between hooks. Set only on the first tree of a root object.
    pub has_hooks: bool,
    /// Whether the backup has gaps besides unreadable data. Set only on the first tree of a root object.
    pub has_gaps: bool,
    /// The encoded inventory of the host. Set only on the first tree of a root object.
    pub inventory: Option<Vec<u8>>,
    /// What the records of a range entry concern, in the encoding of its source kind. Set only on the first tree of a
    /// journal page.
    pub summary: Option<Vec<u8>>,
}

impl TreeAttributes {
    pub(crate) fn encode_source_kind(&self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        put_bytes(&mut out, self.source_kind.as_ref()?.as_str().as_bytes());
        Some(out)
    }

    pub(crate) fn decode_source_kind(reader: &mut Reader<'_>) -> Result<Name, RepoError> {
        let kind = String::from_utf8_lossy(reader.bytes(NAME_MAX)?).parse();
        kind.map_err(|_| reader.malformed_error("its source kind is not a valid name"))
    }

    /// Encodes the ancestor directories. Returns `None` if there are none.
    pub(crate) fn encode_above(&self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        put_varint(&mut out, self.above.len() as u64);
        for dir in &self.above {
            put_varint(&mut out, dir.mode.into());
            put_varint(&mut out, dir.uid.into());
            put_varint(&mut out, dir.gid.into());
            put_signed(&mut out, dir.mtime.secs);
            put_varint(&mut out, dir.mtime.nanos.into());
            put_bytes(&mut out, dir.xattrs.as_bytes());
        }
        (!self.above.is_empty()).then_some(out)
    }

    /// Decodes the output of [`Self::encode_above`].
    pub(crate) fn decode_above(reader: &mut Reader<'_>) -> Result<Vec<DirAbove>, RepoError> {
        let mut above = Vec::new();
        // Each directory has six fields of at least one byte.
        for _ in 0..reader.count(6, DIR_DEPTH_MAX)? {
            let dir = DirAbove {
                mode: reader.varint_u32()?,
                uid: reader.varint_u32()?,
                gid: reader.varint_u32()?,
                mtime: Timestamp {
                    secs: reader.signed()?,
                    nanos: reader.varint_u32()?,
                },
                xattrs: match reader.bytes(ATTRIBUTES_LEN_MAX)? {
                    [] => Xattrs::default(),
                    bytes => Xattrs::decode(bytes)?,
                },
            };
            if dir.mode > MODE_MAX || dir.mtime.nanos > NANOS_MAX {
                return Err(reader.malformed_error("a parent directory has an invalid mode or time"));
            }
            above.push(dir);
        }
        if above.is_empty() {
            return Err(reader.malformed_error("its list of parent directories is empty"));
        }
        Ok(above)
    }

    /// Encodes the overflow tables of owner names. Returns `None` if both are empty.
    pub(crate) fn encode_owners(&self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        put_owners(&mut out, &self.users);
        put_owners(&mut out, &self.groups);
        (!self.users.is_empty() || !self.groups.is_empty()).then_some(out)
    }

    /// Decodes the output of [`Self::encode_owners`] into users and groups.
    pub(crate) fn decode_owners(reader: &mut Reader<'_>) -> Result<(Owners, Owners), RepoError> {
        let (users, groups) = (
            read_owners(reader, OVERFLOW_OWNERS_MAX)?,
            read_owners(reader, OVERFLOW_OWNERS_MAX)?,
        );
        if users.is_empty() && groups.is_empty() {
            return Err(reader.malformed_error("its list of owner names is empty"));
        }
        Ok((users, groups))
    }
}

/// Appends a table of owner names.
pub(crate) fn put_owners(out: &mut Vec<u8>, owners: &Owners) {
    put_varint(out, owners.len() as u64);
    for (id, name) in owners {
        put_varint(out, u64::from(*id));
        put_bytes(out, name);
    }
}

/// Reads one of a root object's tables of owner names.
pub(crate) fn read_root_owners(reader: &mut Reader<'_>) -> Result<Owners, RepoError> {
    read_owners(reader, OWNERS_MAX)
}

fn read_owners(reader: &mut Reader<'_>, max: usize) -> Result<Owners, RepoError> {
    let mut owners = BTreeMap::new();
    for _ in 0..reader.count(2, max)? {
        let id = reader.varint_u32()?;
        if owners.last_key_value().is_some_and(|(last, _)| *last >= id) {
            return Err(reader.malformed_error("its owners are not in order"));
        }
        owners.insert(id, reader.bytes(NAME_MAX)?.to_vec());
    }
    Ok(owners)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::root::RootSealed;
    use crate::{
        Attributes, Links,
        entry::{Entry, EntryKind},
        keys::VaultKeys,
        root::{Root, RootClear, RootTree, SigningKey},
    };
    use holdfast_core::{SnapshotId, VaultId};
    use proptest::{collection, prelude::*};

    fn tree(path: &str, of_tree: TreeAttributes) -> RootTree {
        let attributes = Attributes {
            of_tree: Some(Box::new(of_tree)),
            ..Attributes::default()
        };
        RootTree {
            path: path.as_bytes().to_vec(),
            entry: Entry {
                name: Vec::new(),
                mode: 0o700,
                uid: 1,
                gid: 1,
                mtime: Timestamp::default(),
                ctime: Timestamp::default(),
                inode: 1,
                changed_while_read: false,
                is_sparse: false,
                attributes: attributes.boxed(),
                kind: EntryKind::Fifo,
            },
        }
    }

    /// Encodes a root with this sealed part, opens it, and returns the decoded sealed part.
    fn round_trip(sealed: &RootSealed) -> Result<RootSealed, RepoError> {
        let keys = VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [3; 32]);
        let clear = RootClear {
            vault: keys.vault(),
            snapshot: SnapshotId([4; 16]),
            source: "web1/uploads".parse().unwrap(),
            sequence: 1,
            previous: [0; 32],
            started_at: 1,
            finished_at: 2,
            partial: false,
            is_journal: false,
            signer: [0; 32],
            epoch: 0,
            links: Links::default(),
        };
        let sealed = sealed.clone();
        let bytes = Root { clear, sealed }.encode(&keys, &SigningKey::generate()?)?;
        Ok(Root::open(&bytes, &keys)?.sealed)
    }

    fn any_dir() -> impl Strategy<Value = DirAbove> {
        let xattr = (
            collection::vec(1_u8.., 1..20),
            collection::vec(any::<u8>(), 0..40),
        );
        let time = (any::<i64>(), 0..=NANOS_MAX);
        let xattrs = collection::vec(xattr, 0..3);
        (0..=MODE_MAX, any::<u32>(), any::<u32>(), time, xattrs).prop_map(
            |(mode, uid, gid, (secs, nanos), xattrs)| DirAbove {
                mode,
                uid,
                gid,
                mtime: Timestamp { secs, nanos },
                xattrs: xattrs.into_iter().collect(),
            },
        )
    }

    proptest! {
        #[test]
        fn tree_attributes_round_trip(
            above in collection::vec(any_dir(), 0..6),
            users in collection::btree_map(any::<u32>(), collection::vec(any::<u8>(), 0..20), 0..5),
            groups in collection::btree_map(any::<u32>(), collection::vec(any::<u8>(), 0..20), 0..5),
        ) {
            let of_tree = TreeAttributes { above, users, groups, source_kind: None, has_hooks: true, has_gaps: true, inventory: Some(vec![1, 2]), summary: Some(Vec::new()) };
            let sealed = RootSealed { trees: vec![tree("/srv/a", of_tree)], ..RootSealed::default() };
            prop_assert_eq!(round_trip(&sealed).unwrap(), sealed);
        }

        #[test]
        fn decoding_never_panics_and_encoding_is_canonical(bytes: Vec<u8>) {
            let mut reader = Reader::new("test", &bytes);
            if let Ok(above) = TreeAttributes::decode_above(&mut reader) {
                let read = bytes.len() - reader.remaining();
                let again = TreeAttributes { above, ..TreeAttributes::default() };
                prop_assert_eq!(again.encode_above().unwrap(), &bytes[..read]);
            }
            let _ = TreeAttributes::decode_owners(&mut Reader::new("test", &bytes));
        }
    }

    #[test]
    fn overflow_owner_names_are_stored_in_the_first_tree() {
        let names =
            |count: u32| -> Owners { (0..count).map(|id| (id, format!("u{id}").into_bytes())).collect() };
        let mut sealed = RootSealed {
            trees: vec![tree("/a", TreeAttributes::default())],
            ..RootSealed::default()
        };
        assert_eq!(sealed.set_owners(names(5000), names(10)), 0);
        assert_eq!((sealed.users.len(), sealed.groups.len()), (OWNERS_MAX, 10));
        let decoded = round_trip(&sealed).unwrap();
        let all: Owners = decoded
            .all_users()
            .map(|(id, name)| (id, name.to_vec()))
            .collect();
        assert_eq!((all, decoded.all_groups().count()), (names(5000), 10));
        // If even the overflow tables are full, the omitted names are counted and the root is still valid.
        let left_out = sealed.set_owners(names(20_000), names(20_000));
        assert!(left_out > 0);
        let decoded = round_trip(&sealed).unwrap();
        assert_eq!(
            decoded.all_users().count() + decoded.all_groups().count() + left_out,
            40_000
        );
        sealed.shorten();
        assert_eq!(sealed.all_users().count(), OWNERS_MAX);
        assert_eq!(sealed.trees[0].entry.attributes, None);
    }

    #[test]
    fn malformed_ancestor_lists_are_rejected() {
        let read = |bytes: &[u8]| TreeAttributes::decode_above(&mut Reader::new("test", bytes));
        assert_eq!(read(&[1, 0, 0, 0, 0, 0, 0]).unwrap(), [DirAbove::default()]);
        // No count, an empty list, a missing directory, an invalid mode, too many nanoseconds, and invalid extended
        // attributes.
        for bad in [
            &[][..],
            &[0],
            &[2, 0, 0, 0, 0, 0, 0],
            &[1, 0x80, 0x20, 0, 0, 0, 0, 0],
            &[1, 0, 0, 0, 0, 0x80, 0x94, 0xeb, 0xdc, 0x03, 0],
            &[1, 0, 0, 0, 0, 0, 1, 0],
        ] {
            assert!(read(bad).is_err(), "{bad:02x?}");
        }
    }
}
