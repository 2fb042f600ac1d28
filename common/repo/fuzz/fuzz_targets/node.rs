//! Fuzzes the decoding of node payloads and links. A node that decodes must be valid and of bounded size, and must
//! survive a round trip through its builder.

#![no_main]

use holdfast_core::limits;
use holdfast_repo::{DirBuilder, DirNode, Entry, FileBuilder, FileNode, Kind, Node, NodeDraft, Segment};
use holdfast_repo_fuzz::{keys, links};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let [kind, count, nodes, payload @ ..] = bytes else {
        return;
    };
    let links = links(*count, *nodes);
    let kind = if kind & 1 == 0 { Kind::Dir } else { Kind::File };
    match Node::decode(kind, &links, payload) {
        Ok(Node::Dir(DirNode::Leaf(entries))) => {
            assert!(entries.iter().all(|entry| Entry::is_safe_name(&entry.name)));
            assert!(entries.is_sorted_by(|a, b| a.name < b.name));
            assert_eq!(round_trip_entries(&entries), entries);
        }
        Ok(Node::Dir(DirNode::Index(children))) => {
            assert!(children.is_sorted_by(|a, b| a.first_name < b.first_name));
        }
        Ok(Node::File(FileNode::Leaf(segments))) => {
            for segment in &segments {
                assert!(segment.len() > 0);
                if let Segment::Parts(parts) = segment {
                    assert!(parts.len() as usize <= limits::CHUNK_MAX);
                    assert!(parts.chunks().len() <= limits::SEGMENT_CHUNKS_MAX);
                }
            }
            assert_eq!(round_trip_segments(segments.clone()), segments);
        }
        Ok(Node::File(FileNode::Index(children))) => assert!(!children.is_empty()),
        Err(_) => {}
    }
});

fn round_trip_entries(entries: &[Entry]) -> Vec<Entry> {
    let keys = keys();
    let mut builder = DirBuilder::new(&keys);
    for entry in entries {
        builder.push(entry).expect("the builder accepts decoded input");
    }
    let mut decoded = Vec::new();
    for node in builder.finish().expect("a directory").nodes {
        match decode(&node) {
            Node::Dir(DirNode::Leaf(entries)) => decoded.extend(entries),
            Node::Dir(DirNode::Index(_)) => {}
            Node::File(_) => unreachable!("a directory's node"),
        }
    }
    decoded
}

fn round_trip_segments(segments: Vec<Segment>) -> Vec<Segment> {
    let keys = keys();
    let mut builder = FileBuilder::default();
    // Short files are stored inline in their directory entry. A leading hole forces a node.
    builder.push(&keys, Segment::Hole(1)).expect("a hole");
    for segment in segments {
        builder
            .push(&keys, segment)
            .expect("the builder accepts decoded input");
    }
    let mut decoded = Vec::new();
    for node in builder.finish(&keys).expect("a file").1 {
        match decode(&node) {
            Node::File(FileNode::Leaf(segments)) => decoded.extend(segments),
            Node::File(FileNode::Index(_)) => {}
            Node::Dir(_) => unreachable!("a file's node"),
        }
    }
    // Drop the hole that was added above.
    decoded.remove(0);
    decoded
}

fn decode(node: &NodeDraft) -> Node {
    Node::decode(node.kind, &node.links, &node.payload).expect("a built node decodes")
}
