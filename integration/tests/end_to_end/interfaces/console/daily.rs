//! The console manages notification channels, describes schedules in words, and can stop reloading its pages.

use super::pages::page;
use holdfast_integration::harness::{Cluster, Receiver, console::Console};

/// The secret part of a webhook's URL, and its signing key.
const PATH: &str = "/hook-7f3a9c";
const KEY: &str = "key-51d0be-long-enough-to-sign-with";

#[test]
fn channels_schedules_and_reloads_are_managed() {
    let cluster = Cluster::start();
    let mut console = Console::start(&cluster);
    channels_are_added_tested_and_removed(&cluster, &console);
    a_schedule_is_shown_in_words(&console);

    assert!(console.get("/").reloads());
    let chosen = console.post("/reload", &[("reload", "false")]).expect(303);
    let cookie = chosen.header("set-cookie").unwrap().split(';').next().unwrap();
    console.cookie += &format!("; {cookie}");
    assert!(!console.get("/").expect(200).reloads());
}

fn channels_are_added_tested_and_removed(cluster: &Cluster, console: &Console) {
    let receiver = Receiver::start();
    let url = receiver.url(PATH);
    let listed = || cluster.ctl(["notify", "list", "-o", "name"]).ok().text();
    let _ = page(console, "/channels").shows(&["No channels yet"]);
    let form = page(console, "/channels/add?method=generic");
    let add = |url: &str| console.submit(&form, &[("name", "ops"), ("url", url), ("secret", KEY)]);

    let refused = add(&url.replace("http:", "ftp:"))
        .expect(400)
        .shows(&["must start with"]);
    assert_eq!([refused.field("name"), listed()], ["ops", ""]);
    let added = add(&url).expect(200).shows(&[
        "Channel ops was saved",
        "ops In use",
        "notify add ops --webhook generic",
    ]);
    assert_eq!(listed(), "ops\n");
    let _ = receiver.wait(PATH, 1);

    let tested = console
        .submit(&added, &[])
        .shows(&["ops accepted the test message"]);
    let _ = receiver.wait(PATH, 2);
    let confirmation = page(console, "/channels/remove?name=ops").shows(&["It is the only channel"]);
    assert_eq!(listed(), "ops\n");
    let _ = console
        .follow(console.submit(&confirmation, &[]))
        .shows(&["No channels yet"]);
    assert_eq!(listed(), "");
    for response in [refused, added, tested, confirmation] {
        let html = response.html();
        assert!(!html.contains(&PATH[1..]) && !html.contains(KEY), "{html}");
    }
}

fn a_schedule_is_shown_in_words(console: &Console) {
    let _ = page(console, "/settings").shows(&["starting up to 2 h later", "or later within the spread"]);
    let form = page(console, "/settings/policy?edit=standard").shows(&["starting up to 2 h later"]);
    assert_eq!(form.field("spread"), "2h");
    let changes = [("schedule", "0 3 * * *"), ("spread", ""), ("time_zone", "UTC")];
    let preview = console
        .follow(console.submit(&form, &changes))
        .shows(&["Every day at 03:00 UTC Next start", "03:00:00 UTC"]);
    let _ = console.follow(console.submit(&preview, &[]));
    let list = page(console, "/settings").shows(&["Every day at 03:00 UTC Next start"]);
    assert!(!list.text().contains("within the spread"));
}
