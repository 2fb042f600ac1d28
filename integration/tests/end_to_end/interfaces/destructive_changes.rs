//! A command that would reduce protection or harm a live system is refused, or states its effect.
//!
//! Exit code 4 means that problems or differences were found, and 11 is a conflict.

use crate::recovery::plans::fixture::{App, SOURCE};
use holdfast_integration::harness::{
    Output,
    exit_code::{CONFLICT, FINDINGS, INVALID},
};
use std::fs;

fn ctl_with_document(app: &App, command: &str, document: &str) -> Output {
    fs::write(app.cluster.dir().join("change.yaml"), document).unwrap();
    app.ctl(&format!("{command} -f change.yaml"))
}

fn assert_warns(output: &Output, expected: &str) {
    assert!(output.stderr.contains(expected), "{}", output.stderr);
}

#[test]
fn apply_and_delete_state_what_is_no_longer_protected() {
    let app = App::start();
    let source = |settings: &str| format!("kind: Source\nname: app/main\n{settings}\n");
    let created = ctl_with_document(&app, "apply", &source("redis: {}\npolicy: none")).ok();
    assert!(!created.stderr.contains("warning"), "{}", created.stderr);

    // Changing a source's kind is refused, and the policy in the same file is not applied either.
    let synchronous = source("postgres: {streaming: sync}");
    let policy =
        |days: u32| format!("kind: Policy\nname: p\nschedule: '0 0 1 1 *'\nkeep: {{daily: {days}}}\n");
    let refused =
        ctl_with_document(&app, "apply", &format!("{}---\n{synchronous}", policy(7))).expect_code(CONFLICT);
    assert_warns(&refused, "--change-kind");
    assert!(
        !app.ctl("get policies -o name")
            .ok()
            .text()
            .lines()
            .any(|name| name == "p")
    );
    assert_warns(
        &ctl_with_document(&app, "apply --change-kind", &synchronous).ok(),
        "from redis to postgres",
    );

    let preview = ctl_with_document(&app, "diff", &source("postgres: {}")).expect_code(FINDINGS);
    assert_warns(&preview, "COMMITS ARE BLOCKED");
    let _ = ctl_with_document(&app, "apply", &policy(7)).ok();
    assert!(
        !ctl_with_document(&app, "apply", &policy(8))
            .ok()
            .stderr
            .contains("warning")
    );
    let shorter = ctl_with_document(&app, "apply -o json", &policy(2)).ok();
    assert_eq!(
        shorter.rows()[0]["warnings"][0],
        "retention may delete snapshots or WAL that are retained now"
    );
    let _ = ctl_with_document(&app, "apply", &format!("{synchronous}policy: p\n")).ok();
    let unscheduled = ctl_with_document(&app, "apply", &format!("{synchronous}policy: none\n")).ok();
    assert_warns(&unscheduled, "backups are no longer scheduled");

    for refused in [
        ctl_with_document(&app, "apply", &source("postgres: {streaming: async}")),
        app.ctl("delete agent app"),
    ] {
        assert_warns(&refused.expect_code(INVALID), "COMMITS ARE BLOCKED");
    }
    let deleted = app.ctl("delete agent app --yes").ok();
    assert_warns(&deleted, "pg_drop_replication_slot");
}

#[test]
fn second_plan_run_needs_repeat_flag_and_reports_extra_files() {
    let app = App::start();
    let _ = app.cluster.backup(SOURCE).ok();
    let restore = app.restore().replacen('{', "{in_place: true, ", 1);
    app.cluster.apply(&format!(
        "kind: RecoveryPlan\nname: shop\nsteps:\n- {{name: files, restore: {restore}}}\n"
    ));
    assert!(
        !app.ctl("plan run shop")
            .ok()
            .text()
            .contains("not in the snapshot")
    );
    fs::write(app.target().join("new-order"), "placed after the failover").unwrap();

    assert_warns(&app.ctl("plan run shop").expect_code(CONFLICT), "--repeat");
    let _ = app.ctl("plan run shop --dry-run").expect_code(FINDINGS);
    let _ = app.ctl("plan run shop --dry-run --repeat").ok();
    let checked = app.ctl("plan check shop").ok().text();
    assert!(
        checked.contains("--repeat") && checked.contains("new-order"),
        "{checked}"
    );
    assert_eq!(app.ctl("plan runs -o json").ok().rows().len(), 1);

    let repeated = app.ctl("plan run shop --repeat").ok().text();
    assert!(repeated.contains("new-order"), "{repeated}");
    assert!(app.target().join("new-order").exists());
}
