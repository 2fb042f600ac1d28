//! Mass deletions of files.

use super::Listing;
use crate::sources::redis::{assert_reports, ctl};
use holdfast_integration::harness::{
    Cluster,
    console::Console,
    entries,
    exit_code::{INVALID, NOT_FOUND},
    restored_root,
};
use std::fs;

const SOURCE: &str = "web1/data";

#[test]
fn a_mass_deletion_is_listed_and_undone_but_a_move_is_not_listed() {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("data");
    for (dir, count) in [("<b>uploads", 120), ("photos", 150), ("notes", 3)] {
        fs::create_dir_all(root.join(dir)).unwrap();
        for number in 0..count {
            fs::write(root.join(dir).join(number.to_string()), dir).unwrap();
        }
    }
    cluster.add_agent("web1", &[&root]);
    cluster.apply_source(SOURCE, &root);
    let _ = cluster.backup(SOURCE).ok();
    #[expect(clippy::disallowed_methods, reason = "the test needs no durability")]
    fs::rename(root.join("photos"), root.join("pictures")).unwrap();
    fs::remove_dir_all(root.join("notes")).unwrap();
    let _ = cluster.backup(SOURCE).ok();
    fs::remove_dir_all(root.join("<b>uploads")).unwrap();
    let _ = cluster.backup(SOURCE).ok();

    let listing = Listing::of(&cluster, SOURCE, &[]);
    let name = format!("{}/<b>uploads", root.display());
    assert_eq!(listing.summary(), [format!("delete-files {name}")]);
    assert_eq!(
        (&listing.items()[0]["count"], &listing.items()[0]["bytes"]),
        (&120.into(), &1200.into())
    );
    assert_eq!(listing.not_scanned(), "[]");
    assert_eq!(
        Listing::of(&cluster, SOURCE, &["--threshold", "3"]).items()[0]["count"],
        3
    );
    assert_reports(cluster.ctl(["events", SOURCE]), 0, "120 files");

    let (to, id) = (cluster.dir().join("restored"), listing.id(0));
    let restore = |options: &str| {
        ctl(
            &cluster,
            &format!("restore {SOURCE} --to {} {options}", to.display()),
        )
    };
    assert_reports(restore("--before yesterday"), INVALID, "not a valid event ID");
    assert_reports(
        restore(&format!("--before {id} --latest")),
        INVALID,
        "cannot be used with",
    );
    assert_reports(
        restore("--before pg-1-1000028-0000"),
        NOT_FOUND,
        "do not contain event",
    );
    assert_reports(restore("--before redis-1-1"), NOT_FOUND, "do not contain event");
    let _ = restore(&format!("--before {id}")).ok();
    let restored = restored_root(&to, &root);
    assert_eq!(entries(&restored.join("<b>uploads")).len(), 120);
    assert!(restored.join("pictures").exists());

    let console = Console::start(&cluster);
    let page = console.get(&format!("/source?source={SOURCE}&events=1"));
    let page = page.shows(&[&name, "Restore to before this"]);
    assert!(!page.html().contains("<b>uploads"));
    assert!(page.html().contains(r#"<circle class="event""#));
}
