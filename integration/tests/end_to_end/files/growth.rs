//! A user labels a backup before a deployment, and later finds what made the next snapshot grow.

use holdfast_integration::{
    harness::{
        Cluster,
        console::Console,
        exit_code::{FINDINGS, INVALID},
    },
    wait,
};
use std::{fs, path::PathBuf};

const SOURCE: &str = "web1/data";

/// Returns a cluster with one snapshot, which is labelled `before-deploy`, and the source's directory.
fn labelled_backup() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("data");
    fs::create_dir_all(root.join("logs")).unwrap();
    fs::write(root.join("logs/a"), "").unwrap();
    fs::write(root.join("logs/b"), "").unwrap();
    fs::write(root.join("old"), [b'x'; 100]).unwrap();
    cluster.add_agent("web1", &[&root]);
    cluster.apply_source(SOURCE, &root);
    let _ = cluster
        .ctl(["backup", "run", SOURCE, "--label", "before-deploy", "--wait"])
        .ok();
    (cluster, root)
}

#[test]
fn a_label_is_listed_with_and_without_a_controller() {
    let (cluster, _) = labelled_backup();
    let _ = cluster
        .ctl(["backup", "run", SOURCE, "--label", "not valid"])
        .expect_code(INVALID);
    assert!(
        cluster
            .ctl(["get", "snapshots"])
            .ok()
            .text()
            .contains("before-deploy")
    );

    let list = |store: &str| {
        cluster
            .ctl(["recover", "--kit", "kit.txt", "--from", store, "--list"])
            .text()
    };
    let _ = cluster.ctl(["export", SOURCE, "--to", "usb"]).ok();
    assert!(list("usb").contains("before-deploy"));
    let store = cluster.store_dir().display().to_string();
    wait::until("the label to be in a catalog backup", || {
        list(&store).contains("before-deploy").then_some(())
    });

    let console = Console::start(&cluster);
    let back_up = |label: &str| console.post("/backup", &[("source", SOURCE), ("label", label)]);
    let _ = back_up("<i>").expect(400);
    let _ = back_up("after-deploy").expect(303);
    wait::until("the second snapshot", || {
        (cluster.snapshots(SOURCE).len() == 2).then_some(())
    });
    let _ = console
        .get("/source?source=web1/data")
        .expect(200)
        .shows(&["before-deploy", "after-deploy"]);
}

#[test]
fn diff_and_the_console_show_the_largest_changes_of_size_first() {
    let (cluster, root) = labelled_backup();
    let first = cluster.snapshots(SOURCE).remove(0);
    // The directory's own attributes do not change.
    fs::write(root.join("logs/a"), [b'a'; 300]).unwrap();
    fs::write(root.join("logs/b"), [b'b'; 600]).unwrap();
    fs::remove_file(root.join("old")).unwrap();
    let _ = cluster.backup(SOURCE).ok();

    let before = format!("{SOURCE}@{first}");
    let diff = |after: &str| cluster.ctl(["diff", &before, after, "--sizes", "-o", "json"]);
    let rows = diff("web1/data@latest").expect_code(FINDINGS).rows();
    let found: Vec<_> = rows
        .iter()
        .map(|row| {
            (
                PathBuf::from(row["path"].as_str().unwrap()),
                row["growth"].as_i64().unwrap(),
            )
        })
        .collect();
    let expected = [
        ("logs", 900),
        ("", 800),
        ("logs/b", 600),
        ("logs/a", 300),
        ("old", -100),
    ];
    assert_eq!(found, expected.map(|(name, growth)| (root.join(name), growth)));
    assert!(diff(&before).ok().rows().is_empty());

    let console = Console::start(&cluster);
    let page = |query: &str| {
        console
            .get(&format!("/files/growth?source={SOURCE}{query}"))
            .expect(200)
    };
    let _ = page("").shows(&["Total growth: +800 B", "+900 B", "-100 B", "before-deploy"]);
    let _ = page(&format!("&snapshot={first}")).shows(&["There is no earlier snapshot"]);
}
