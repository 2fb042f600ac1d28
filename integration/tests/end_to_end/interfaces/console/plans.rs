//! The pages of recovery plans, runs and drill reports.

use super::pages::page;
use holdfast_integration::{
    harness::{
        Cluster,
        console::{Console, Response},
        exit_code::FAILURE,
    },
    wait,
};
use serde_json::Value;
use std::fs;

/// [`page`] fails if this reaches a page without being escaped.
const MARKUP: &str = "<script>x</script>";

/// Adds an agent with a backup, and the plan `shop`, whose texts contain `note`. The plan's last command waits while
/// the file `hold` exists, and then fails.
pub(super) fn add_shop(cluster: &mut Cluster, note: &str) {
    let hold = cluster.dir().join("hold");
    let action = format!("[action.start]\nrun = 'while [ -e {hold:?} ]; do sleep 0.1; done; exit 3'");
    cluster.add_agent_with("shop1", Some("shop"), &action);
    let (root, targets) = (cluster.dir().join("shop"), cluster.dir().join("agent-restores"));
    fs::create_dir_all(&targets).unwrap();
    fs::write(root.join("file"), "content").unwrap();
    cluster.apply_source("shop1/uploads", &root);
    let _ = cluster.backup("shop1/uploads").ok();
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: shop\ndescription: 'Start the shop {note}'\nrto: 1h\nrpo: 2h\n\
         contacts: ['Alice {note}']\nsteps:\n\
         - {{name: uploads, restore: {{source: shop1/uploads, agent: shop1, to: {:?}}}}}\n\
         - {{name: confirm, approval: {{message: 'Switch DNS {note}'}}}}\n\
         - {{name: start, command: {{agent: shop1, name: start}}}}\n",
        targets.join("uploads")
    ));
}

/// Waits until the newest run of `shop` is in a state, and returns it.
pub(super) fn wait_for_run(cluster: &Cluster, state: &str) -> Value {
    wait::until(&format!("the run to be {state}"), || {
        let run = cluster.ctl(["plan", "show", "shop", "-o", "json"]).json();
        (run["state"] == state).then_some(run)
    })
}

#[test]
fn plans_runs_and_reports_are_shown_as_text_and_reports_verify() {
    let mut cluster = Cluster::start();
    let console = Console::start(&cluster);
    let _ = page(&console, "/plans").shows(&["No recovery plans"]);
    add_shop(&mut cluster, MARKUP);
    let _ = cluster.ctl(["plan", "check", "shop"]).ok();
    let _ = page(&console, "/plans").shows(&[&format!("Start the shop {MARKUP} Ready"), "1h 2h Never Never"]);
    let _ = page(&console, "/plan?name=shop").shows(&[
        &format!("Alice {MARKUP}"),
        &format!("wait for approval: Switch DNS {MARKUP}"),
        "No drill has finished yet",
        "Check of shop Succeeded",
    ]);

    a_report_can_be_read_and_downloaded(&cluster, &console);
    a_run_is_followed_to_its_end(&cluster, &console);

    // A well-formed run ID that does not exist.
    let unknown = "0".repeat(26);
    for (path, status) in [
        ("/plan?name=other".to_owned(), 404),
        ("/plan?name=%3Cscript%3E".to_owned(), 400),
        (format!("/run?id={unknown}"), 404),
        (format!("/report?plan=shop&run={unknown}"), 404),
        (
            format!("/report/download?plan=shop&run={unknown}&format=pdf"),
            400,
        ),
    ] {
        let html = console.get(&path).expect(status).html();
        assert!(!html.replacen(super::pages::SCRIPT, "", 1).contains("<script"));
    }
    let limited = Console::start_for_new_user(&cluster, "vera", &["--role", "viewer", "--vault", "shop1"]);
    let _ = limited.get("/plans").expect(403).shows(&["Not permitted"]);

    cluster.kill_agent("shop1");
    let plans = wait::until("the plan not to be ready", || {
        Some(page(&console, "/plans")).filter(|plans| plans.text().contains("Not ready"))
    });
    let _ = follow_link(&console, &plans, "/plan?").shows(&["This plan could not run now", "shop1"]);
}

/// The path of a page's first link that contains `part`.
#[track_caller]
fn link(console: &Console, from: &Response, part: &str) -> String {
    let link = from.links().into_iter().find(|link| link.contains(part));
    link.expect(part)[console.base.len()..].to_owned()
}

#[track_caller]
fn follow_link(console: &Console, from: &Response, part: &str) -> Response {
    page(console, &link(console, from, part))
}

fn a_report_can_be_read_and_downloaded(cluster: &Cluster, console: &Console) {
    let _ = cluster.ctl(["plan", "drill", "shop"]).ok();
    let plans = page(console, "/plans").shows(&["Never Passed"]);
    let report = follow_link(console, &plans, "/report?").shows(&[
        "Drill report of shop Passed",
        "Target 1 h Met",
        "Target 2 h Met",
        "uploads Succeeded",
        "start Skipped",
        "Not tested",
        "step start was skipped",
        "Recovery point",
    ]);
    for format in ["html", "json"] {
        let file = console.get(&link(console, &report, &format!("format={format}")));
        let file = file.expect(200);
        let disposition = file.header("content-disposition").unwrap();
        assert!(disposition.starts_with("attachment;") && disposition.ends_with(&format!(".{format}\"")));
        assert_eq!(file.body.starts_with(b"{"), format == "json");
        let name = format!("report.{format}");
        fs::write(cluster.dir().join(&name), &file.body).unwrap();
        let _ = cluster.ctl(["plan", "verify-report", &name]).ok();
    }

    // A file in place of the scratch directory fails the next drill.
    let scratch = cluster.dir().join("scratch");
    fs::remove_dir_all(&scratch).unwrap();
    fs::write(&scratch, "").unwrap();
    let _ = cluster.ctl(["plan", "drill", "shop"]).expect_code(FAILURE);
    fs::remove_file(&scratch).unwrap();
    let plan = page(console, "/plan?name=shop").shows(&["Drill of shop Failed"]);
    let _ = follow_link(console, &plan, "/report?").shows(&[
        "Drill report of shop Failed",
        "Findings",
        "Not measured",
        "UTC Passed",
    ]);
}

fn a_run_is_followed_to_its_end(cluster: &Cluster, console: &Console) {
    let _ = cluster.ctl(["plan", "run", "shop", "--detach"]).ok();
    let id = wait_for_run(cluster, "waiting")["id"]
        .as_str()
        .unwrap()
        .to_owned();
    let plans = page(console, "/plans").shows(&["Unfinished runs"]);
    let path = link(console, &plans, "/run?");
    let run = page(console, &path).shows(&[
        "Recovery of shop Waiting for approval",
        "uploads Succeeded",
        &format!("Switch DNS {MARKUP}"),
        "start Not started",
        &format!("holdfastctl plan approve {id}"),
    ]);
    assert!(run.reloads() && !follow_link(console, &run, "paused=true").reloads());
    let _ = follow_link(console, &run, "/job?").shows(&["Restore of shop1/uploads Succeeded"]);

    fs::write(cluster.dir().join("hold"), "").unwrap();
    let _ = cluster.ctl(["plan", "approve", &id]).ok();
    let run = wait::until("the command's progress", || {
        Some(page(console, &path)).filter(|run| run.html().contains("<progress"))
    });
    assert!(
        run.shows(&["Recovery of shop Running", "start Running"])
            .reloads()
    );
    fs::remove_file(cluster.dir().join("hold")).unwrap();
    wait_for_run(cluster, "stopped");
    let run = page(console, &path).shows(&[
        "Recovery of shop Stopped",
        "start Failed",
        "status 3",
        &format!("holdfastctl plan resume {id} --skip start"),
    ]);
    assert!(run.reloads());
    // A command's job belongs to no source.
    let jobs = page(console, "/jobs").links();
    assert!(
        !jobs.iter().any(|link| link.contains("recovery-plan")),
        "{jobs:?}"
    );

    let _ = cluster.ctl(["plan", "resume", &id, "--skip", "start"]).ok();
    let run = page(console, &path).shows(&["Recovery of shop Succeeded", "start Skipped", "Target 1 h Met"]);
    assert!(!run.reloads());
    assert!(!page(console, "/plans").text().contains("Unfinished runs"));
}
