//! Fuzzes the parser of `test_decoding`'s output, and the entries of a stored logical stream.

#![no_main]

use holdfast_dump::changes::{
    Base, Decoder, Encoder, Entry,
    apply::{Survey, Target},
    decode::{self, Change, Message, Value},
    incident::IncidentSearch,
};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let _ = Base::parse(bytes);
    let (message, head) = (decode::message(bytes), decode::head(bytes));
    if decode::change(bytes).is_ok() {
        assert_eq!(message.unwrap(), Message::Change(bytes));
        assert!(head.unwrap().has_key);
    }
    check_quoting(bytes);
    check_entries(bytes);
    check_items(bytes);
});

/// No order of entries, notes and copies may make a search fail other than with an error.
fn check_items(bytes: &[u8]) {
    let base = br#"{"position": {"stream": 1, "offset": 0}, "lsn": 1, "time_us": 1, "fingerprint": "", "from_dump": []}"#;
    let base = Base::parse(base).unwrap().unwrap();
    for target in [Target::Newest, Target::Time(100), Target::Before(20)] {
        let (mut survey, mut search) = (Survey::new(&base, target), IncidentSearch::new([20].into()));
        let _ = Decoder::new().feed_items(0, bytes, |offset, item| {
            search.push(offset, item.clone())?;
            survey.push_item(offset, item)
        });
        let _ = (survey.findings(), search.finish());
    }
}

/// Any name and value must be parsed exactly, whatever syntax they contain.
fn check_quoting(bytes: &[u8]) {
    if bytes.is_empty() || bytes.contains(&0) {
        return;
    }
    let [name, value] = [b'"', b'\''].map(|quote| {
        let parts: Vec<&[u8]> = bytes.split(|byte| *byte == quote).collect();
        [vec![quote], parts.join(&[quote, quote][..]), vec![quote]].concat()
    });
    let parts: [&[u8]; 8] = [
        b"table s.",
        &name,
        b": INSERT: ",
        &name,
        b"[",
        &name,
        b"[]]:",
        &value,
    ];
    let text = parts.concat();
    let Ok(Change::Insert { table, new }) = decode::change(&text) else {
        panic!("an insertion was refused");
    };
    assert_eq!(new.len(), 1);
    assert_eq!(table.name.unquoted(), bytes);
    assert_eq!(new[0].name.unquoted(), bytes);
    assert_eq!(new[0].value, Value::Text(bytes.into()));
}

/// The entries that can be decoded must be the same after they are encoded in records of another length.
fn check_entries(bytes: &[u8]) {
    let (mut encoder, mut first, mut second) = (Encoder::new(bytes.len() % 64), Vec::new(), Vec::new());
    let _ = Decoder::new().feed(bytes, |entry| {
        if let Entry::Change(text) = entry {
            let _ = decode::change(text);
        }
        encoder.push(&entry);
        first.push(format!("{entry:?}"));
        Ok(())
    });
    let mut decoder = Decoder::new();
    while let Some(record) = encoder.take_record() {
        let outcome = decoder.feed(&record, |entry| {
            second.push(format!("{entry:?}"));
            Ok(())
        });
        outcome.unwrap();
    }
    assert_eq!(first, second);
}
