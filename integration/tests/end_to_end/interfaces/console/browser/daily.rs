//! An administrator puts deleted files back, manages a notification channel, loses a host, asks for weaker retention,
//! and uses the menu of a narrow window.

use super::{
    hosts,
    monitor::{ENTER, TAB},
    restore::{open_source, preview_and_restore},
    roles, undo,
};
use holdfast_integration::{
    harness::{
        Cluster, Receiver,
        browser::{Browser, NARROW, WIDTH},
        console::Console,
    },
    wait,
};
use std::{ffi::OsStr, fs, os::unix::ffi::OsStrExt as _, path::Path};

#[test]
#[ignore = "needs chromium and chromedriver; integration/run.sh --long runs it"]
fn an_administrator_puts_a_file_back_and_adds_a_channel() {
    let mut cluster = Cluster::start();
    // The agent allows restores below this directory.
    let root = cluster.dir().join("agent-restores/uploads");
    let photos = root.with_file_name("photos");
    // This name is not UTF-8.
    let file = root.join(OsStr::from_bytes(b"logo-caf\xe9.png"));
    let sibling = root.join("banner.png");
    fs::create_dir_all(&root).unwrap();
    fs::create_dir_all(&photos).unwrap();
    fs::write(&file, "image").unwrap();
    fs::write(&sibling, "banner").unwrap();
    cluster.add_agent("web1", &[&root, &photos]);
    cluster.apply_source("web1/uploads", &root);
    let _ = cluster.backup("web1/uploads").ok();
    fs::remove_file(&file).unwrap();
    fs::remove_file(&sibling).unwrap();
    let (console, browser) = (Console::start(&cluster), Browser::start());
    the_narrow_layout_works_by_keyboard(&browser, &console);

    browser.press("Restores");
    browser.press("Find a file to put back");
    browser.fill("name", " logo ");
    browser.press("Search");
    browser.press("Restore");
    browser.wait_for_text("Original directory");
    preview_and_restore(&browser, "put-back");
    assert_eq!(fs::read_to_string(&file).unwrap(), "image");
    assert!(!sibling.exists());
    // Later backups would otherwise report the loss of half of the files.
    fs::write(&sibling, "banner").unwrap();
    a_dry_run_is_labelled_and_a_restore_is_no_problem(&browser);
    browser.press("Restores");
    browser.wait_for("//section[.//h2='Started in this console']//td[@data-label='State'][.='Succeeded']");
    browser.capture("restores");
    browser.press("Restore all of it");
    browser.click("//option[.='Agent web1']");
    browser.fill("to", cluster.dir().join("outside").to_str().unwrap());
    browser.press("Preview restore");
    browser.wait_for_text("Host web1 refuses this restore");
    browser.capture("restore-refused");

    manage_a_channel(&browser);
    the_zone_of_the_browser_applies(&browser);
    a_long_name_fits_the_tables(&cluster, &browser, &root);
    a_double_click_submits_once(&browser);
    a_reload_keeps_the_filter_and_open_lists(&browser);
    undo::deleted_files_are_undone(&cluster, &browser, &photos);
    hosts::a_host_is_lost(&mut cluster, &browser);
    roles::retention_needs_a_second_administrator(&cluster, &browser, &console, &root);
}

fn a_dry_run_is_labelled_and_a_restore_is_no_problem(browser: &Browser) {
    browser.press("Jobs");
    browser.wait_for("//tr[td[1]='Dry run'][not(contains(td[@data-label='Size'], 'B'))]");
    browser.wait_for("//tbody[count(tr[td[1]='Restore']) = 1]");
    browser.press("Problems");
    browser.wait_for("//a[@aria-current][.='Problems']");
    browser.assert_absent("//tr[td[1]='Restore' or td[1]='Dry run']");
}

fn the_zone_of_the_browser_applies(browser: &Browser) {
    browser.set_time_zone("Asia/Tokyo");
    browser.press("Jobs");
    browser.wait_for("//footer[contains(., 'JST')]");
    // A chosen zone takes precedence until it is cleared.
    for (current, chosen, abbreviation) in [("Asia/Tokyo", "UTC", "UTC"), ("UTC", "", "JST")] {
        browser.press(current);
        browser.fill("zone", chosen);
        browser.press("Save");
        browser.wait_for(&format!(
            "//main[.//h1='Jobs']/footer[contains(., '{abbreviation}')]"
        ));
    }
}

fn a_long_name_fits_the_tables(cluster: &Cluster, browser: &Browser, root: &Path) {
    let source = format!("web1/{}", "w".repeat(60));
    cluster.apply_source(&source, root);
    let _ = cluster.backup(&source).ok();
    let fits = "[...document.querySelectorAll('.scroll')].every(box => box.scrollWidth <= box.clientWidth)";
    for label in ["Jobs", "Audit log"] {
        browser.press(label);
        browser.wait_for(&format!("//main[.//h1='{label}']//td[contains(., '{source}')]"));
        assert_eq!(browser.evaluate(fits), true, "{label}");
    }
    let object_width = browser.evaluate("document.querySelector('td[data-label=Object]').clientWidth");
    assert!(object_width.as_u64().unwrap() > WIDTH / 3, "{object_width}");
}

/// A second submission of "Back up now" would be refused, because the backup is running.
fn a_double_click_submits_once(browser: &Browser) {
    open_source(browser, "web1/uploads");
    let double_click = "(form => [1, 2].map(() => form.dispatchEvent(\
        new SubmitEvent('submit', { bubbles: true, cancelable: true }))))\
        (document.querySelector('form[action$=backup]'))";
    assert_eq!(browser.evaluate(double_click), serde_json::json!([true, false]));
}

fn a_reload_keeps_the_filter_and_open_lists(browser: &Browser) {
    browser.press("Overview");
    browser.wait_for("//h1[.='Overview']");
    browser.fill("q", "upl");
    browser.evaluate(
        "(document.querySelectorAll('details').forEach(list => list.open = true), \
         document.body.id = 'old', setTimeout(() => location.reload()))",
    );
    browser.wait_for("//body[not(@id)]//footer");
    let is_kept = "document.activeElement.value == 'upl' && !document.querySelector('details:not([open])')";
    wait::until("the restored filter", || {
        (browser.evaluate(is_kept) == true).then_some(())
    });
}

fn the_narrow_layout_works_by_keyboard(browser: &Browser, console: &Console) {
    browser.set_width(NARROW);
    browser.open(&console.link());
    let is_on_first_screen = "document.querySelector('tbody').getBoundingClientRect().top < innerHeight";
    assert_eq!(browser.evaluate(is_on_first_screen), true);
    // The menu button follows the skip link and the logo. Hosts is the menu's second entry.
    for key in [TAB, TAB, TAB, ENTER, TAB, TAB] {
        browser.key(key);
    }
    assert_eq!(
        browser.evaluate("getComputedStyle(document.activeElement).outlineStyle"),
        "solid"
    );
    browser.key(ENTER);
    browser.wait_for("//h1[.='Hosts']");
    browser.set_width(WIDTH);
}

fn manage_a_channel(browser: &Browser) {
    let receiver = Receiver::start();
    browser.press("Notifications");
    browser.press("Add a channel");
    browser.wait_for_text("Mail server");
    browser.capture("channel-form");
    browser.press("Slack");
    browser.fill("url", &receiver.url("/hook"));
    browser.fill("name", "ops");
    browser.press("Test and save");
    browser.wait_for_text("Channel ops was saved");
    browser.press("Test");
    browser.wait_for_text("accepted the test message");
    browser.capture("channels");
    browser.press("Remove");
    browser.wait_for_text("Remove channel ops?");
    browser.capture("channel-removal");
    browser.press("Remove channel");
    browser.wait_for_text("No channels yet");
}
