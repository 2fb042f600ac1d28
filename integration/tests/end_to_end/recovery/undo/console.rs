//! Undoes an incident in the web console.

use super::{Shop, allow_undo};
use holdfast_integration::{
    harness::{
        archiving::SOURCE,
        console::{Console, Response},
    },
    wait,
};

/// Follows the answer to a form, and waits until its work has finished. Returns the page and its address.
fn settled(console: &Console, answer: Response) -> (Response, String) {
    let address = answer.expect(303).header("location").unwrap().to_owned();
    let page = wait::until("the end of the work", || {
        Some(console.get(&address).expect(200)).filter(|page| !page.html().contains("<progress"))
    });
    (page, address)
}

/// Confirms a preview, and returns the next page without waiting for any work.
fn confirm(console: &Console, address: &str) -> Response {
    console.follow(console.post(&format!("{address}/start"), &[]))
}

fn undo_links(console: &Console) -> Vec<String> {
    let page = console.get(&format!("/source?source={SOURCE}&events=1"));
    let links = page.shows(&["shop.public.users"]).links().into_iter();
    links.filter(|link| link.contains("/undo?")).collect()
}

/// Presses the button of a partly undone event, fills in these fields, and confirms the preview.
fn undo_the_rest(console: &Console, fields: &[(&str, &str)]) {
    let form = console.get(&undo_links(console)[0]);
    let (page, _) = settled(console, console.submit(&form, fields));
    let preview = page.shows(&["Undo preview"]);
    let (page, _) = settled(console, console.submit(&preview, &[]));
    let _ = page.shows(&["The event was undone"]);
}

fn the_undo_is_listed_and_described(console: &Console) {
    let list = console.get("/restores");
    let links = list
        .shows(&["Started in this console", "Undo 1", "Undone"])
        .links();
    let newest = links.iter().find(|link| link.contains("/job?id=")).unwrap();
    let job = console.get(newest).shows(&["Undo of", "Changes Name Restored"]);
    assert!(!job.text().contains("is_committed"), "{}", job.text());
    let _ = console.get("/jobs").shows(&["Undo preview"]);
}

#[test]
fn an_incident_is_previewed_and_undone_once() {
    let shop = Shop::start(
        "CREATE TABLE users (id text PRIMARY KEY, name text);
         INSERT INTO users SELECT '<b>' || n, 'old' FROM generate_series(1, 1500) n",
    );
    let event = shop.accident("DELETE FROM users");
    shop.sql("INSERT INTO users VALUES ('<b>7', 'newcomer')");
    let (cluster, url) = (&shop.world.cluster, shop.url());
    let console = Console::start(cluster);
    let links = undo_links(&console);
    assert!(
        matches!(&links[..], [link] if link.ends_with(&event)),
        "{links:?}"
    );
    let form = console.get(&links[0]);

    // Only the server and "Skip conflicts" precede the folded options, which open for a refused time.
    let html = form.html();
    let (unfolded, _) = html.split_once("<details>").unwrap();
    assert_eq!(unfolded.matches("<label").count(), 2);
    let skipped_hour = [("from", "2027-03-28 02:30"), ("zone", "Europe/Berlin")];
    let refused = console.submit(&form, &skipped_hour).expect(400);
    assert!(
        refused
            .shows(&["does not exist"])
            .html()
            .contains("<details open>")
    );

    // A user without the data keys gets no preview.
    let viewer = Console::start_for_new_user(cluster, "viewer", &["--role", "viewer"]);
    let fields = [("source", SOURCE), ("event", &event), ("into", &url)];
    let (page, address) = settled(&viewer, viewer.post("/undo/preview", &fields));
    let _ = page.shows(&["Not permitted"]);
    let _ = confirm(&viewer, &address).shows(&["Not permitted"]);

    let refused = console.submit(&form, &[("password_file", "/password")]);
    let _ = refused.expect(400).shows(&["only if you enter a server"]);

    // A conflict prevents the confirmation.
    let (page, address) = settled(&console, console.submit(&form, &[("into", &url)]));
    let page = page.shows(&["Nothing was changed, because of 1 conflict"]);
    let _ = confirm(&console, &address).shows(&["Nothing was changed, because of 1 conflict"]);

    let (page, address) = settled(&console, console.submit(&page, &[("skip_conflicts", "on")]));
    let preview = page.shows(&[
        "Undo preview",
        "Reverts the mass delete in shop.public.users",
        "1,499",
        "<b>",
    ]);
    assert!(!preview.html().contains("<b>"));
    let command = preview.commands().concat();
    assert!(
        command.contains(&format!("undo {SOURCE} {event} --into ")) && command.ends_with("--skip-conflicts"),
        "{command}"
    );
    assert_eq!(shop.sql("SELECT count(*) FROM users"), "1");

    let (page, _) = settled(&console, console.submit(&preview, &[]));
    let file = cluster.dir().join(format!("undo-{event}.jsonl"));
    let _ = page.shows(&["undone, except for 1 conflict", file.to_str().unwrap()]);
    assert!(std::fs::read_to_string(file).unwrap().contains("newcomer"));
    assert_eq!(
        shop.sql("SELECT count(*), max(name) FILTER (WHERE id = '<b>7') FROM users"),
        "1500|newcomer"
    );
    let _ = confirm(&console, &address).shows(&["undone, except for 1 conflict"]);
    shop.world.archive_all();
    // The conflict remains, so the event can still be undone.
    let page = console.get(&format!("/source?source={SOURCE}&events=1"));
    let _ = page.shows(&["partly undone"]);
    let advice = cluster.ctl(["events", SOURCE]).ok().stderr;
    let expected = format!("next: holdfastctl undo {SOURCE} {event} --retry undo-{event}.jsonl --into URL\n");
    assert!(advice.contains(&expected), "{advice}");

    shop.sql("DELETE FROM users WHERE name = 'newcomer' OR id = '<b>8'");
    undo_the_rest(&console, &[("into", &url)]);
    assert_eq!(
        shop.sql("SELECT id, name FROM users WHERE id IN ('<b>7', '<b>8')"),
        "<b>7|old"
    );
}

#[test]
fn the_rest_of_an_undo_on_an_agent_follows_as_advised() {
    let mut shop = Shop::start(
        "CREATE TABLE users (id int PRIMARY KEY, name text);
         INSERT INTO users SELECT n, 'old' FROM generate_series(1, 1500) n",
    );
    let scratch = shop.world.path("scratch");
    shop.world
        .reconfigure(|text| format!("scratch = {scratch:?}\n{text}"));
    let event = shop.accident("DELETE FROM users");
    shop.sql("INSERT INTO users VALUES (1, 'newcomer'), (2, 'newcomer')");
    let cluster = &shop.world.cluster;
    allow_undo(cluster, SOURCE, &[]);
    let _ = cluster
        .ctl(["undo", SOURCE, &event, "--skip-conflicts", "--yes"])
        .ok();
    let first_rows = || shop.sql("SELECT string_agg(id || name, ' ' ORDER BY id) FROM users WHERE id <= 3");

    // The advised command undoes a resolved conflict, and keeps a later deletion.
    shop.sql("DELETE FROM users WHERE id IN (1, 3)");
    shop.world.archive_all();
    let advice = cluster.ctl(["events", SOURCE]).ok().stderr;
    let command = advice
        .lines()
        .find_map(|line| line.strip_prefix("next: holdfastctl "));
    let words = command.expect(&advice).split(' ');
    let _ = cluster.ctl(words.chain(["--skip-conflicts", "--yes"])).ok();
    assert_eq!(first_rows(), "1old 2newcomer");

    // The button undoes only the conflict that is left.
    shop.sql("DELETE FROM users WHERE id IN (1, 2)");
    shop.world.archive_all();
    let console = Console::start(cluster);
    undo_the_rest(&console, &[]);
    the_undo_is_listed_and_described(&console);
    assert_eq!(first_rows(), "2old");
    let events = shop.events(&[]);
    assert!(events[0]["undone_at"].is_string(), "{events:?}");
}
