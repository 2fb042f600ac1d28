//! Tests the `postgres` section of a source document.

use crate::document::{SourceDocument, SourceSpec, kinds::tests::sources as parse};

const GOOD: &str = "kind: Source\nname: db1/main\npostgres: {cluster: main, fast_checkpoint: true}\n";

fn spec(text: &str) -> (String, bool) {
    match parse(text).unwrap()[0].spec().unwrap() {
        SourceSpec::Postgres(spec) => (spec.cluster, spec.fast_checkpoint),
        _ => panic!("expected a PostgreSQL source"),
    }
}

#[test]
fn equivalent_postgres_documents_have_one_canonical_form() {
    let flat = parse(GOOD).unwrap().remove(0);
    for other in [
        "kind: Source\nname: db1/main\npostgres: {fast_checkpoint: true}\n",
        "kind: Source\nname: db1/main\nspec: {postgres: {fastCheckpoint: true, cluster: main}}\n",
    ] {
        assert_eq!(spec(other), ("main".into(), true));
        assert_eq!(
            parse(other).unwrap()[0].to_json().unwrap(),
            flat.to_json().unwrap()
        );
    }
    assert_eq!(SourceDocument::from_json(&flat.to_json().unwrap()).unwrap(), flat);
    assert_eq!(parse(&flat.to_yaml().unwrap()).unwrap().remove(0), flat);
    assert!(!flat.to_yaml().unwrap().contains("files"));
    let plain = "kind: Source\nname: db1/main\npostgres: {}\n";
    assert_eq!(spec(plain), ("main".into(), false));
    assert_eq!(
        spec(&plain.replace("{}", "{cluster: '15'}")),
        ("15".into(), false)
    );
}

#[test]
fn the_sources_own_agent_may_be_named_among_its_members() {
    let members = |list: &str| {
        let text = GOOD.replace("cluster: main", &format!("members: {list}"));
        let document = parse(&text).unwrap().remove(0);
        match document.spec().unwrap() {
            SourceSpec::Postgres(spec) => (spec.members, document.to_json().unwrap()),
            _ => panic!("expected a PostgreSQL source"),
        }
    };
    assert_eq!(members("[db1, db2]"), members("[db2]"));
    assert_eq!(members("[db2, db3]").0, ["db2", "db3"]);
    assert_eq!(members("[]"), members("[db1]"));
    assert!(!members("[db1]").1.contains("members"));
    assert!(parse(&GOOD.replace("cluster: main", "members: ['a/b']")).is_err());
}

#[test]
fn streaming_is_optional_and_has_two_modes() {
    let with = |mode: &str| parse(&GOOD.replace("cluster: main", &format!("streaming: {mode}")));
    for mode in ["async", "sync"] {
        let document = with(mode).unwrap().remove(0).normalized().unwrap();
        assert!(matches!(document.spec().unwrap(), SourceSpec::Postgres(spec) if spec.streaming == mode));
    }
    assert!(with("true").is_err());
    assert!(!parse(GOOD).unwrap()[0].to_json().unwrap().contains("streaming"));
}

#[test]
fn only_settings_other_than_the_defaults_are_sent_as_options() {
    let options = |settings: &str| {
        let document = parse(&GOOD.replace("cluster: main", settings)).ok()?.remove(0);
        match document.spec().ok()? {
            SourceSpec::Postgres(spec) => Some(spec.options),
            _ => panic!("expected a PostgreSQL source"),
        }
    };
    assert_eq!(options("increments: true").unwrap(), "");
    assert_eq!(options("increments: false").unwrap(), r#"{"increments":false}"#);
    assert_eq!(options("full_read: 1d").unwrap(), r#"{"full_read":"1d"}"#);
    assert_eq!(options("full_read: often"), None);
    assert_eq!(
        options("max_replay: 512MiB").unwrap(),
        r#"{"max_replay":"512MiB"}"#
    );
    for invalid in ["max_replay: 1KiB", "max_replay: 1G", "max_replay: much"] {
        assert_eq!(options(invalid), None);
    }
}

#[test]
fn a_postgres_source_accepts_limits() {
    let limited = format!("{GOOD}limits: {{read_rate: 5MiB/s}}\n");
    let wire = parse(&limited).unwrap()[0].wire_limits().unwrap().unwrap();
    assert_eq!(wire.read_rate, 5 << 20);
}

#[test]
fn a_source_must_have_exactly_one_kind() {
    let files = "files: {roots: [/srv]}";
    for both in [
        format!("{GOOD}{files}\n"),
        format!("{GOOD}spec: {{{files}}}\n"),
        format!("{GOOD}spec: {{postgres: {{}}}}\n"),
        format!("kind: Source\nname: a/b\nspec: {{{files}, postgres: {{}}}}\n"),
    ] {
        let fault = parse(&both).unwrap_err();
        assert!(fault.message.contains("postgres"), "{fault}");
    }
    // The section is missing or empty.
    for neither in ["", "postgres:\n", "spec: {}\n"] {
        let fault = parse(&format!("kind: Source\nname: a/b\n{neither}")).unwrap_err();
        assert!(fault.hint.is_some_and(|hint| hint.contains("postgres: {}")));
    }
}

#[test]
fn invalid_postgres_settings_are_reported() {
    let fault = parse(&GOOD.replace("fast_checkpoint", "fast_checkpont")).unwrap_err();
    assert_eq!(fault.hint.as_deref(), Some("did you mean `fast_checkpoint`?"));
    let fault = parse(&GOOD.replace("postgres:", "postgress:")).unwrap_err();
    assert_eq!(fault.hint.as_deref(), Some("did you mean `postgres`?"));
    for cluster in ["''", "'a/b'", "Main", "[a]"] {
        assert!(parse(&GOOD.replace("cluster: main", &format!("cluster: {cluster}"))).is_err());
    }
}
