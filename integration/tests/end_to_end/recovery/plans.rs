//! Tests recovery plans on one controller: checks, runs, operator decisions and permissions.
//!
//! The expected exit codes are 1 (failure), 2 (invalid input), 4 (findings), 11 (conflict), 12 (permission denied) and
//! 14 (approval required).

pub(crate) mod fixture;

use fixture::{App, step};
use holdfast_integration::{
    harness::exit_code::{APPROVAL_NEEDED, CONFLICT, DENIED, FAILURE, FINDINGS, INVALID},
    wait,
};
use serde_json::Value;
use std::fs;

fn app_with_backup() -> App {
    let app = App::start();
    let _ = app.cluster.backup(fixture::SOURCE).ok();
    app
}

fn plan_document(steps: &str) -> String {
    format!("kind: RecoveryPlan\nname: shop\nrto: 1h\nrpo: 1h\nsteps:\n{steps}")
}

fn command_step(name: &str, options: &str) -> String {
    format!("- {{name: {name}, command: {{agent: app, name: {name}}}, {options}}}\n")
}

/// Waits until `status` contains `expected` or, with `None`, no longer mentions the plan.
fn wait_for_status(app: &App, expected: Option<&str>) {
    wait::until(&format!("status to report {expected:?}"), || {
        let status = app.ctl("status").text();
        expected
            .map_or(!status.contains("plan shop"), |text| status.contains(text))
            .then_some(())
    });
}

#[test]
fn a_plan_is_checked_run_and_undone() {
    let mut app = App::start();
    let document = app.plan();
    misspelled_key_is_refused(&app, &document);
    problems_are_reported_in_advance(&mut app, &document);

    let snapshot = app.cluster.snapshots(fixture::SOURCE).remove(0);
    dry_run_changes_nothing(&app, &snapshot);
    run_waits_for_approval(&app, &document, &snapshot);
    run_is_undone_once(&app);
    missed_objective_is_reported(&app);
    missing_path_is_reported(&app);
    let _ = app.ctl("delete plan shop").ok();
    assert!(app.ctl("plan runs --all -o json").ok().rows().is_empty());
}

fn misspelled_key_is_refused(app: &App, document: &str) {
    let mistake = app
        .apply("", &document.replace("approval:", "aproval:"))
        .expect_code(INVALID);
    assert!(
        mistake.stderr.contains("did you mean `approval`?"),
        "{}",
        mistake.stderr
    );
}

/// Problems are found before a disaster, even without `plan check`.
fn problems_are_reported_in_advance(app: &mut App, document: &str) {
    app.cluster
        .apply(&document.replace("name: start}", "name: missing}"));
    wait_for_status(app, Some("has no complete snapshot"));
    let refused = app.ctl("plan run shop").expect_code(CONFLICT);
    assert!(refused.stderr.contains("was not started"), "{}", refused.stderr);
    let _ = app.cluster.backup(fixture::SOURCE).ok();
    wait_for_status(app, Some("action.missing"));
    assert!(
        app.ctl("plan check shop")
            .expect_code(FINDINGS)
            .text()
            .contains("step start on app")
    );
    let _ = app.apply("", document).ok();
    let _ = app.ctl("diff -f plan.yaml").ok();
    let _ = app.ctl("plan check shop").ok();
    wait_for_status(app, None);
    assert_eq!(app.ctl("get plans -o json").ok().rows()[0]["readiness"], "ready");
    app.cluster.kill_agent("app");
    wait_for_status(app, Some("agent app: it is offline"));
    let _ = app.ctl("plan check shop").expect_code(FINDINGS);
    app.restart_agent();
}

fn dry_run_changes_nothing(app: &App, snapshot: &str) {
    assert!(app.ctl("plan run shop --dry-run").ok().text().contains(snapshot));
    let _ = app
        .ctl("plan run shop --dry-run --at 2020-01-01T00:00:00Z")
        .expect_code(FINDINGS);
    assert!(app.log().is_empty() && !app.target().exists());
}

fn run_waits_for_approval(app: &App, document: &str, snapshot: &str) {
    let running = app
        .cluster
        .ctl_in_background(&["plan", "run", "shop", "-o", "json"]);
    app.wait_for_run("waiting");
    assert_eq!(app.log(), ["stop", "prepare"]);
    let _ = app.ctl("plan run shop").expect_code(CONFLICT);
    let _ = app.ctl("delete plan shop").expect_code(CONFLICT);
    // The run keeps its own copy of the plan.
    app.cluster.apply(
        &document
            .replace("rpo: 1h", "rpo: 1s")
            .replace("name: start}", "name: fail}"),
    );
    let _ = app.ctl("plan approve shop").ok();
    let output = running.join().unwrap().ok();
    let run = output.json();
    assert!(output.stderr.contains("files: succeeded"), "{}", output.stderr);
    assert_eq!(
        (&run["rto_met"], &run["rpo_met"]),
        (&Value::Bool(true), &Value::Bool(true)),
        "{run}"
    );
    assert_eq!(step(&run, "files")["snapshots"][0]["snapshot"], snapshot);
    assert_eq!(app.log(), ["stop", "prepare", "start", "announce"]);
    app.assert_restored();
}

fn run_is_undone_once(app: &App) {
    assert!(app.ctl("plan undo shop").ok().text().contains("undone"));
    assert_eq!(app.log()[4..], ["unstart", "unstop"]);
    let _ = app.ctl("plan undo shop").expect_code(CONFLICT);
    assert_eq!(app.ctl("plan runs -o json").ok().rows().len(), 1);
    assert!(app.ctl("audit").ok().text().contains("plan.step"));
}

/// A run reports a missed recovery objective.
fn missed_objective_is_reported(app: &App) {
    let restore = format!(
        "{{source: {}, agent: app, to: {:?}}}",
        fixture::SOURCE,
        app.target().with_file_name("late")
    );
    app.cluster.apply(
        &plan_document(&format!("- {{name: files, restore: {restore}}}\n")).replace("rpo: 1h", "rpo: 1s"),
    );
    wait::pause_for(std::time::Duration::from_secs(1));
    let checked = app.ctl("plan check shop").ok().text();
    assert!(
        checked.contains("would lose") && checked.contains("more frequent backups"),
        "{checked}"
    );
    let late = app.ctl("plan run shop").expect_code(FINDINGS).text();
    assert!(late.contains("MISSED") && !late.contains("Warning"), "{late}");
    let unmeasured = app.ctl("plan run shop --skip files").expect_code(FINDINGS);
    assert!(
        unmeasured.stderr.contains("could not be measured"),
        "{}",
        unmeasured.stderr
    );
}

fn missing_path_is_reported(app: &App) {
    let renamed = app
        .restore()
        .replace("/data\"", "/data/renamed\"")
        .replace("/files\"", "/other\"");
    app.cluster.apply(&plan_document(&format!(
        "- {{name: files, restore: {renamed}}}\n"
    )));
    let checked = app.ctl("plan check shop").expect_code(FINDINGS).text();
    assert!(checked.contains("renamed is not in this snapshot"), "{checked}");
}

#[test]
fn failures_timeouts_and_stops_leave_the_decision_to_a_person() {
    let mut app = app_with_backup();
    app.cluster.join_agent("gone", &[]);
    let offline = "- {name: old, command: {agent: gone, name: stop}, timeout: 1s, optional: true}\n";
    app.cluster.apply(&plan_document(
        &[
            offline,
            &command_step("fail", ""),
            &command_step("stop", ""),
            &command_step("start", ""),
        ]
        .concat(),
    ));

    let run = app.ctl("plan run shop -o json").expect_code(FAILURE).json();
    assert_eq!(run["state"], "stopped");
    assert!(
        step(&run, "old")["message"]
            .as_str()
            .unwrap()
            .contains("did not accept"),
        "{run}"
    );
    wait_for_status(&app, Some("is stopped"));
    assert!(
        app.ctl("plan resume shop")
            .expect_code(CONFLICT)
            .stderr
            .contains("--retry fail")
    );
    let _ = app.ctl("plan resume shop --retry fail").expect_code(FAILURE);
    assert_eq!(app.log(), ["fail", "fail"]);

    // A stop lets the running command finish, and starts no other.
    app.hold("stop");
    let _ = app.ctl("plan resume shop --skip fail --detach").ok();
    app.wait_for_log("stop");
    let _ = app.ctl("plan stop shop --detach").ok();
    app.release("stop");
    let run = app.wait_for_run("stopped");
    assert_eq!(
        [&step(&run, "stop")["state"], &step(&run, "start")["state"]],
        ["succeeded", "pending"]
    );

    app.hold("start");
    let _ = app.ctl("plan resume shop --detach").ok();
    app.wait_for_log("start");
    let run = app.ctl("plan stop shop --now -o json").ok().json();
    assert_eq!(step(&run, "start")["state"], "interrupted");
    let _ = app.ctl("plan resume shop").expect_code(CONFLICT);
    assert_eq!(
        app.ctl("plan stop shop --abandon -o json").ok().json()["state"],
        "abandoned"
    );
    assert_eq!(app.log(), ["fail", "fail", "stop", "start"]);

    // A restore replaces existing files only if the operator asks for it.
    fs::create_dir_all(app.target()).unwrap();
    fs::write(app.target().join("other"), "").unwrap();
    let restore = format!("- {{name: files, restore: {}}}\n", app.restore());
    app.cluster.apply(&plan_document(&format!(
        "{restore}- {{name: go, approval: {{}}, timeout: 1s}}\n"
    )));
    let _ = app.ctl("plan run shop").expect_code(FAILURE);
    let run = app
        .ctl("plan resume shop --retry files -o json")
        .expect_code(FAILURE)
        .json();
    assert_eq!(step(&run, "files")["state"], "failed");
    assert!(run.to_string().contains("set `in_place: true`"), "{run}");
    let run = app
        .ctl("plan resume shop --retry files --in-place -o json")
        .expect_code(FAILURE)
        .json();
    assert!(
        run["reason"]
            .as_str()
            .unwrap()
            .contains("step go failed: timed out"),
        "{run}"
    );
    app.assert_restored();
    let _ = app.ctl("plan resume shop --skip go").expect_code(CONFLICT);

    // Only eight dry runs are retained, and they do not displace the real runs.
    for _ in 0..10 {
        let _ = app.ctl("plan run shop --dry-run --skip files").ok();
    }
    let runs = app.ctl("plan runs shop --all -o json").ok().rows();
    let count = |kind: &str| runs.iter().filter(|run| run["kind"] == kind).count();
    assert_eq!((count("dry-run"), count("real")), (8, 2));
}

#[test]
fn a_plan_bypasses_neither_roles_nor_approvals() {
    let app = app_with_backup();
    let undo = "undo: {command: {agent: app, name: unstop}}";
    let document = plan_document(
        &[
            &command_step("stop", undo),
            "- {name: go, approval: {}}\n",
            &command_step("fail", ""),
        ]
        .concat(),
    );
    for user in [
        "bob --role admin",
        "olga --role operator",
        "vic --role viewer",
        "lim --role admin --vault app",
    ] {
        let name = user.split(' ').next().unwrap();
        let _ = app.ctl(&format!("user create {user} --out {name}")).ok();
    }
    let _ = app.apply("--config-dir olga ", &document).expect_code(DENIED);
    let _ = app.apply("--config-dir lim ", &document).expect_code(DENIED);
    let _ = app.ctl("approve --enable").ok();
    // Runs a command that needs approval, checks that it had no effect, and has bob approve the request.
    let request_approval = |line: &str| {
        let (log, refused) = (app.log(), app.ctl(line).expect_code(APPROVAL_NEEDED));
        let (_, rest) = refused.stderr.split_once("holdfastctl approve ").unwrap();
        let id: String = rest.chars().take_while(char::is_ascii_digit).collect();
        let shown = app.ctl(&format!("--config-dir bob approve {id}")).ok().text();
        assert!(shown.contains("unstop") && app.log() == log, "{shown}");
        let _ = app.ctl(&format!("--config-dir bob approve {id} --yes")).ok();
    };
    request_approval("apply -f plan.yaml");
    let _ = app.ctl("apply -f plan.yaml").ok();
    for line in [
        "vic plan run shop",
        "vic plan check shop",
        "lim plan run shop",
        "lim get plans",
        "lim plan runs",
    ] {
        let _ = app.ctl(&format!("--config-dir {line}")).expect_code(DENIED);
    }
    let olga = |line: &str| format!("--config-dir olga plan {line}");
    let _ = app.ctl(&olga("run shop --dry-run")).ok();

    // An approval covers exactly the options that were shown.
    request_approval(&olga("run shop --detach"));
    let _ = app.ctl(&olga("run shop --force")).expect_code(APPROVAL_NEEDED);
    let _ = app
        .ctl(&olga("run shop --skip stop"))
        .expect_code(APPROVAL_NEEDED);
    let _ = app.ctl(&olga("run shop --detach")).ok();
    app.wait_for_run("waiting");
    let _ = app.ctl(&olga("approve shop")).expect_code(DENIED);
    let _ = app.ctl("--config-dir vic plan approve shop").expect_code(DENIED);
    let _ = app.ctl("--config-dir bob plan approve shop").ok();
    let _ = app
        .ctl("--config-dir vic plan show shop --follow")
        .expect_code(FAILURE);
    assert!(!app.ctl("--config-dir lim status").text().contains("plan shop"));
    request_approval(&olga("resume shop --retry fail"));
    let _ = app.ctl(&olga("resume shop --retry fail")).expect_code(FAILURE);
    let _ = app
        .ctl(&olga("resume shop --retry fail"))
        .expect_code(APPROVAL_NEEDED);
    request_approval(&olga("undo shop"));
    let _ = app.ctl(&olga("undo shop")).ok();
    let _ = app.ctl(&olga("run shop")).expect_code(APPROVAL_NEEDED);
    let _ = app.ctl("delete plan shop").expect_code(APPROVAL_NEEDED);
    assert_eq!(app.log(), ["stop", "fail", "fail", "unstop"]);
}
