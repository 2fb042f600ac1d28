//! Steps that undo an accident in PostgreSQL, in Redis and in files, and find its mark on the source's page.

use super::restore::open_source;
use holdfast_integration::harness::{Archiving, Cluster, archiving::SOURCE, browser::Browser, redis};
use std::{fs, path::Path};

const UNDO_LINK: &str = "//section[@id='events']//a[.='Undo']";
const UNDONE: &str = "//section[@id='events']//td[starts-with(., 'undone at')]";
const PARTLY_UNDONE: &str = "//section[@id='events']//td[starts-with(., 'partly undone at')]";

pub(super) fn two_tables_are_undone_one_at_a_time(database: &Archiving, browser: &Browser) {
    let server = &database.server;
    for table in ["carts", "users"] {
        server.execute(&format!(
            "CREATE TABLE {table} (id int PRIMARY KEY); INSERT INTO {table} SELECT generate_series(1, 1500)"
        ));
    }
    database.archive_all();
    let _ = database.cluster.backup(SOURCE).ok();
    server.execute("BEGIN; DELETE FROM carts; DELETE FROM users; COMMIT");
    database.archive_all();

    search_events(browser, SOURCE);
    let printed_time = browser.evaluate("document.querySelector('#events tbody span').textContent");
    browser.click(UNDO_LINK);
    browser.wait_for("//main//form[count(.//label[not(ancestor::details)]) = 2]");
    browser.fill("into", &server.connection());
    browser.click("//summary[.='More options']");
    // The range is checked only after its time has been accepted.
    browser.fill("from", printed_time.as_str().unwrap());
    browser.press("Preview undo");
    browser.wait_for_text("a range needs both");
    browser.fill("from", "");
    browser.fill("skip_tables", "public.carts");
    preview_and_confirm(browser);
    database.archive_all();

    search_events(browser, SOURCE);
    browser.wait_for(PARTLY_UNDONE);
    browser.click(UNDO_LINK);
    browser.fill("into", &server.connection());
    preview_and_confirm(browser);
    database.archive_all();
    the_event_is_marked(browser, SOURCE);
    assert_eq!(
        server.number("SELECT count(*) FROM carts JOIN users USING (id)"),
        1500
    );
}

/// The source's stream contains one flush.
pub(super) fn a_flush_is_undone(browser: &Browser, source: &str, server: &redis::Server) {
    search_events(browser, source);
    browser.click(UNDO_LINK);
    browser.fill("into", &server.url);
    preview_and_confirm(browser);
    the_event_is_marked(browser, source);
}

/// The agent `web1` may read `root`, and restore to it.
pub(super) fn deleted_files_are_undone(cluster: &Cluster, browser: &Browser, root: &Path) {
    const PHOTOS: &str = "web1/photos";
    let files = Vec::from_iter((0..20).map(|number| root.join(number.to_string())));
    files.iter().for_each(|file| fs::write(file, "photo").unwrap());
    cluster.apply_source(PHOTOS, root);
    let _ = cluster.backup(PHOTOS).ok();
    files[1..].iter().for_each(|file| fs::remove_file(file).unwrap());
    // This backup reports the loss.
    let _ = cluster.backup(PHOTOS);

    search_events(browser, PHOTOS);
    browser.click(UNDO_LINK);
    preview_and_confirm(browser);
    assert!(files.iter().all(|file| file.exists()));
    the_event_is_marked(browser, PHOTOS);

    browser.press("Restores");
    browser.wait_for("//tr[td[1]='Undo 1'][td[@data-label='State']='Undone']");
    browser.press("Jobs");
    browser.wait_for("//tr[td[1]='Undo preview'][not(contains(td[@data-label='Size'], 'B'))]");
    browser.click("//td/a[.='Undo']");
    browser.wait_for("//section[.//h2='Changes']//td[@data-label='Restored'][.='19']");
    browser.assert_absent("//main[contains(., '[19,')]");
}

fn search_events(browser: &Browser, source: &str) {
    open_source(browser, source);
    browser.press("Search 24 hours");
    browser.wait_for("//section[@id='events']//tbody");
}

fn preview_and_confirm(browser: &Browser) {
    browser.press("Preview undo");
    browser.press("Confirm undo");
    browser.wait_for_text("The event was undone");
}

fn the_event_is_marked(browser: &Browser, source: &str) {
    search_events(browser, source);
    browser.reload_until(UNDONE, || {});
    browser.assert_absent(UNDO_LINK);
}
