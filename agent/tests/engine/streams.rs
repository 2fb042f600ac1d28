//! Tests stream input: content, deltas and read errors.

use crate::fixture::{Host, noise};
use holdfast_core::Result;
use holdfast_engine::{
    engine::{self, Stats, StreamProducer},
    selection::Selection,
};
use holdfast_repo::EntryKind;
use std::{
    io::{self, Cursor, Read},
    sync::Arc,
};

/// Runs a backup of the producer's streams, and returns the number of new bytes.
fn run(host: &mut Host, producer: StreamProducer) -> Result<u64> {
    let mut settings = host.settings_of(Selection::of_roots(Vec::new(), &[]));
    // The size of a delta depends on the order in which workers finish.
    settings.workers = 1;
    let stats = Arc::new(Stats::default());
    let outcome = engine::run_with_streams(
        settings,
        Some(producer),
        host.remote.clone(),
        host.caches(),
        Arc::clone(&stats),
        Arc::default(),
    )?;
    host.parent = outcome.trees;
    Ok(stats.snapshot().bytes_new)
}

/// Backs up `bytes` as a stream, checks the stored content, and returns the number of new bytes.
fn store(host: &mut Host, bytes: &[u8]) -> u64 {
    let input = Cursor::new(bytes.to_vec());
    let new = run(host, Box::new(|streams| streams.stream("/data", input))).unwrap();
    let EntryKind::File { content, size, .. } = &host.parent[0].entry.kind else {
        panic!("not a file")
    };
    assert!(*size == bytes.len() as u64 && host.content(content) == bytes);
    new
}

#[test]
fn deltas_follow_a_stream_that_grows_in_every_chunk() {
    let mut host = Host::new();
    assert_eq!(store(&mut host, b""), 0);
    let first = noise(1, 48 << 20);
    store(&mut host, &first);
    let grown: Vec<_> = first
        .chunks(120_000)
        .zip(2..)
        .map(|(part, seed)| [part, &noise(seed, 12_000)].concat())
        .collect();
    let new = store(&mut host, &grown.concat());
    assert!(new < 14 << 20, "{new} new bytes");
}

#[test]
fn a_read_error_fails_the_run_even_if_the_producer_ignores_it() {
    struct Broken;
    impl Read for Broken {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::ErrorKind::UnexpectedEof.into())
        }
    }
    let producer: StreamProducer = Box::new(|streams| {
        let _ = streams.stream("/data", Cursor::new(noise(1, 9 << 20)).chain(Broken));
        Ok(())
    });
    let error = run(&mut Host::new(), producer).unwrap_err().to_string();
    assert!(error.contains("/data is incomplete"), "{error}");
}
