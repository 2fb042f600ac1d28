//! Fuzzes the parsers of PostgreSQL WAL sender messages, of a timeline history to resume streaming from, and of
//! `synchronous_standby_names`.

#![no_main]

use holdfast_postgres::{
    Lsn, SegmentSize, ServerIdentity, ServerMessage, StandbyNames, StreamStart, TimelineHistory, TimelineId,
    streamed_leg,
};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let mut rest = bytes;
    while let Ok(Some(len)) = ServerMessage::complete_len(rest) {
        let (message, later) = rest.split_at(len);
        match ServerMessage::parse(message) {
            Ok(ServerMessage::Row(row)) => drop(ServerIdentity::from_row(&row)),
            Ok(ServerMessage::Wal { start, bytes, .. }) => {
                assert!(message.ends_with(bytes) && start.checked_add(bytes.len() as u64).is_some());
            }
            _ => {}
        }
        rest = later;
    }

    let names = StandbyNames::parse(&String::from_utf8_lossy(bytes));
    assert!(StandbyNames::parse(&names.with_first("agent")).lists("agent"));

    if let Ok(history) = TimelineHistory::parse(TimelineId::new(9).unwrap(), bytes) {
        let (size, end) = (SegmentSize::MIN, (TimelineId::new(3).unwrap(), Lsn(5 << 20)));
        if let StreamStart::Continues(from) | StreamStart::Forks(from) =
            StreamStart::find(end, &history, Lsn(u64::MAX), size)
        {
            assert_eq!(size.offset_at(from), 0);
            assert!(streamed_leg(&history, from, size).to.is_none_or(|to| to > from));
        }
    }
});
