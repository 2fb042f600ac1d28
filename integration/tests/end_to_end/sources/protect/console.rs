//! The console puts a deleted file back on a host that `protect` has set up.

use super::Host;
use holdfast_integration::{
    harness::console::{Console, Response},
    wait,
};
use std::fs;

/// The links to restores of single paths.
fn restore_links(page: &Response) -> Vec<String> {
    let links = page.links().into_iter();
    // The form's tabs have a `mode`.
    let is_restore =
        |link: &String| link.contains("/restore?") && link.contains("path=") && !link.contains("mode=");
    links.filter(is_restore).collect()
}

#[test]
fn a_deleted_file_is_put_back_after_following_the_previews_advice() {
    let host = Host::join("");
    for dir in ["uploads", "other"] {
        fs::create_dir(host.path(dir)).unwrap();
        fs::write(host.path(dir).join(format!("{dir}.txt")), dir).unwrap();
    }
    let _ = host.protect("files uploads other").ok();
    let file = host.path("uploads/uploads.txt");
    fs::remove_file(&file).unwrap();
    let console = Console::start(&host.cluster);
    let preview = |form: &Response| console.follow(console.submit(form, &[])).expect(200);

    let found = console.get("/files/search?source=db1/files&name=uploads.txt");
    let refused = preview(&console.get(&restore_links(&found)[0])).shows(&["Host db1 refuses this restore"]);
    // A refused dry run is not a failed job, but a refused restore is.
    let failed_jobs = || host.ctl("status -o json").json()["jobs_failed_last_day"].clone();
    assert_eq!(failed_jobs(), 0);
    let advised = refused.commands().remove(0);
    assert!(advised.contains(" --config /"), "{advised}");
    let _ = host
        .protect(advised.strip_prefix("holdfast-agent protect ").unwrap())
        .ok();
    // The first form of a refused preview is "Check again".
    let accepted = preview(&refused).shows(&["Host db1 accepted a dry run", "new: 1"]);
    assert!(!file.exists());
    assert!(!accepted.text().contains("Missing directories"));
    let run = |accepted: &Response| {
        let started = console.submit(accepted, &[]).expect(303);
        wait::until("the end of the restore", || {
            Some(console.get(started.header("location").unwrap())).filter(|page| !page.reloads())
        })
    };
    let _ = run(&accepted).shows(&["Restore succeeded"]);
    assert_eq!(fs::read_to_string(&file).unwrap(), "uploads");

    // The list omits the dry runs of the two previews.
    let list = console
        .get("/restores")
        .shows(&["db1/files db1 Succeeded"])
        .links();
    assert_eq!(list.iter().filter(|link| link.contains("/job?id=")).count(), 1);

    // By default, an overwritten file is kept. The result says so, and offers to replace it.
    fs::write(&file, "overwritten").unwrap();
    let kept = run(&preview(&console.get(&restore_links(&found)[0]))).shows(&["No file was restored"]);
    let replace = kept
        .links()
        .into_iter()
        .find(|link| link.contains("existing=replace"));
    let _ = run(&preview(&console.get(&replace.unwrap()))).shows(&["Restore succeeded"]);
    assert_eq!(fs::read_to_string(&file).unwrap(), "uploads");

    // The parent of both directories is not allowed, so each of them is proposed.
    let parts = restore_links(&console.get("/restore?source=db1/files&mode=original"));
    assert_eq!(parts.len(), 2, "{parts:?}");
    let _ = preview(&console.get(&parts[0])).shows(&["Host db1 accepted a dry run"]);

    // An empty target becomes the proposal for the chosen host.
    let form = console.get("/restore?source=db1/files");
    let proposed = format!("--to {}", form.field("proposed_agent"));
    let _ = console
        .follow(console.submit(&form, &[("agent", "db1")]))
        .shows(&[&proposed, "--to /var/lib/holdfast-restore/db1-files-"]);

    let _ = host.ctl("restore db1/files --agent db1 --to /not-allowed");
    assert_eq!(failed_jobs(), 1);

    // This machine does not take the place of a deleted agent.
    let _ = host.ctl("delete agent db1").ok();
    let form = console.get(&restore_links(&found)[0]).expect(200);
    let _ = console.submit(&form, &[]).shows(&["Choose a host."]);
}
