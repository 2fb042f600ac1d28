//! Optional metadata of an entry beyond owner, mode and times: extended attributes, hard links and file flags.
//!
//! Attributes are stored as (tag, value) pairs, sorted by tag. A reader rejects an unknown odd tag and skips an unknown
//! even one.

use crate::{
    codec::{Reader, put_bytes, put_varint},
    entry::{
        exclusions::{self, LeftOut},
        tree_attributes::TreeAttributes,
    },
    error::{RepoError, malformed},
};
use holdfast_core::limits::{ATTRIBUTES_LEN_MAX, XATTR_NAME_MAX, XATTR_VALUE_MAX, XATTRS_MAX};
use std::{borrow::Cow, collections::BTreeMap};

/// Maximum number of pairs in one entry, with headroom for later versions.
const PAIRS_MAX: usize = 256;

/// Extended attributes. Odd, because ignoring an access control list could give permissions that were never
/// granted.
const TAG_XATTRS: u64 = 1;
/// Hard link identity. Even, because without it the content is still restored, only as separate files.
const TAG_HARD_LINK: u64 = 2;
/// Linux inode flags.
const TAG_FLAGS: u64 = 4;
/// The reason why a directory's content was excluded. Even, because without it the directory is simply empty.
const TAG_LEFT_OUT: u64 = 6;
/// The exclude rules that the backup applied.
const TAG_EXCLUDES: u64 = 8;
/// The ancestor directories of a tree. Even, because restores work without them. Valid only on a tree's root entry.
const TAG_ABOVE: u64 = 10;
/// User and group names. Valid only on a tree's root entry.
const TAG_OWNERS: u64 = 12;
/// The kind of the source. Even, because without it the snapshot is restored as plain files.
const TAG_SOURCE_KIND: u64 = 14;
/// Marks a backup that ran between hooks. It has no value.
const TAG_HOOKS: u64 = 16;
/// Marks a backup that has recorded gaps in the catalog. It has no value.
const TAG_GAPS: u64 = 18;
/// The inventory of the host. Only on the first tree of a root object.
const TAG_INVENTORY: u64 = 20;
/// The summary of a range entry. Even, because without it the entry is simply read.
const TAG_SUMMARY: u64 = 22;

/// Identifies a file that has several hard links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct HardLink {
    /// Distinguishes the file systems within a snapshot. Together with the entry's inode it identifies the file.
    pub device: u64,
    /// The file's link count, including links outside the snapshot. At least 2.
    pub names: u64,
}

/// Extended attributes, sorted by full name. They are kept in encoded form to save memory: on hosts that label every
/// file, a directory of a million files needs a million of these.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Xattrs(Box<[u8]>);

impl Xattrs {
    /// Whether there are no attributes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the size in bytes, both in memory and in a node.
    pub fn encoded_len(&self) -> usize {
        self.0.len()
    }

    /// Iterates over names and values, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut reader = Reader::new("extended attributes", &self.0);
        let count = if self.is_empty() {
            0
        } else {
            reader.varint().unwrap_or(0)
        };
        // Reads cannot fail: the bytes were validated or built by this type.
        (0..count).map_while(move |_| Some((reader.bytes(usize::MAX).ok()?, reader.bytes(usize::MAX).ok()?)))
    }

    /// Returns the value of the attribute `name`.
    pub fn get(&self, name: &[u8]) -> Option<&[u8]> {
        self.iter()
            .find(|(other, _)| *other == name)
            .map(|(_, value)| value)
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, RepoError> {
        let mut reader = Reader::new("an attribute of a directory entry", bytes);
        let count = reader.count(2, XATTRS_MAX)?;
        if count == 0 {
            return Err(reader.malformed_error("its list of extended attributes is empty"));
        }
        let mut last: Option<&[u8]> = None;
        for _ in 0..count {
            let name = reader.bytes(XATTR_NAME_MAX)?;
            if !is_xattr_name(name) {
                return Err(reader.malformed_error("an extended attribute name is invalid"));
            }
            if last.replace(name).is_some_and(|last| last >= name) {
                return Err(reader.malformed_error("its extended attributes are not in order"));
            }
            reader.bytes(XATTR_VALUE_MAX)?;
        }
        reader.expect_end()?;
        Ok(Self(bytes.into()))
    }
}

impl FromIterator<(Vec<u8>, Vec<u8>)> for Xattrs {
    fn from_iter<I: IntoIterator<Item = (Vec<u8>, Vec<u8>)>>(pairs: I) -> Self {
        let pairs: BTreeMap<_, _> = pairs.into_iter().collect();
        if pairs.is_empty() {
            return Self::default();
        }
        let mut bytes = Vec::new();
        put_varint(&mut bytes, pairs.len() as u64);
        for (name, value) in &pairs {
            put_bytes(&mut bytes, name);
            put_bytes(&mut bytes, value);
        }
        Self(bytes.into())
    }
}

impl<const N: usize> From<[(Vec<u8>, Vec<u8>); N]> for Xattrs {
    fn from(pairs: [(Vec<u8>, Vec<u8>); N]) -> Self {
        pairs.into_iter().collect()
    }
}

/// Metadata that most entries do not have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Attributes {
    /// Extended attributes of every namespace, including access control lists and capabilities.
    pub xattrs: Xattrs,
    /// Set if the file has several hard links. Never set for a directory.
    pub hard_link: Option<HardLink>,
    /// Linux `FS_*_FL` flags, such as immutable and append-only.
    pub flags: u32,
    /// Set for a directory whose content was deliberately excluded.
    pub left_out: Option<LeftOut>,
    /// On a tree's root directory: the exclude rules, in gitignore syntax, that were applied below it. `None` if the
    /// agent neither recorded them nor marked the excluded directories.
    pub excludes: Option<Vec<String>>,
    /// Attributes of the whole tree. Set only on its root entry.
    pub of_tree: Option<Box<TreeAttributes>>,
}

impl Attributes {
    /// Whether no attribute is set.
    pub fn is_empty(&self) -> bool {
        self.xattrs.is_empty()
            && self.hard_link.is_none()
            && self.flags == 0
            && self.left_out.is_none()
            && self.excludes.is_none()
            && self
                .of_tree
                .as_deref()
                .is_none_or(|tree| *tree == TreeAttributes::default())
    }

    /// Converts to the form that entries hold: `None` if empty.
    pub fn boxed(self) -> Option<Box<Self>> {
        (!self.is_empty()).then(|| Box::new(self))
    }

    /// Returns an upper bound for the bytes that an extended attribute counts towards `limits::ATTRIBUTES_LEN_MAX`.
    pub fn xattr_len(name: &[u8], value: &[u8]) -> usize {
        // Each length is a varint of at most 3 bytes.
        name.len() + value.len() + 6
    }

    /// Checks that a reader would accept these attributes.
    pub(crate) fn check(&self, is_dir: bool) -> Result<(), RepoError> {
        let bad = |reason| Err(malformed("a directory entry", reason));
        if self.xattrs.iter().count() > XATTRS_MAX {
            return bad("it has too many extended attributes");
        }
        if !self
            .xattrs
            .iter()
            .all(|(name, value)| is_xattr_name(name) && value.len() <= XATTR_VALUE_MAX)
        {
            return bad("an extended attribute is invalid");
        }
        if !is_dir && (self.left_out.is_some() || self.excludes.is_some()) {
            return bad("a non-directory has exclusions");
        }
        let has_valid_rules = self
            .excludes
            .iter()
            .all(|rules| exclusions::are_valid_rules(rules));
        if self.left_out == Some(LeftOut::Other(0)) || !has_valid_rules {
            return bad("its exclusion list is invalid");
        }
        let len = || self.pairs().iter().map(|(_, value)| value.len()).sum::<usize>();
        // Measuring encodes all attributes, so it is done only if they could exceed the limit.
        let may_be_long = self.excludes.is_some() || self.xattrs.encoded_len() > ATTRIBUTES_LEN_MAX / 2;
        if may_be_long && len() > ATTRIBUTES_LEN_MAX {
            return bad("its attributes are too long");
        }
        if self.of_tree.is_some() {
            return bad("it has an attribute that is valid only for a tree root");
        }
        match self.hard_link {
            Some(_) if is_dir => bad("a directory has hard links"),
            Some(link) if link.names < 2 => bad("a hard link has no second name"),
            _ => Ok(()),
        }
    }

    /// Returns the (tag, encoded value) pairs of the attributes that are set, sorted by tag.
    fn pairs(&self) -> Vec<(u64, Cow<'_, [u8]>)> {
        let mut pairs = Vec::new();
        if !self.xattrs.is_empty() {
            pairs.push((TAG_XATTRS, Cow::from(&self.xattrs.0[..])));
        }
        if let Some(HardLink { device, names }) = self.hard_link {
            let mut value = Vec::new();
            put_varint(&mut value, device);
            put_varint(&mut value, names);
            pairs.push((TAG_HARD_LINK, value.into()));
        }
        if self.flags != 0 {
            let mut value = Vec::new();
            put_varint(&mut value, self.flags.into());
            pairs.push((TAG_FLAGS, value.into()));
        }
        if let Some(reason) = self.left_out {
            let mut value = Vec::new();
            put_varint(&mut value, reason.code());
            pairs.push((TAG_LEFT_OUT, value.into()));
        }
        if let Some(rules) = &self.excludes {
            pairs.push((TAG_EXCLUDES, exclusions::encode_rules(rules).into()));
        }
        if let Some(tree) = &self.of_tree {
            pairs.extend(tree.encode_above().map(|value| (TAG_ABOVE, value.into())));
            pairs.extend(tree.encode_owners().map(|value| (TAG_OWNERS, value.into())));
            pairs.extend(
                tree.encode_source_kind()
                    .map(|value| (TAG_SOURCE_KIND, value.into())),
            );
            pairs.extend(tree.has_hooks.then(|| (TAG_HOOKS, Vec::new().into())));
            pairs.extend(tree.has_gaps.then(|| (TAG_GAPS, Vec::new().into())));
            pairs.extend(
                tree.inventory
                    .as_deref()
                    .map(|value| (TAG_INVENTORY, value.into())),
            );
            pairs.extend(tree.summary.as_deref().map(|value| (TAG_SUMMARY, value.into())));
        }
        pairs
    }

    pub(crate) fn encode_into(attributes: Option<&Self>, out: &mut Vec<u8>) {
        let pairs = attributes.map(Self::pairs).unwrap_or_default();
        put_varint(out, pairs.len() as u64);
        for (tag, value) in &pairs {
            put_varint(out, *tag);
            put_bytes(out, value);
        }
    }

    /// Decodes the attributes of an entry. `is_tree_root` is true for a tree's root entry.
    pub(crate) fn decode(
        reader: &mut Reader<'_>,
        is_dir: bool,
        is_tree_root: bool,
    ) -> Result<Option<Box<Self>>, RepoError> {
        let mut attributes = Self::default();
        let mut previous_tag = None;
        let mut bytes_left = ATTRIBUTES_LEN_MAX;
        for _ in 0..reader.count(2, PAIRS_MAX)? {
            let tag = reader.varint()?;
            if previous_tag
                .replace(tag)
                .is_some_and(|previous_tag| previous_tag >= tag)
            {
                return Err(reader.malformed_error("its attributes are not in order"));
            }
            let bytes = reader.bytes(bytes_left)?;
            bytes_left -= bytes.len();
            if tag == TAG_XATTRS {
                attributes.xattrs = Xattrs::decode(bytes)?;
                continue;
            }
            let mut value = Reader::new("an attribute of a directory entry", bytes);
            match tag {
                TAG_HARD_LINK => {
                    let link = HardLink {
                        device: value.varint()?,
                        names: value.varint()?,
                    };
                    if is_dir || link.names < 2 {
                        return Err(value.malformed_error("it is not a hard link"));
                    }
                    attributes.hard_link = Some(link);
                }
                TAG_FLAGS => {
                    attributes.flags = value.varint_u32()?;
                    if attributes.flags == 0 {
                        return Err(value.malformed_error("its flags attribute is empty"));
                    }
                }
                TAG_LEFT_OUT | TAG_EXCLUDES if !is_dir => {
                    return Err(value.malformed_error("a non-directory has exclusions"));
                }
                TAG_LEFT_OUT => attributes.left_out = Some(LeftOut::decode(&mut value)?),
                TAG_EXCLUDES => attributes.excludes = Some(exclusions::decode_rules(&mut value)?),
                TAG_ABOVE if is_tree_root => {
                    attributes.of_tree.get_or_insert_default().above =
                        TreeAttributes::decode_above(&mut value)?;
                }
                TAG_OWNERS if is_tree_root => {
                    let of_tree = attributes.of_tree.get_or_insert_default();
                    (of_tree.users, of_tree.groups) = TreeAttributes::decode_owners(&mut value)?;
                }
                TAG_SOURCE_KIND if is_tree_root => {
                    attributes.of_tree.get_or_insert_default().source_kind =
                        Some(TreeAttributes::decode_source_kind(&mut value)?);
                }
                TAG_HOOKS if is_tree_root => attributes.of_tree.get_or_insert_default().has_hooks = true,
                TAG_GAPS if is_tree_root => attributes.of_tree.get_or_insert_default().has_gaps = true,
                TAG_INVENTORY if is_tree_root => {
                    attributes.of_tree.get_or_insert_default().inventory = Some(bytes.into());
                    continue;
                }
                TAG_SUMMARY if is_tree_root => {
                    attributes.of_tree.get_or_insert_default().summary = Some(bytes.into());
                    continue;
                }
                unknown if unknown & 1 == 1 => {
                    return Err(RepoError::TooNew {
                        what: "a directory entry",
                        version: 1,
                        flags: tag as u16,
                    });
                }
                _ => continue,
            }
            value.expect_end()?;
        }
        Ok(attributes.boxed())
    }
}

fn is_xattr_name(name: &[u8]) -> bool {
    (1..=XATTR_NAME_MAX).contains(&name.len()) && !name.contains(&0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::limits::EXCLUDE_RULES_MAX;
    use proptest::{collection, option, prelude::*};

    fn encoded(attributes: &Attributes) -> Vec<u8> {
        let mut out = Vec::new();
        Attributes::encode_into(Some(attributes), &mut out);
        out
    }

    fn decoded(bytes: &[u8], is_dir: bool) -> Result<Option<Box<Attributes>>, RepoError> {
        let mut reader = Reader::new("test", bytes);
        let found = Attributes::decode(&mut reader, is_dir, false)?;
        reader.expect_end()?;
        Ok(found)
    }

    fn any_attributes() -> impl Strategy<Value = Attributes> {
        let name = collection::vec(1_u8.., 1..=255);
        let value = collection::vec(any::<u8>(), 0..200);
        let link = (any::<u64>(), 2_u64..).prop_map(|(device, names)| HardLink { device, names });
        (
            collection::vec((name, value), 0..20).prop_map(|pairs| pairs.into_iter().collect()),
            option::of(link),
            any::<u32>(),
        )
            .prop_map(|(xattrs, hard_link, flags)| Attributes {
                xattrs,
                hard_link,
                flags,
                ..Attributes::default()
            })
    }

    proptest! {
        #[test]
        fn any_attributes_round_trip(attributes in any_attributes()) {
            prop_assert!(attributes.check(false).is_ok());
            let back = decoded(&encoded(&attributes), false).unwrap();
            prop_assert_eq!(back, attributes.boxed());
        }

        #[test]
        fn decoding_never_panics_and_encoding_is_canonical(bytes: Vec<u8>) {
            if let Ok(Some(found)) = decoded(&bytes, false) {
                prop_assert!(found.check(false).is_ok());
            }
        }

        #[test]
        fn damaged_attributes_are_valid_or_rejected(
            attributes in any_attributes(), at: prop::sample::Index, bit in 0..8,
        ) {
            let mut bytes = encoded(&attributes);
            let at = at.index(bytes.len());
            bytes[at] ^= 1_u8 << bit;
            if let Ok(found) = decoded(&bytes, false) {
                let found = found.map(|found| *found).unwrap_or_default();
                prop_assert!(found.check(false).is_ok());
                prop_assert_eq!(decoded(&encoded(&found), false).unwrap(), found.boxed());
            }
        }
    }

    #[test]
    fn every_prefix_is_refused() {
        let attributes = Attributes {
            xattrs: [
                (b"user.a".to_vec(), b"value".to_vec()),
                (b"user.b".to_vec(), Vec::new()),
            ]
            .into(),
            hard_link: Some(HardLink {
                device: 300,
                names: 2,
            }),
            flags: 0x10,
            ..Attributes::default()
        };
        let bytes = encoded(&attributes);
        assert_eq!(decoded(&bytes, false).unwrap(), attributes.clone().boxed());
        for len in 0..bytes.len() {
            assert!(decoded(&bytes[..len], false).is_err(), "{len}");
        }
        assert!(decoded(&bytes, true).is_err(), "a directory has no hard links");
        assert!(attributes.check(true).is_err());
    }

    #[test]
    fn hostile_attributes_are_refused() {
        let pairs = |pairs: &[(u8, &[u8])]| {
            let mut out = vec![pairs.len() as u8];
            for (tag, value) in pairs {
                out.push(*tag);
                put_bytes(&mut out, value);
            }
            decoded(&out, false)
        };
        // Known tags, an unknown tag that may be skipped, and an unknown tag that must be understood.
        let xattr: &[u8] = b"\x01\x01a\x00";
        assert!(
            pairs(&[(1, xattr), (2, &[7, 2]), (4, &[16]), (126, b"later")])
                .unwrap()
                .is_some()
        );
        assert_eq!(pairs(&[(126, b"later")]).unwrap(), None);
        assert!(matches!(
            pairs(&[(3, b"x")]),
            Err(RepoError::TooNew { flags: 3, .. })
        ));
        // Unsorted or repeated tags, then malformed extended attributes (tag 1), hard links (2) and flags (4).
        let bad: [&[(u8, &[u8])]; 16] = [
            &[(2, &[7, 2]), (1, xattr)],
            &[(1, xattr), (1, xattr)],
            &[(1, b"")],
            &[(1, b"\x00")],
            &[(1, b"\x01\x00\x00")],
            &[(1, b"\x01\x02a\0\x00")],
            &[(1, b"\x02\x01b\x00\x01a\x00")],
            &[(1, b"\x02\x01a\x00\x01a\x00")],
            &[(1, b"\x01\x01a\x00more")],
            &[(1, b"\xff\xff\x03\x01a\x00")],
            &[(2, &[7])],
            &[(2, &[7, 1])],
            &[(2, &[7, 2, 0])],
            &[(4, &[])],
            &[(4, &[0])],
            &[(4, &[0xff, 0xff, 0xff, 0xff, 0x1f])],
        ];
        for case in bad {
            assert!(pairs(case).is_err(), "{case:02x?}");
        }
    }

    #[test]
    fn exclusions_round_trip_and_require_a_directory() {
        for (left_out, excludes) in [
            (Some(LeftOut::Mount), None),
            (Some(LeftOut::Other(900)), None),
            (None, Some(Vec::new())),
            (
                Some(LeftOut::Own),
                Some(vec!["/cache/".to_owned(), "!\u{e4}".to_owned()]),
            ),
        ] {
            let attributes = Attributes {
                left_out,
                excludes,
                ..Attributes::default()
            };
            let bytes = encoded(&attributes);
            assert!(attributes.check(true).is_ok() && attributes.check(false).is_err());
            assert_eq!(decoded(&bytes, true).unwrap(), attributes.boxed());
            assert!(decoded(&bytes, false).is_err());
        }
        // One pair each: reason 0, trailing data, a rule that is not UTF-8, and a truncated rule.
        for bad in [
            &[1, 6, 1, 0][..],
            &[1, 6, 2, 1, 0],
            &[1, 8, 3, 1, 1, 0xff],
            &[1, 8, 2, 1, 1],
        ] {
            assert!(decoded(bad, true).is_err(), "{bad:02x?}");
        }
        let too_many = Attributes {
            excludes: Some(vec![String::new(); EXCLUDE_RULES_MAX + 1]),
            ..Attributes::default()
        };
        assert!(too_many.check(true).is_err() && decoded(&encoded(&too_many), true).is_err());
    }

    #[test]
    fn limits_apply_to_both_writing_and_reading() {
        let with_xattrs = |count: usize, name: usize, value_len: usize| Attributes {
            xattrs: (0..count)
                .map(|n| (format!("{n:0name$}").into_bytes(), vec![1; value_len]))
                .collect(),
            ..Attributes::default()
        };
        for (attributes, fits) in [
            (with_xattrs(1, 255, XATTR_VALUE_MAX), true),
            (with_xattrs(1, 256, 0), false),
            (with_xattrs(1, 5, XATTR_VALUE_MAX + 1), false),
            (with_xattrs(XATTRS_MAX, 5, 10), true),
            (with_xattrs(XATTRS_MAX + 1, 5, 10), false),
            (with_xattrs(3, 5, XATTR_VALUE_MAX), true),
            (with_xattrs(4, 5, XATTR_VALUE_MAX), false),
        ] {
            assert_eq!(attributes.check(false).is_ok(), fits);
            assert_eq!(decoded(&encoded(&attributes), false).is_ok(), fits);
        }
        // The total exceeds the limit, although no single value does.
        let pair = vec![0; ATTRIBUTES_LEN_MAX / 2 + 1];
        let mut out = vec![2];
        for tag in [124, 126] {
            out.push(tag);
            put_bytes(&mut out, &pair);
        }
        assert!(decoded(&out, false).is_err());
    }
}
