//! An operator restores an older version of a file, a directory, and a database as of a chosen time, and undoes an
//! accident.

use super::undo;
use holdfast_integration::{
    harness::{Archiving, Cluster, Server, archiving::SOURCE, browser::Browser, console::Console},
    tree, wait,
};
use std::fs;

/// The file that the search finds. Its name would be markup if it were not escaped.
const REPORT: &str = "budget <draft> 2026.csv";

#[test]
#[ignore = "needs chromium and chromedriver; integration/run.sh --long runs it"]
fn an_operator_restores_a_file_a_directory_and_a_database() {
    let mut database = Archiving::start("");
    let (console, browser) = (Console::start(&database.cluster), Browser::start());
    browser.open(&console.link());
    restore_files(&mut database.cluster, &browser);
    undo::two_tables_are_undone_one_at_a_time(&database, &browser);
    recover_database(&database, &browser);
    an_overlapping_source_can_be_omitted(&database, &browser);
}

pub(super) fn open_source(browser: &Browser, source: &str) {
    browser.press("Overview");
    browser.wait_for("//h1[.='Overview']");
    browser.press(source);
    browser.wait_for_text("Snapshots and retention");
}

/// Submits the form that is open, confirms its preview and waits for the result.
pub(super) fn preview_and_restore(browser: &Browser, name: &str) {
    browser.capture(&format!("{name}-form"));
    browser.press("Preview restore");
    browser.wait_for("//pre[starts-with(., 'holdfastctl ')]");
    browser.capture(&format!("{name}-preview"));
    browser.press("Start restore");
    browser.wait_for_text("Restore succeeded");
    browser.capture(&format!("{name}-result"));
}

fn restore_files(cluster: &mut Cluster, browser: &Browser) {
    let root = cluster.dir().join("shared");
    let finance = root.join("finance");
    fs::create_dir_all(finance.join("invoices")).unwrap();
    for (name, len) in [
        ("invoices/0001.pdf", 48_000),
        ("ledger.ods", 910_000),
        ("notes.txt", 700),
    ] {
        fs::write(
            finance.join(name),
            name.bytes().cycle().take(len).collect::<Vec<_>>(),
        )
        .unwrap();
    }
    cluster.add_agent("files1", &[&root]);
    cluster.apply_source("files1/shared", &root);
    for content in ["first version\n", "second, longer version\n"] {
        fs::write(finance.join(REPORT), content).unwrap();
        let _ = cluster.backup("files1/shared").ok();
    }

    open_source(browser, "files1/shared");
    browser.press("Browse files");
    browser.fill("name", "budget");
    browser.press("Search");
    browser.wait_for_text("1 matching path");
    browser.capture("search");
    browser.click(&format!("//tbody//a[contains(., '{REPORT}')]"));
    browser.wait_for_text("Versions of");
    browser.capture("versions");
    browser.click("//tbody/tr[2]//a[normalize-space()='Download']");
    let downloaded = wait::until("the download", || {
        let mut files = fs::read_dir(browser.downloads())
            .ok()?
            .flatten()
            .map(|entry| entry.path());
        let content = fs::read_to_string(
            files.find(|path| path.extension().is_some_and(|extension| extension == "csv"))?,
        );
        content.ok().filter(|content| !content.is_empty())
    });
    assert_eq!(downloaded, "first version\n");

    browser.press("finance");
    browser.wait_for_text("ledger.ods");
    browser.capture("files");
    browser.press("Download as .tar.gz");
    wait::until("the archive", || {
        browser.downloads().join("finance.tar.gz").exists().then_some(())
    });
    browser.press("Restore this directory");
    browser.press("To a directory");
    browser.wait_for_text("Target directory");
    let target = cluster.dir().join("restored");
    browser.fill("to", &format!(" {} ", target.display()));
    preview_and_restore(browser, "restore");
    tree::assert_same(
        "the restored directory",
        &tree::read(&finance),
        &tree::read(&target),
    );
}

/// A file source inside the data directory prevents the host's recovery until it is omitted.
fn an_overlapping_source_can_be_omitted(database: &Archiving, browser: &Browser) {
    const NOTES: &str = "db1/notes";
    let root = database.server.data().join("notes");
    fs::create_dir(&root).unwrap();
    fs::write(root.join("file"), "content").unwrap();
    database.cluster.apply_source(NOTES, &root);
    let _ = database.cluster.backup(NOTES).ok();

    browser.press("Hosts");
    browser.click("//a[@aria-label='Recover db1']");
    browser.wait_for_text(&format!("{SOURCE} and {NOTES} both have data in"));
    browser.wait_for_text(&format!("add --omit {SOURCE} or --omit {NOTES}"));
    browser.wait_for("//label[input/@name='omit']//code[.='--omit']");
    browser.fill("omit", NOTES);
    browser.press("Preview again");
    browser.wait_for(&format!("//pre[contains(., 'host recover db1 --omit {NOTES}')]"));
    browser.wait_for(&format!("//tbody[count(tr) = 1]/tr[td[1]='{SOURCE}']"));
}

fn recover_database(database: &Archiving, browser: &Browser) {
    let server = &database.server;
    server.execute("CREATE TABLE orders (id int)");
    database.archive_all();
    let _ = database.cluster.backup(SOURCE).ok();
    server.execute("INSERT INTO orders SELECT generate_series(1, 100)");
    // The target time is after this commit and the end of the backup, and before the deletion.
    database.archive_all();
    let time = server
        .query("SELECT to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US') || ' UTC'");
    server.execute("DELETE FROM orders");
    database.archive_all();

    open_source(browser, SOURCE);
    browser.wait_for("//*[@class='archived']");
    // The period starts at the older of the two snapshots.
    browser.wait_for("//*[@class='recoverable'][@x = (//*[@class='complete'])[1]/@cx]");
    browser.capture("source-postgresql");
    browser.press("Restore");
    // The server's user cannot enter the home directory of root.
    if rustix::process::geteuid().is_root() {
        browser
            .wait_for("//input[@name='proposed_local'][starts-with(@value, '/var/lib/holdfast-restore/')]");
    }
    let target = database.path("recovered");
    browser.click("//input[@name='until'][@value='time']");
    browser.fill("at", &time);
    browser.fill("to", target.to_str().unwrap());
    preview_and_restore(browser, "recovery");

    let mut recovered = Server::at(&target, &database.path("recovered.socket"));
    recovered.start();
    wait::until("the end of recovery", || {
        (recovered.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    assert_eq!(recovered.number("SELECT count(*) FROM orders"), 100);
    assert_eq!(server.number("SELECT count(*) FROM orders"), 0);
}
