//! An administrator puts a deleted file back, manages a notification channel, and uses the menu of a narrow window.

use super::{
    monitor::{ENTER, TAB},
    restore::preview_and_restore,
};
use holdfast_integration::harness::{
    Cluster, Receiver,
    browser::{Browser, NARROW, WIDTH},
    console::Console,
};
use std::fs;

#[test]
#[ignore = "needs chromium and chromedriver; integration/run.sh --long runs it"]
fn an_administrator_puts_a_file_back_and_adds_a_channel() {
    let mut cluster = Cluster::start();
    // The agent allows restores below this directory.
    let root = cluster.dir().join("agent-restores/uploads");
    let file = root.join("logo.png");
    fs::create_dir_all(&root).unwrap();
    fs::write(&file, "image").unwrap();
    cluster.add_agent("web1", &[&root]);
    cluster.apply_source("web1/uploads", &root);
    let _ = cluster.backup("web1/uploads").ok();
    fs::remove_file(&file).unwrap();
    let (console, browser) = (Console::start(&cluster), Browser::start());
    the_narrow_layout_works_by_keyboard(&browser, &console);

    browser.press("Restores");
    browser.press("Find a file to put back");
    browser.fill("name", "logo");
    browser.press("Search");
    browser.press("Restore");
    browser.wait_for_text("Original directory");
    preview_and_restore(&browser, "put-back");
    assert_eq!(fs::read_to_string(&file).unwrap(), "image");
    browser.press("Restores");
    browser.wait_for_text("Started in this console");
    browser.capture("restores");
    browser.press("Restore all of it");
    browser.click("//option[.='Agent web1']");
    browser.fill("to", cluster.dir().join("outside").to_str().unwrap());
    browser.press("Preview restore");
    browser.wait_for_text("Host web1 refuses this restore");
    browser.capture("restore-refused");

    manage_a_channel(&browser);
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
