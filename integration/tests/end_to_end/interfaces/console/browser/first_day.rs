//! An administrator adds a host, configures a source, a policy and a store, restores Redis to a chosen time, and undoes
//! its flush.

use super::{
    super::{
        kinds::{ZONE, recoverable_time},
        restore::path_str,
        settings::join,
    },
    restore::{open_source, preview_and_restore},
    undo,
};
use holdfast_integration::{
    harness::{Cluster, Options, browser::Browser, console::Console, http_mock, redis::Server},
    wait,
};
use std::fs;

const SOURCE: &str = "cache1/sessions";

#[test]
#[ignore = "needs chromium and chromedriver; integration/run.sh --long runs it"]
fn an_administrator_adds_a_host_and_restores_redis() {
    let mut cluster = Cluster::start_with(Options {
        discovery: true,
        ..Options::default()
    });
    let server = Server::start(&cluster.dir().join("redis"), "");
    let (console, browser) = (Console::start(&cluster), Browser::start());
    browser.open(&console.link());
    browser.press("UTC");
    browser.fill("zone", ZONE);
    browser.capture("zone");
    browser.press("Save");

    browser.press("Add a host");
    browser.fill("name", "cache1");
    browser.click("//input[@name='allow_protect']");
    browser.capture("host-form");
    browser.press("Create token");
    let token = browser.evaluate("document.getElementById('token').textContent");
    browser.capture("host-token");
    let section = format!("[redis.sessions]\nurl = '{}'", server.url);
    join(
        &mut cluster,
        "cache1",
        token.as_str().unwrap(),
        &server.dir,
        &section,
    );

    browser.press("Show hosts");
    browser.press("Unprotected data");
    browser.wait_for_text("protect redis");
    browser.capture("discovery");
    browser.press("Overview");
    browser.wait_for_text("Not covered by any source");
    browser.capture("overview-unprotected");
    browser.press("New source");
    browser.press("Redis");
    browser.click("//input[@name='redis.continuous']");
    browser.fill("name", "sessions");
    preview_and_apply(&browser, "new-source");

    recoverable_time(&cluster, SOURCE);
    server.run("SET cart full");
    let time = recoverable_time(&cluster, SOURCE);
    server.run("FLUSHALL");
    recoverable_time(&cluster, SOURCE);
    open_source(&browser, SOURCE);
    browser.capture("source-redis");
    browser.press("Restore");
    for (tab, name) in [
        ("To the original location", "original"),
        ("Into a running server", "server"),
        ("To a directory", "directory"),
    ] {
        browser.press(tab);
        browser.wait_for(&format!("//a[@aria-current][.='{tab}']"));
        browser.capture(&format!("redis-{name}"));
    }
    let target = cluster.dir().join("restored");
    browser.click("//input[@name='until'][@value='time']");
    browser.fill("at", &time);
    browser.fill("to", path_str(&target));
    preview_and_restore(&browser, "redis");
    assert_eq!(Server::start(&target, "").query::<String>("GET cart"), "full");

    a_refused_restore_of_keys_points_to_undo(&browser, &time);
    undo::a_flush_is_undone(&browser, SOURCE, &server);
    assert_eq!(server.query::<String>("GET cart"), "full");

    configure_copies_and_retention(&cluster, &browser);
    a_refusal_of_bucket_keys_names_no_file(&browser);
    a_user_that_cannot_write_is_pointed_to_undo(&mut cluster, &browser, &server, &time);
}

fn a_refused_restore_of_keys_points_to_undo(browser: &Browser, time: &str) {
    open_source(browser, SOURCE);
    browser.press("Restore");
    browser.press("Into a running server");
    // Errors name these options, so the form must name them too.
    for (field, option) in [("into", "--into"), ("replace", "--replace")] {
        browser.wait_for(&format!("//label[input/@name='{field}']//code[.='{option}']"));
    }
    browser.click("//input[@name='until'][@value='time']");
    browser.fill("at", time);
    browser.fill("keys", "*");
    browser.click("//option[.='Agent cache1']");
    browser.fill("into", "sessions");
    browser.press("Preview restore");
    browser.wait_for_text("to revert a flush, use Undo");
}

/// `allow_restore` is set as advised, but the server's user is like the one that `protect` creates.
fn a_user_that_cannot_write_is_pointed_to_undo(
    cluster: &mut Cluster,
    browser: &Browser,
    server: &Server,
    time: &str,
) {
    const AGENT: &str = "cache1";
    const SECTION: &str = "[redis.sessions]";
    cluster.kill_agent(AGENT);
    wait::until("the agent to disconnect", || {
        (!cluster.is_connected(AGENT)).then_some(())
    });
    let (config, scratch) = (&cluster.agent(AGENT).config, cluster.dir().join("scratch"));
    let text = fs::read_to_string(config).unwrap();
    let text = text.replace(SECTION, &format!("{SECTION}\nallow_restore = true"));
    fs::write(config, format!("scratch = {scratch:?}\n{text}")).unwrap();
    server.run("ACL SETUSER default -@all +info +psync +replconf +acl|list +config|get");
    cluster.start_agent(AGENT, None);
    cluster.wait_connected(AGENT);

    a_refused_restore_of_keys_points_to_undo(browser, time);
    browser.wait_for("//section[@role='alert']//p[contains(., 'NOPERM')][contains(., 'use Undo')]");
}

/// The form takes the keys themselves, so its user has no credentials file.
fn a_refusal_of_bucket_keys_names_no_file(browser: &Browser) {
    let port = http_mock::serve(|_| {
        let refusal = http_mock::response(403, "<Error><Code>InvalidAccessKeyId</Code></Error>");
        http_mock::with_header(refusal, "x-amz-request-id: 1")
    });
    browser.press("Settings");
    browser.press("New store");
    browser.press("S3");
    browser.wait_for_text("Secret access key");
    browser.fill("name", "offsite");
    browser.fill("location", "s3://backups/holdfast");
    browser.fill("endpoint", &format!("http://127.0.0.1:{port}"));
    browser.fill("region", "us-east-1");
    browser.fill("access_key_id", "unknown");
    browser.fill("secret", "d3Jvbmch");
    browser.press("Preview change");
    browser.wait_for("//*[@role='alert'][contains(., 'check the keys')]");
    browser.assert_absent("//main[contains(., 'credentials file')]");
}

fn configure_copies_and_retention(cluster: &Cluster, browser: &Browser) {
    let disk = cluster.dir().join("second-disk");
    fs::create_dir(&disk).unwrap();
    browser.press("Settings");
    browser.press("New store");
    browser.press("S3");
    browser.wait_for_text("Secret access key");
    browser.capture("bucket-form");
    browser.press("Directory");
    browser.wait_for_text("Removable");
    browser.fill("name", "annex");
    browser.fill("location", path_str(&disk));
    preview_and_apply(browser, "store");
    browser.press("Show store");
    browser.wait_for_text("Secondary stores");
    browser.capture("settings");
    browser.press("Edit");
    browser.fill("keep.daily", "7");
    browser.capture("policy-form");
    browser.press("Edit as YAML");
    browser.wait_for("//textarea[contains(., 'daily: 7')]");
    preview_and_apply(browser, "policy-yaml");
}

fn preview_and_apply(browser: &Browser, name: &str) {
    browser.capture(&format!("{name}-form"));
    browser.press("Preview change");
    browser.wait_for("//pre/ins");
    browser.capture(&format!("{name}-preview"));
    browser.press("Apply change");
    browser.wait_for_text("The change was applied");
    browser.capture(&format!("{name}-result"));
}
