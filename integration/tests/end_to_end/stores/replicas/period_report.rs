//! Tests the signed report of a period, and the time filters of jobs and audit records.

use super::*;
use holdfast_integration::harness::exit_code::INVALID;

const LONG_AGO: &str = "2020-01-01T00:00:00Z";

#[test]
fn a_report_lists_backups_and_copies_and_states_what_it_does_not_cover() {
    let (scenario, _, _) = replicated_scenario("period report");
    let cluster = &scenario.cluster;
    let report = wait::until("the record of the copy", || {
        let report = cluster.ctl(["audit", "report", "--format", "json"]).ok().json();
        (report["sources"][0]["copies"].as_u64() > Some(0)).then_some(report)
    });
    assert!(
        report["sources"][0]["backups"]["ok"].as_u64() > Some(0),
        "{report}"
    );
    assert!(
        cluster
            .ctl(["audit", "report"])
            .ok()
            .text()
            .contains(": complete")
    );

    let _ = cluster
        .ctl(["audit", "report", "--since", LONG_AGO, "--out", "report.html"])
        .expect_code(FINDINGS);
    let path = cluster.dir().join("report.html");
    let page = fs::read_to_string(&path).unwrap();
    assert!(page.contains("the audit logs start later"), "{page}");
    let _ = cluster.ctl(["plan", "verify-report", "report.html"]).ok();
    fs::write(&path, page.replace("incomplete", "complete")).unwrap();
    let _ = cluster
        .ctl(["plan", "verify-report", "report.html"])
        .expect_code(FINDINGS);

    assert!(!cluster.ctl(["audit"]).ok().text().contains("backup.copy"));
    assert!(
        cluster
            .ctl(["audit", "--all"])
            .ok()
            .text()
            .contains("backup.copy")
    );
    for command in [&["audit"][..], &["get", "jobs"]] {
        let rows = |option| {
            cluster
                .ctl([command, &[option, LONG_AGO, "-o", "json"]].concat())
                .ok()
                .rows()
        };
        assert!(!rows("--since").is_empty());
        assert!(rows("--until").is_empty());
    }
    let _ = cluster
        .ctl(["get", "agents", "--since", LONG_AGO])
        .expect_code(INVALID);
}
