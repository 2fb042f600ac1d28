//! Undoes an incident in the web console.

use super::Shop;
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

fn undo_links(console: &Console) -> Vec<String> {
    let page = console.get(&format!("/source?source={SOURCE}&events=1"));
    let links = page.shows(&["shop.public.users"]).links().into_iter();
    links.filter(|link| link.contains("/undo?")).collect()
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

    // A user without the data keys gets no preview.
    let viewer = Console::start_for_new_user(cluster, "viewer", &["--role", "viewer"]);
    let fields = [("source", SOURCE), ("event", &event), ("into", &url)];
    let (page, address) = settled(&viewer, viewer.post("/undo/preview", &fields));
    let _ = page.shows(&["Not permitted"]);
    let _ = viewer.post(&format!("{address}/start"), &[]).expect(409);

    // A conflict prevents the confirmation.
    let (page, address) = settled(&console, console.submit(&form, &[("into", &url)]));
    let page = page.shows(&["Nothing was changed, because of 1 conflict"]);
    let _ = console.post(&format!("{address}/start"), &[]).expect(409);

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
    let _ = console.post(&format!("{address}/start"), &[]).expect(409);
    shop.world.archive_all();
    // The conflict remains, so the event can still be undone.
    let page = console.get(&format!("/source?source={SOURCE}&events=1"));
    let _ = page.shows(&["partly undone"]);
    assert_eq!(undo_links(&console), links);
}
