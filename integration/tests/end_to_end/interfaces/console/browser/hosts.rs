//! Steps in which a host loses its directories, disconnects and is deleted.

use super::restore::open_source;
use holdfast_integration::harness::{Cluster, browser::Browser};
use std::fs;

/// Its name ends with that of `web1`.
const HOST: &str = "oldweb1";

pub(super) fn a_host_is_lost(cluster: &mut Cluster, browser: &Browser) {
    let allowed = cluster.dir().join(HOST);
    let root = allowed.join("data");
    fs::create_dir_all(&root).unwrap();
    fs::write(root.join("file"), "content").unwrap();
    cluster.add_agent(HOST, &[&allowed]);
    let source = format!("{HOST}/data");
    cluster.apply_source(&source, &root);
    let _ = cluster.backup(&source).ok();
    a_filter_names_a_complete_host(browser);
    a_missing_permission_is_named(browser, &source);

    fs::remove_dir_all(&root).unwrap();
    open_source(browser, &source);
    browser.press("Back up now");
    browser.wait_for("//h1[contains(., 'Failed')]");
    open_source(browser, &source);
    browser.wait_for("//h1[contains(., 'At risk')]");

    for name in ["a", "b", "c"] {
        let source = format!("{HOST}/{name}");
        cluster.apply_source(&source, &allowed.join(name));
        assert_ne!(cluster.backup(&source).code, 0);
    }
    browser.press("Overview");
    browser.wait_for(&format!(
        "//section[@role='status']/div/ul[count(li[contains(., '{HOST}/')]) >= 4]"
    ));

    cluster.kill_agent(HOST);
    cluster.stop_controller();
    cluster.start_controller(None);
    cluster.wait_ready();
    cluster.wait_connected("web1");
    browser.press("Hosts");
    browser.reload_until(
        &format!("//tr[td[1]='{HOST}']//small[starts-with(., 'Last seen')][not(contains(., '–'))]"),
        || {},
    );
    a_deleted_host_can_be_recovered(cluster, browser);
}

fn a_filter_names_a_complete_host(browser: &Browser) {
    browser.press("Overview");
    browser.wait_for(&format!("//tbody//a[.='{HOST}/data']"));
    browser.fill("q", "web1/");
    browser.press("Filter");
    browser.wait_for(&format!(
        "//tbody[.//a='web1/uploads'][not(contains(., '{HOST}'))]"
    ));
}

/// The host does not allow restores to the source's directory.
fn a_missing_permission_is_named(browser: &Browser, source: &str) {
    open_source(browser, source);
    browser.press("Restore");
    browser.press("To the original location");
    browser.wait_for("//a[@aria-current][.='To the original location']");
    browser.press("Preview restore");
    browser
        .wait_for("//section[@role='alert']//pre[contains(., 'protect files --name data --allow-in-place')]");
}

fn a_deleted_host_can_be_recovered(cluster: &Cluster, browser: &Browser) {
    let _ = cluster.ctl(["delete", "agent", HOST, "--yes"]).ok();
    browser.press("Hosts");
    browser.press(&format!("Recover {HOST}"));
    browser.fill("omit", "a, b, c");
    browser.click("//input[@name='accept_suspect']");
    browser.press("Preview again");
    browser.wait_for("//pre[contains(., '--omit a --omit b --omit c --accept-suspect')]");
}
