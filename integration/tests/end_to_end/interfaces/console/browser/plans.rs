//! An operator reads a drill report and follows a recovery.

use crate::interfaces::console::plans::{add_shop, wait_for_run};
use holdfast_integration::harness::{Cluster, browser::Browser, console::Console};

#[test]
#[ignore = "needs chromium and chromedriver; integration/run.sh --long runs it"]
fn an_operator_reads_a_report_and_watches_a_run() {
    let mut cluster = Cluster::start();
    add_shop(&mut cluster, "at the standby site");
    for verb in ["check", "drill", "drill"] {
        let _ = cluster.ctl(["plan", verb, "shop"]).ok();
    }
    let (console, browser) = (Console::start(&cluster), Browser::start());
    browser.open(&console.link());
    browser.press("Recovery plans");
    browser.wait_for("//tbody/tr[contains(., 'Ready') and contains(., 'Passed')]");
    browser.capture("plans");
    browser.press("shop");
    browser.wait_for_text("Drill reports");
    browser.capture("plan");
    browser.press("Drill of shop");
    browser.press("Show the report");
    browser.wait_for_text("Earlier drills");
    browser.capture("drill-report");

    let _ = cluster.ctl(["plan", "run", "shop", "--detach"]).ok();
    wait_for_run(&cluster, "waiting");
    browser.press("Recovery plans");
    browser.press("Recovery of shop");
    browser.wait_for("//h1[contains(., 'Waiting for approval')]");
    browser.capture_paused("run-waiting");
    // The page shows the change without being reloaded by the operator.
    let _ = cluster.ctl(["plan", "approve", "shop"]).ok();
    browser.wait_for("//h1[contains(., 'Stopped')]");
    browser.capture_paused("run-stopped");
}
