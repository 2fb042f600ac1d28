//! Fuzzes the Redis parsers, with arbitrary bytes as a server's replies, as its files, and as a snapshot manifest.

#![no_main]

use holdfast_redis::{
    Info, ServerVersion, aof, cluster,
    history::History,
    link,
    manifest::Manifest,
    rdb::{self, VerifyingReader},
    replication::Transfer,
    splitter::Splitter,
};
use libfuzzer_sys::fuzz_target;
use std::io::{self, BufReader, Read as _};

fuzz_target!(|bytes: &[u8]| {
    let mut payload = Vec::new();
    if let Ok(mut transfer) = Transfer::begin(BufReader::with_capacity(7, bytes)) {
        let _ = transfer.read_to_end(&mut payload);
        assert!(payload.len() < bytes.len());
    }
    let is_rdb = |bytes: &[u8]| io::copy(&mut VerifyingReader::new(bytes), &mut io::sink()).is_ok();
    if is_rdb(bytes) {
        let mut flipped = bytes.to_vec();
        flipped[bytes.len() / 2] ^= 1;
        assert!(!is_rdb(&flipped));
    }
    if let Ok(len) = aof::complete_len(bytes) {
        assert_eq!(aof::complete_len(&bytes[..len as usize]).ok(), Some(len));
    }
    // The splitter must give the same output whether it gets the bytes at once or one by one.
    let split = |step: usize| {
        let (mut splitter, mut output) = (Splitter::default(), Vec::new());
        for part in bytes.chunks(step) {
            splitter.feed(part, &mut output).ok()?;
        }
        output.truncate(splitter.complete().len as usize);
        Some(output)
    };
    let increment = split(usize::MAX);
    assert_eq!(increment, split(1));
    if let Some(increment) = increment {
        assert_eq!(
            aof::complete_len(&increment[..]).ok(),
            Some(increment.len() as u64)
        );
    }
    let _ = (rdb::stream_database(bytes), link::parse_reply("server", bytes));
    if let Ok(history) = History::decode(bytes) {
        assert_eq!(History::decode(&history.encode()).ok().as_ref(), Some(&history));
        assert!(history.backoff(0) <= 256_000);
    }
    if let Ok(manifest) = Manifest::parse(bytes) {
        assert!(!manifest.shards.is_empty());
    }
    assert!(cluster::slot_of(bytes) < cluster::SLOTS);

    let text = String::from_utf8_lossy(bytes);
    if let Ok(parts) = aof::parse_manifest(&text) {
        assert!(parts.iter().all(|name| !name.contains('/')));
    }
    if let Ok(nodes) = cluster::parse_nodes(&text)
        && cluster::covers_all_slots(&nodes)
    {
        let ranges = nodes.iter().flat_map(|node| &node.slots);
        assert_eq!(
            ranges.map(|(first, last)| last - first + 1).sum::<u16>(),
            cluster::SLOTS
        );
    }
    let info = Info::parse(&text);
    assert!(info.keyspace().values().all(|keys| *keys <= info.keys()));
    if let Some(version) = info.version().ok().or(ServerVersion::from_banner(&text)) {
        assert_eq!(version.can_load(version), version.is_supported());
    }
});
