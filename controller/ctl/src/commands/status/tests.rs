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
