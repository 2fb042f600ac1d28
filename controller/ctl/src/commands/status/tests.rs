//! Tests of the text that `status` prints.

use super::*;

#[test]
fn the_text_names_stores_and_warnings() {
    let wire = v1::StatusResponse {
        cluster: vec![1; 16].into(),
        name: "prod".into(),
        stores: vec![v1::StoreStatus {
            site: "primary".into(),
            state: "ok".into(),
            ..Default::default()
        }],
        warnings: vec!["clock".into()],
        severities: vec!["warning".into()],
        explanations: vec![v1::WarningExplanation {
            title: "clock".into(),
            ..Default::default()
        }],
        ..v1::StatusResponse::default()
    };
    let status = Status::try_from(wire).unwrap();
    let text = text(&status, true);
    assert!(
        text.contains("prod") && text.contains("primary") && text.contains("clock"),
        "{text}"
    );
    let json = output::value(&status, Format::Json).unwrap();
    assert!(json.contains("\"sources_unprotected\": 0"), "{json}");
}

#[test]
fn the_headline_claims_protection_only_for_protected_sources() {
    for (other, expected) in [
        ("retired", "everything is protected"),
        ("pending", "1 of 2 sources protected, 1 pending"),
        ("manual", "1 of 2 sources protected, 1 manual"),
    ] {
        let wire = v1::StatusResponse {
            cluster: vec![1; 16].into(),
            sources: 2,
            sources_in_time: 2,
            sources_by_state: [("protected".into(), 1), (other.into(), 1)].into(),
            ..v1::StatusResponse::default()
        };
        let headline = headline(&wire.try_into().unwrap());
        assert!(headline.starts_with(expected), "{headline}");
    }
}

#[test]
fn the_headline_does_not_count_retired_sources() {
    let wire = v1::StatusResponse {
        cluster: vec![1; 16].into(),
        sources: 7,
        sources_by_state: [
            ("protected".into(), 1),
            ("pending".into(), 1),
            ("retired".into(), 5),
        ]
        .into(),
        ..v1::StatusResponse::default()
    };
    let headline = headline(&wire.try_into().unwrap());
    assert!(
        headline.starts_with("1 of 2 sources protected, 1 pending;"),
        "{headline}"
    );
}

#[test]
fn healthy_streams_are_counted_and_the_others_are_listed() {
    let stream = |state: &str| v1::SourceStream {
        state: state.into(),
        ..Default::default()
    };
    let wire = v1::StatusResponse {
        cluster: vec![1; 16].into(),
        streams: [vec![stream("failed"); 12], vec![stream("streaming"); 30]].concat(),
        ..v1::StatusResponse::default()
    };
    let status = Status::try_from(wire).unwrap();
    let short = text(&status, false);
    assert_eq!(short.matches(": failed").count(), 10, "{short}");
    assert!(
        short.contains("and 2 more") && short.contains("30 of 42 ok"),
        "{short}"
    );
    assert_eq!(text(&status, true).matches(": streaming").count(), 30);
}
