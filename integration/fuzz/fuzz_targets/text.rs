//! Fuzzes the parsers of names, IDs, store object names and configuration files. Arbitrary text must fail or parse
//! cleanly, and names and IDs must survive a round trip.

#![no_main]

use holdfast_core::{ChunkId, Name, PackId, SnapshotId, SourceRef};
use holdfast_fuzz::in_memory_file;
use holdfast_store::ObjectName;
use libfuzzer_sys::fuzz_target;
use std::{fmt::Display, str::FromStr};

fuzz_target!(|bytes: &[u8]| {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    check_round_trip::<Name>(text);
    check_round_trip::<SourceRef>(text);
    check_round_trip::<ObjectName>(text);
    check_round_trip::<ChunkId>(text);
    check_round_trip::<PackId>(text);
    check_round_trip::<SnapshotId>(text);
    let path = in_memory_file("config", bytes);
    if let Ok(config) = holdfast_agent::kinds::load_config(&path) {
        assert!(config.state_dir.is_absolute());
        assert!(config.allow.iter().all(|dir| dir.is_absolute()));
        assert!(config.pipeline.workers() > 0);
    }
    let _ = holdfast_controller::config::Config::load(&path);
});

fn check_round_trip<T: FromStr + Display + PartialEq>(text: &str) {
    if let Ok(parsed) = text.parse::<T>() {
        let again = parsed.to_string().parse::<T>();
        assert!(again.is_ok_and(|again| again == parsed), "{text:?}");
    }
}
