//! Steps in which a role changes, and a second administrator rejects weaker retention.

use super::restore::open_source;
use holdfast_integration::harness::{
    Cluster,
    browser::Browser,
    console::{Console, change_role},
    source_document,
};
use std::path::Path;

const SOURCE: &str = "web1/kept";
const DELETIONS: &str =
    "//tr[td[1]/strong='web1/kept'][.//summary='2 snapshots'][td[@data-label='Retained']='3']";

/// `admin` is the console that the browser has open. The agent `web1` may read `root`.
pub(super) fn retention_needs_a_second_administrator(
    cluster: &Cluster,
    browser: &Browser,
    admin: &Console,
    root: &Path,
) {
    let policy = "kind: Policy\nname: kept\nkeep: {last: 50, manual: true}\n";
    let source = source_document(SOURCE, root, &[]);
    cluster.apply(&format!("{policy}---\n{source}policy: kept\n"));
    for _ in 0..5 {
        let _ = cluster.backup(SOURCE).ok();
    }
    let second = Console::start_for_new_user(cluster, "robin", &["--role", "viewer"]);
    let viewer = Console::start_for_new_user(cluster, "vera", &["--role", "viewer"]);
    browser.open(&second.link());
    a_changed_role_takes_effect(cluster, browser);
    let _ = cluster.ctl(["approve", "--enable"]).ok();

    return_to(browser, admin);
    browser.press("Settings");
    browser.wait_for("//tr[td[1]/strong='standard'][contains(., 'all manual backups')]");
    browser.click("//a[@aria-label='Edit policy kept']");
    browser.fill("keep.last", "1");
    browser.press("Preview change");
    browser.wait_for_text("at least 3 snapshots");
    the_deletions_are_listed(browser);
    browser.capture("retention-preview");
    browser.press("Apply change");
    browser.wait_for_text("Approval required");

    browser.open(&viewer.link());
    browser.press("Approvals");
    browser.wait_for("//h1[.='Approvals']");
    browser.assert_absent("//main//button");

    return_to(browser, &second);
    browser.press("Approvals");
    browser.wait_for("//pre[del[contains(., 'last: 50')]][ins[contains(., 'last: 1')]]");
    the_deletions_are_listed(browser);
    browser.press("Reject");
    browser.wait_for_text("No open requests");

    return_to(browser, admin);
    browser.wait_for_text("was rejected by user/robin");
}

/// The browser has the console of the viewer `robin` open, who then becomes an administrator.
fn a_changed_role_takes_effect(cluster: &Cluster, browser: &Browser) {
    open_source(browser, SOURCE);
    browser.assert_absent("//main//button | //main//a[contains(@class, 'button')]");
    change_role(cluster, "robin", "admin");
    browser.press("Reload");
    browser.wait_for("//button[contains(., 'Back up now')]");
}

fn the_deletions_are_listed(browser: &Browser) {
    browser.wait_for(DELETIONS);
    browser.assert_absent("//main[contains(., 'may delete snapshots')]");
}

/// Opens a console to which the browser has signed in.
fn return_to(browser: &Browser, console: &Console) {
    browser.open(&format!("http://{}{}/", console.address, console.base));
}
