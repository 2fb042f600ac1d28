//! Gaps that affect only a part of a source: a broken repository, a running server, and a changing file.

use super::*;
use crate::sources::verdicts::files::{files_below, imitate_server};
use holdfast_integration::harness::git;
use std::{
    io::Write as _,
    sync::atomic::{AtomicBool, Ordering},
};

#[test]
fn a_broken_repository_neither_ages_the_others_unnoticed_nor_blocks_them() {
    let mut cluster = Cluster::start();
    cluster.add_git_agent("");
    let root = cluster.dir().join("git");
    for name in ["shop", "attic"] {
        git::commit(&root.join(name), "first", "1");
    }
    cluster.apply_git(&format!("roots: [{root:?}]"));
    let _ = cluster.backup(git::SOURCE).ok();
    fs::write(
        root.join("attic/.git/objects/info/alternates"),
        "/nonexistent/objects\n",
    )
    .unwrap();
    git::commit(&root.join("shop"), "today", "2");
    let _ = cluster.backup(git::SOURCE).expect_code(PARTIAL);

    let restore = |options: &str| ctl(&cluster, &format!("restore {} {options}", git::SOURCE));
    assert_reports(restore("--to all"), PARTIAL, "--repository");
    let _ = restore("--repository shop --to shop").ok();
    assert_eq!(
        git::git(&cluster.dir().join("shop"), "log -1 --format=%s"),
        "today"
    );
}

#[test]
fn a_group_backup_reports_the_gap_of_a_member() {
    let (cluster, root) = setup();
    fs::write(root.join("file"), "content").unwrap();
    cluster.apply_source(SOURCE, &root);
    cluster.apply(&format!(
        "kind: Group\nname: shop\nmembers: [{SOURCE}]\npolicy: none\n"
    ));
    let back_up = || ctl(&cluster, "backup run --group shop --wait");
    imitate_server(&root.join("pg"), true);
    assert_reports(back_up(), FINDINGS, "app/pg");
    imitate_server(&root.join("pg"), false);
    let _ = back_up().ok();
}

#[test]
fn a_file_that_only_grows_is_no_gap_but_a_rewritten_one_is() {
    let (cluster, root) = setup();
    let document = source_document(SOURCE, &root, &[]);
    cluster.apply(&format!("{document}limits: {{read_rate: 32MiB/s}}\n"));
    let line = [b"x".repeat(99), b"\n".into()].concat();
    let logs = [("small.log", 1), ("large.log", 40_000)].map(|(name, lines)| {
        fs::write(root.join(name), line.repeat(lines)).unwrap();
        fs::File::options().append(true).open(root.join(name)).unwrap()
    });
    let back_up_during = |write: &(dyn Fn(u64) + Sync)| {
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for number in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    write(number);
                    std::thread::park_timeout(std::time::Duration::from_millis(1));
                }
            });
            let backup = cluster.backup(SOURCE);
            is_done.store(true, Ordering::Relaxed);
            backup
        })
    };
    let _ = back_up_during(&|_| logs.iter().for_each(|mut log| log.write_all(&line).unwrap())).ok();
    let _ = ctl(&cluster, &format!("restore {SOURCE} --to grown")).ok();
    for (path, content) in files_below(&restored_root(&cluster.dir().join("grown"), &root)) {
        assert!(!content.is_empty() && fs::read(root.join(path)).unwrap().starts_with(&content));
    }

    let index = fs::File::create(root.join("index")).unwrap();
    index.write_all_at(&vec![1; 16 << 20], 0).unwrap();
    let torn = back_up_during(&|number| index.write_all_at(&number.to_le_bytes(), 0).unwrap());
    assert_reports(torn, FINDINGS, "changed each time it was read");
    assert_reports(ctl(&cluster, "status --check"), FINDINGS, "index changed");
    let _ = ctl(&cluster, &format!("restore {SOURCE} --to torn")).expect_code(PARTIAL);
    let log = root.join("small.log");
    let _ = ctl(
        &cluster,
        &format!("restore {SOURCE} --to log --path {}", log.display()),
    )
    .ok();
    cluster.apply(&source_document(SOURCE, &root, &["index"]));
    let _ = cluster.backup(SOURCE).ok();
    let _ = ctl(&cluster, "status --check").ok();
}
