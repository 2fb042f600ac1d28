//! Tests of the periodic report and of alert resolution.

use super::*;
use crate::health::SourceHealth;

fn report_with(state: Protection, is_observed: bool) -> Report {
    let health = SourceHealth {
        restorable_at: None,
        state,
        reason: String::new(),
        is_observed,
    };
    Report {
        sources: [("web1/data".parse().unwrap(), health)].into(),
        ..Report::default()
    }
}

#[test]
fn a_report_begins_with_the_states_of_the_sources() {
    let mut report = report_with(Protection::Pending, true);
    report.counts.oldest = Some(("web1/data".parse().unwrap(), 1000));
    let text = report_text(&report, 26 * 3_600_000);
    assert!(
        text.starts_with("Sources: 0 at-risk, 1 pending, 0 protected"),
        "{text}"
    );
    assert!(text.contains("web1/data, 25 h old"), "{text}");
}

#[test]
fn an_alert_resolves_only_on_evidence() {
    let alert = SentAlert {
        subject: "web1/data at web2".into(),
        ..report_record(0)
    };
    assert!(may_resolve(&alert, &report_with(Protection::Protected, true)));
    assert!(!may_resolve(&alert, &report_with(Protection::Protected, false)));
    assert!(!may_resolve(&alert, &report_with(Protection::Pending, true)));
    assert!(!may_resolve(&alert, &report_with(Protection::AtRisk, true)));
}

#[test]
fn a_channel_that_missed_the_report_still_receives_it() {
    let daily = Schedule::parse("@daily", "UTC", 0).unwrap();
    let [reached, missed]: [Name; 2] = ["chat", "mail"].map(|name| name.parse().unwrap());
    let mut last = report_record(5);
    last.channels.push(reached.clone());
    assert_eq!(report_owed(Some(&daily), Some(&last), &reached, 9), None);
    assert_eq!(report_owed(Some(&daily), Some(&last), &missed, 9), Some(5));
    assert_eq!(report_owed(None, Some(&last), &missed, 9), None);
}

#[test]
fn weekly_report_is_due_a_week_after_the_last() {
    let weekly = Schedule::parse("0 7 * * 1", "UTC", 0).unwrap();
    // A Monday at 07:00 UTC.
    let monday = 1_797_836_400_000;
    assert_eq!(report_due(Some(&weekly), None, monday + 5), None);
    let last = report_record(monday);
    let week = 7 * 24 * 3_600_000;
    assert_eq!(report_due(Some(&weekly), Some(&last), monday + week - 1), None);
    assert_eq!(
        report_due(Some(&weekly), Some(&last), monday + week + 1),
        Some(monday + week)
    );
    assert_eq!(report_due(None, Some(&last), monday + week + 1), None);
}
