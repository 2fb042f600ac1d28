//! Golden files for additions to format version 1 after its release. Earlier releases either ignore an addition or
//! reject only the node that contains it.

use crate::{
    golden::{dir_leaf, golden, golden_exact},
    samples::{EPOCH_KEY, entry, hex_bytes, keys, root, signer},
};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use holdfast_repo::{DirAbove, DirBuilder, DirNode, EntryKind, Kind, Node, NodeDraft, Root};

/// The top node of a directory of FIFOs with these names.
fn dir_of_fifos(names: impl Iterator<Item = String>) -> NodeDraft {
    let keys = keys();
    let mut builder = DirBuilder::new(&*keys);
    for name in names {
        builder.push(&entry(name.as_bytes(), EntryKind::Fifo)).unwrap();
    }
    builder.finish().unwrap().nodes.pop().unwrap()
}

#[test]
fn directory_nodes_with_long_names_use_version_2() {
    let names = ["\u{442}".repeat(150), "\u{444}".into()];
    let draft = dir_of_fifos(names.clone().into_iter());
    // Version 2, a leaf, two entries.
    let mut by_hand = vec![2, 0, 2];
    for (len, name) in [&[0xac, 0x02][..], &[2]].into_iter().zip(&names) {
        by_hand.extend_from_slice(len);
        by_hand.extend_from_slice(name.as_bytes());
        by_hand.extend_from_slice(&[3, 0, 0xa0, 0x03, 0xe8, 0x07, 100]); // FIFO, no flags, mode and owners
        by_hand.extend_from_slice(&hex_bytes("80c49fd50c05"));
        by_hand.extend_from_slice(&[1, 0, 0xac, 0x02, 0]);
    }
    golden_exact("payload-dir-long-names.bin", &by_hand);
    assert_eq!(draft.payload, by_hand);
    assert!(Node::decode(Kind::Dir, &draft.links, &by_hand).is_ok());

    let index = dir_of_fifos((0..1200).map(|i| format!("{i:0300}")));
    golden_exact("payload-dir-long-names-index.bin", &index.payload);
    let Ok(Node::Dir(DirNode::Index(children))) = Node::decode(Kind::Dir, &index.links, &index.payload)
    else {
        panic!("not an index")
    };
    assert_eq!((index.payload[0], children[0].first_name.len()), (2, 300));
    assert_eq!(children.iter().map(|child| child.entries).sum::<u64>(), 1200);
}

#[test]
fn roots_record_ancestor_directories_and_overflow_owners() {
    let mut expected = root(dir_leaf().id);
    let above = |mode, uid, xattrs: &[(&[u8], &[u8])]| DirAbove {
        mode,
        uid,
        gid: 100,
        mtime: entry(b"", EntryKind::Fifo).mtime,
        xattrs: xattrs
            .iter()
            .map(|(name, value)| (name.to_vec(), value.to_vec()))
            .collect(),
    };
    let tree_attrs = expected.sealed.trees[0].entry.tree_attributes();
    tree_attrs.above = vec![above(0o755, 0, &[]), above(0o700, 1000, &[(b"user.e", b"x")])];
    tree_attrs.users = [(5000, b"anna".to_vec())].into();
    tree_attrs.groups = [(7, b"staff".to_vec())].into();
    let bytes = golden("root-above.bin", || expected.encode(&keys(), &signer(7)).unwrap());
    assert_eq!(Root::open(&bytes, &keys()).unwrap().sealed, expected.sealed);
    assert_eq!(expected.sealed.all_users().last(), Some((5000, &b"anna"[..])));

    // The directories `/` and `/srv`: mode, owners, time, extended attributes.
    let time = hex_bytes("80c49fd50c05");
    let root_dir_bytes = [&[0xed, 0x03, 0, 100][..], &time, &[0]].concat();
    let srv_dir_bytes = [
        &[0xc0, 0x03, 0xe8, 0x07, 100][..],
        &time,
        b"\x0a\x01\x06user.e\x01x",
    ]
    .concat();
    let dirs = [&[2][..], &root_dir_bytes, &srv_dir_bytes].concat();
    // Two attributes: the ancestor directories (tag 10), then the overflow owner names (tag 12).
    let mut by_hand = vec![2, 10, dirs.len() as u8];
    by_hand.extend_from_slice(&dirs);
    by_hand.extend_from_slice(b"\x0c\x10\x01\x88\x27\x04anna\x01\x07\x05staff");
    // These attributes end the tree's entry. The root's own owner tables follow.
    by_hand.extend_from_slice(b"\x02\0\x04root\xe8\x07\x05alice\x01\x64\x05users");
    let plain = decrypt_sealed_part(&bytes);
    assert!(plain.ends_with(&by_hand), "{plain:02x?}");
}

#[test]
fn roots_record_the_source_kind_as_attribute_14() {
    let mut expected = root(dir_leaf().id);
    assert_eq!(expected.sealed.source_kind(), None);
    expected.sealed.trees[0].entry.tree_attributes().source_kind = "redis".parse().ok();
    let bytes = expected.encode(&keys(), &signer(7)).unwrap();
    let opened = Root::open(&bytes, &keys()).unwrap();
    assert_eq!(opened.sealed.source_kind().unwrap().as_str(), "redis");
    let (attributes, owners) = (
        &b"\x01\x0e\x06\x05redis"[..],
        b"\x02\0\x04root\xe8\x07\x05alice\x01\x64\x05users",
    );
    assert!(decrypt_sealed_part(&bytes).ends_with(&[attributes, owners].concat()));
}

#[test]
fn roots_record_a_summary_as_attribute_22() {
    let mut expected = root(dir_leaf().id);
    let path = expected.sealed.trees[0].path.clone();
    assert_eq!(expected.sealed.summary(&path), None);
    expected.sealed.trees[0].entry.tree_attributes().summary = Some(b"cron.log".to_vec());
    let bytes = expected.encode(&keys(), &signer(7)).unwrap();
    assert!(!bytes.windows(8).any(|window| window == b"cron.log"));
    let opened = Root::open(&bytes, &keys()).unwrap();
    assert_eq!(opened.sealed.summary(&path), Some(&b"cron.log"[..]));
    assert_eq!(opened.sealed.summary(b"/other"), None);
    let ending = b"\x01\x16\x08cron.log\x02\0\x04root\xe8\x07\x05alice\x01\x64\x05users";
    assert!(decrypt_sealed_part(&bytes).ends_with(ending));
}

/// Decrypts the sealed part of a golden root by hand.
fn decrypt_sealed_part(root: &[u8]) -> Vec<u8> {
    // The sealed part follows the root's single link, the link's flag byte and a length field.
    let link = root.windows(32).position(|window| window == dir_leaf().id.0);
    let (clear, rest) = root.split_at(link.unwrap() + 33);
    let sealed = &rest[4..rest.len() - 32 - 64];
    let key = blake3::keyed_hash(&EPOCH_KEY, &[b"root", &[0x44_u8; 16][..]].concat());
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key.as_bytes()).unwrap());
    let nonce = Nonce::try_assume_unique_for_key(&sealed[..12]).unwrap();
    let mut plain = sealed[12..].to_vec();
    let plain = key.open_in_place(nonce, Aad::from(clear), &mut plain);
    plain.unwrap().to_vec()
}
