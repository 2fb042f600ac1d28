//! Fuzzes YAML documents, their JSON form in the catalog, the values in them, and snapshot addresses. Arbitrary text
//! must either fail to parse or survive a round trip.

#![no_main]

use holdfast_core::limits::{RATE_MAX, RATE_MIN};
use holdfast_net::host_limits;
use holdfast_restore::names;
use holdfastctl::{
    address::{Address, At, snapshot_id},
    document::{self, Document, SourceDocument, SourceSpec},
};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    check_yaml_documents(text);
    check_catalog_json(text);
    check_path_and_pattern(text);
    check_rate(text);
    check_address(text);
});

/// Parses the text as a YAML file of documents.
fn check_yaml_documents(text: &str) {
    let Ok(parsed) = document::parse(text) else { return };
    assert!(!parsed.is_empty());
    let mut written = String::new();
    for document in &parsed {
        if let Document::Source(source) = document {
            check_source_invariants(source);
        }
        written.push_str("---\n");
        written.push_str(&document.to_yaml().expect("a checked document"));
    }
    let again = document::parse(&written).expect("the serialised form parses");
    let to_yaml_all = |parsed: &[Document]| {
        let texts = parsed
            .iter()
            .map(|document| document.to_yaml().expect("a checked document"));
        texts.collect::<Vec<_>>()
    };
    assert_eq!(to_yaml_all(&again), to_yaml_all(&parsed), "{written}");
    for (index, document) in parsed.iter().enumerate() {
        assert!(
            parsed[index + 1..]
                .iter()
                .all(|other| other.title() != document.title())
        );
    }
}

fn json(document: &SourceDocument) -> String {
    document.to_json().expect("a checked document")
}

/// Asserts the invariants of a parsed source document.
fn check_source_invariants(document: &SourceDocument) {
    let reparsed = SourceDocument::from_json(&json(document)).expect("the serialised form parses");
    assert_eq!(json(&reparsed), json(document));
    let spec = document.spec().expect("a checked document");
    assert_eq!(reparsed.spec().expect("a reparsed document"), spec);
    let limits = document.wire_limits().expect("a checked document");
    assert_eq!(reparsed.wire_limits().expect("a reparsed document"), limits);
    let accepted = host_limits::from_wire(limits.clone()).expect("a controller accepts the limits");
    assert_eq!(
        limits,
        (!accepted.is_none()).then(|| host_limits::to_wire(&accepted))
    );
    let files = match spec {
        SourceSpec::Files(files) => files,
        SourceSpec::Other(spec) => {
            assert!(serde_json::from_str::<serde_json::Value>(&spec.settings).is_ok());
            return;
        }
        SourceSpec::Postgres(postgres) => {
            assert!(postgres.cluster.parse::<holdfast_core::Name>().is_ok());
            return;
        }
    };
    let roots: Vec<_> = files.roots.iter().map(|root| names(root.as_bytes())).collect();
    assert!(files.roots.iter().all(|root| root.starts_with('/')));
    for (index, root) in roots.iter().enumerate() {
        assert!(!root.iter().any(|name| name == b".."));
        let is_within = |(other, outer): (usize, &Vec<_>)| other != index && root.starts_with(outer);
        assert!(!roots.iter().enumerate().any(is_within), "{files:?}");
    }
    assert!(!files.roots.is_empty() && files.exclude.iter().all(|pattern| !pattern.is_empty()));
}

/// Parses the text as a document from the catalog, which was validated when it was stored.
fn check_catalog_json(text: &str) {
    let Ok(document) = SourceDocument::from_json(text) else {
        return;
    };
    let Ok(json) = document.to_json() else { return };
    let again = SourceDocument::from_json(&json).expect("the serialised form parses");
    assert_eq!(again.to_json().expect("a reparsed document"), json);
    let yaml = document.to_yaml().expect("a document with a JSON form");
    if let Ok(again) = document::parse(&yaml) {
        assert_eq!(first_source(&again).to_json().expect("a reparsed document"), json);
    }
}

/// Uses the text as a path and as a pattern. YAML must be able to represent any text without changing it.
fn check_path_and_pattern(text: &str) {
    let root = format!("/{text}");
    let files = serde_json::json!({ "roots": [root], "exclude": [text] });
    let json = serde_json::json!({ "kind": "Source", "name": "a/b", "files": files }).to_string();
    let document = SourceDocument::from_json(&json).expect("a document");
    let yaml = document.to_yaml().expect("a document");
    let is_path = !text.contains('\0') && !text.split('/').any(|name| matches!(name, "." | ".."));
    if is_path && (1..4096).contains(&text.len()) {
        let again = document::parse(&yaml).expect("the serialised form parses");
        assert_eq!(
            first_source(&again).to_json().ok(),
            document.to_json().ok(),
            "{yaml}"
        );
    } else {
        assert!(document::parse(&yaml).is_err());
    }
}

/// The first document, which is known to be a source.
fn first_source(documents: &[Document]) -> &SourceDocument {
    match &documents[0] {
        Document::Source(source) => source,
        _ => panic!("not a source"),
    }
}

/// Parses the text as a rate.
fn check_rate(text: &str) {
    let quoted = serde_json::Value::from(text);
    let yaml = format!("kind: Source\nname: a/b\nfiles: {{roots: [/a]}}\nlimits: {{bandwidth: {quoted}}}");
    let bounds = RATE_MIN..=RATE_MAX;
    let Ok(parsed) = document::parse(&yaml) else {
        assert!(!text.parse().is_ok_and(|rate: u64| bounds.contains(&rate)));
        return;
    };
    let rate = |document: &SourceDocument| {
        let limits = document.wire_limits().expect("a checked document");
        limits.expect("a limit").bandwidth
    };
    assert!(bounds.contains(&rate(first_source(&parsed))));
    // Whitespace around a number is ignored.
    let bare = text.trim();
    assert!(
        bare.parse()
            .is_ok_and(|bytes: u64| bytes == rate(first_source(&parsed)))
            || !bare.ends_with(char::is_numeric)
    );
    let written = first_source(&parsed).to_yaml().expect("a checked document");
    let again = document::parse(&written).expect("the serialised form parses");
    assert_eq!(
        rate(first_source(&again)),
        rate(first_source(&parsed)),
        "{written}"
    );
}

fn check_address(text: &str) {
    let parsed_id = snapshot_id(text);
    let Ok(address) = text.parse::<Address>() else {
        assert!(parsed_id.is_err() || !text.contains('@'));
        return;
    };
    let at = match address.at {
        At::Latest => "latest".to_owned(),
        At::Snapshot(id) => {
            assert_eq!(parsed_id.expect("an id"), (Some(address.source.clone()), id));
            id.to_string()
        }
        At::Time(time) => {
            let time = i64::try_from(time).expect("a parsed time");
            let time = jiff::Timestamp::from_millisecond(time);
            time.expect("a parsed time").to_string()
        }
    };
    let again: Address = format!("{}@{at}", address.source).parse().expect("an address");
    assert_eq!(again, address);
}
