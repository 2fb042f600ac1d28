//! Tests of restore plans: a dry run predicts the real restore, and existing data is replaced only after its
//! replacement is complete.

use crate::{
    Layout, RestoreOptions, RestoreReport, Snapshot,
    plan::{IfExists, OnPlan},
    restore,
    testing::*,
};
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_repo::Attributes;
use std::{
    fs,
    os::unix::fs::{MetadataExt as _, symlink},
    path::Path,
    time::SystemTime,
};

fn in_place() -> RestoreOptions {
    RestoreOptions {
        in_place: true,
        ..Default::default()
    }
}

fn deleting() -> RestoreOptions {
    RestoreOptions {
        delete: true,
        ..in_place()
    }
}

/// Performs a dry run and then the real restore, and asserts that their plans are equal.
async fn plan_and_restore(snapshot: &Snapshot, to: &Path, options: RestoreOptions) -> RestoreReport {
    let dry = RestoreOptions {
        dry_run: true,
        ..options.clone()
    };
    let dry = restore(snapshot, to, dry).await.unwrap();
    let run = restore(snapshot, to, options).await.unwrap();
    assert_eq!(
        serde_json::to_value(&dry.plan).unwrap(),
        serde_json::to_value(&run.plan).unwrap()
    );
    assert_eq!(
        (dry.kind(), dry.removed),
        (run.kind(), run.removed),
        "{dry:?} {run:?}"
    );
    run
}

fn write(to: &Path, path: &str, content: impl AsRef<[u8]>) {
    let path = to.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn read(to: &Path, path: &str) -> String {
    fs::read_to_string(to.join(path)).unwrap()
}

#[tokio::test]
async fn newer_files_are_listed_and_can_be_kept() {
    let names = ["gone", "newer", "older", "same"];
    let (snapshot, _) = snapshot(
        &mut Repo::new(),
        &[("/t", dir(names.map(|name| (name, file("saved")))))],
    )
    .await;
    for (if_exists, expected) in [
        (IfExists::Replace, ["saved", "saved", "saved", "saved"]),
        (IfExists::KeepNewer, ["saved", "today", "saved", "saved"]),
        (IfExists::Keep, ["saved", "today", "stale", "saved"]),
    ] {
        let to = tempfile::tempdir().unwrap();
        let to = to.path();
        write(to, "t/newer", "today");
        write(to, "t/older", "stale");
        write(to, "t/same", "saved");
        fs::File::open(to.join("t/older"))
            .unwrap()
            .set_modified(SystemTime::UNIX_EPOCH)
            .unwrap();
        let declined = RestoreOptions {
            on_plan: OnPlan::new(|_| false),
            ..in_place()
        };
        assert!(restore(&snapshot, to, declined).await.is_err() && !to.join("t/gone").exists());
        let plan = plan_and_restore(
            &snapshot,
            to,
            RestoreOptions {
                if_exists,
                ..in_place()
            },
        )
        .await
        .plan
        .unwrap();
        assert_eq!(names.map(|name| read(&to.join("t"), name)), expected);
        assert_eq!(plan.is_risky(), if_exists != IfExists::Keep);
        if if_exists == IfExists::Replace {
            assert_eq!(
                [plan.new.listed, plan.newer.listed, plan.older.listed],
                [["/t/gone"], ["/t/newer"], ["/t/older"]]
            );
            assert_eq!(plan.same, 1);
        }
    }
}

#[tokio::test]
async fn nothing_is_deleted_while_content_is_missing() {
    let tree = dir([
        ("photos", dir([("1.jpg", missing_file())])),
        ("notes", file("saved")),
    ]);
    let (snapshot, _) = snapshot(&mut Repo::new(), &[("/t", tree)]).await;
    let to = tempfile::tempdir().unwrap();
    let to = to.path();
    write(to, "t/renamed/1.jpg", "the only copy");
    write(to, "t/photos", "a file now");
    write(to, "t/notes/inner", "a directory now");
    let report = plan_and_restore(&snapshot, to, deleting()).await;
    assert!(report.is_delete_withheld);
    assert_eq!(report.plan.unwrap().missing.listed, ["/t/photos/1.jpg"]);
    assert_eq!(read(to, "t/renamed/1.jpg"), "the only copy");
    assert_eq!(read(to, "t/notes/inner"), "a directory now");
    let files = fs::read_dir(to.join("t"))
        .unwrap()
        .filter_map(|entry| fs::read_to_string(entry.unwrap().path()).ok());
    assert_eq!(files.collect::<Vec<_>>(), ["a file now"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_found_while_reading_keeps_the_existing_large_file() {
    let (mut repo, saved, today) = (Repo::new(), noise(1, 12 << 20), noise(2, 11 << 20));
    let (snapshot, store) = snapshot(&mut repo, &[("/t", dir([("large", file(&saved))]))]).await;
    let (pack, offset, len) = repo.find(repo.keys.data_id(&saved[11 << 20..]));
    let (id, mut bytes) = repo.packs[pack].clone();
    bytes[offset + len / 2] ^= 1;
    damage(&store, &id, bytes);
    for overwrite in [false, true] {
        let to = tempfile::tempdir().unwrap();
        write(to.path(), "t/large", &today);
        write(to.path(), "t/extra", "extra");
        let report = restore(
            &snapshot,
            to.path(),
            RestoreOptions {
                overwrite,
                ..deleting()
            },
        )
        .await
        .unwrap();
        assert!(
            report.problems.count == 1 && report.is_delete_withheld,
            "{report:?}"
        );
        assert!(fs::read(to.path().join("t/large")).unwrap() == today);
        assert_eq!(fs::read_dir(to.path().join("t")).unwrap().count(), 2);
    }
}

#[tokio::test]
async fn symlinked_directory_is_kept_and_the_hint_works() {
    let www = dir([("index", file("good")), ("cache", dir([]))]);
    let attributes = Attributes {
        excludes: Some(vec!["/www/cache/*".into()]),
        ..Attributes::default()
    };
    let tree = Item::WithAttributes(Box::new(dir([("www", www), ("other", file("x"))])), 1, attributes);
    let (snapshot, _) = snapshot(&mut Repo::new(), &[("/srv/t", tree)]).await;
    let to = tempfile::tempdir().unwrap();
    let to = to.path();
    for path in [
        "disk/index",
        "disk/extra",
        "disk/cache/page",
        "disk/db/live",
        "srv/t/other",
    ] {
        write(to, path, "today");
    }
    let link = to.join("srv/t/www");
    symlink(to.join("disk"), &link).unwrap();
    let report = plan_and_restore(&snapshot, to, deleting()).await;
    assert!(
        report
            .problems
            .hint()
            .unwrap()
            .contains(&format!("--strip-prefix /srv/t/www --to {}", link.display()))
    );
    let below = |prefix: &str| RestoreOptions {
        layout: Layout::Below(prefix.into()),
        excludes: vec!["/srv/t/www/db".into()],
        ..deleting()
    };
    assert_eq!(
        plan_and_restore(&snapshot, &link, below("/srv/t/www"))
            .await
            .removed,
        1
    );
    assert!(link.is_symlink());
    assert_eq!(
        [read(to, "disk/index"), read(to, "disk/cache/page")],
        ["good", "today"]
    );

    for (at, (prefix, index)) in [
        ("/srv", "t/www/index"),
        ("/srv/t/", "www/index"),
        ("/srv/t/www/index", "index"),
    ]
    .into_iter()
    .enumerate()
    {
        let new = to.join(at.to_string());
        plan_and_restore(&snapshot, &new, below(prefix)).await;
        assert_eq!(read(&new, index), "good");
    }
    let outside = RestoreOptions {
        paths: vec![b"/srv/t/other".to_vec()],
        ..below("/srv/t/www")
    };
    assert_eq!(
        restore(&snapshot, &link, outside).await.unwrap_err().kind(),
        ErrorKind::Invalid
    );
}

#[tokio::test]
async fn stores_and_keys_are_neither_deleted_nor_rolled_back() {
    let tree = dir([("admin", dir([("context.toml", file("old"))]))]);
    let (snapshot, _) = snapshot(&mut Repo::new(), &[("/t", tree)]).await;
    let to = tempfile::tempdir().unwrap();
    let holdfast_files = [
        "t/admin/context.toml",
        "t/admin/keyring/vault.key",
        "t/new/store/holdfast-store.toml",
        "t/state/identity/agent.json",
    ];
    holdfast_files
        .iter()
        .for_each(|path| write(to.path(), path, "now"));
    let report = plan_and_restore(&snapshot, to.path(), deleting()).await;
    assert_eq!(report.plan.unwrap().own.listed, ["/t/admin"]);
    assert_eq!(holdfast_files.map(|path| read(to.path(), path)), ["now"; 4]);
    let named = RestoreOptions {
        paths: vec![b"/t/admin".to_vec()],
        ..in_place()
    };
    plan_and_restore(&snapshot, to.path(), named).await;
    assert_eq!(read(to.path(), holdfast_files[0]), "old");
}

#[tokio::test]
async fn correct_attributes_are_not_set_again() {
    let attributes = Attributes {
        xattrs: [(b"user.label".to_vec(), b"web".to_vec())].into_iter().collect(),
        ..Attributes::default()
    };
    let tree = dir([("page", Item::WithAttributes(Box::new(file("x")), 5, attributes))]);
    let (snapshot, _) = snapshot(&mut Repo::new(), &[("/t", tree)]).await;
    let to = tempfile::tempdir().unwrap();
    let ctime = || {
        fs::metadata(to.path().join("t/page"))
            .map(|stat| (stat.ctime(), stat.ctime_nsec()))
            .unwrap()
    };
    plan_and_restore(&snapshot, to.path(), in_place()).await;
    let before = ctime();
    plan_and_restore(&snapshot, to.path(), in_place()).await;
    assert_eq!(before, ctime());
    fs::set_permissions(
        to.path().join("t/page"),
        std::os::unix::fs::PermissionsExt::from_mode(0o600),
    )
    .unwrap();
    assert_eq!(
        plan_and_restore(&snapshot, to.path(), in_place())
            .await
            .plan
            .unwrap()
            .permissions
            .listed,
        ["/t/page"]
    );
}

#[tokio::test]
async fn files_written_after_planning_are_kept() {
    let (snapshot, _) = snapshot(&mut Repo::new(), &[("/t", dir([("doc", file("saved"))]))]).await;
    for path in ["t/doc", "t/new"] {
        let to = tempfile::tempdir().unwrap();
        plan_and_restore(&snapshot, to.path(), in_place()).await;
        let dir = to.path().to_owned();
        let on_plan = OnPlan::new(move |_| {
            let modified = || {
                write(&dir, path, "meanwhile");
                fs::metadata(dir.join(path)).unwrap().modified().unwrap()
            };
            // Rewrite the file until its timestamp is clearly after the planning, because file timestamps come from a
            // clock that lags by a few ticks.
            let later = modified() + std::time::Duration::from_millis(50);
            while modified() < later {}
            true
        });
        let report = restore(
            &snapshot,
            to.path(),
            RestoreOptions {
                on_plan,
                ..deleting()
            },
        )
        .await
        .unwrap();
        assert_eq!(
            (report.problems.count, &read(to.path(), path)[..]),
            (1, "meanwhile")
        );
    }
}

#[tokio::test]
async fn irreplaceable_directory_prevents_all_deletion() {
    let (snapshot, _) = snapshot(&mut Repo::new(), &[("/t", dir([("f", file("saved"))]))]).await;
    let to = tempfile::tempdir().unwrap();
    for path in ["t/f/work", "t/f/store/holdfast-store.toml", "t/extra"] {
        write(to.path(), path, "today");
    }
    let report = plan_and_restore(&snapshot, to.path(), deleting()).await;
    assert_eq!((report.kind(), report.removed), (Some(ErrorKind::Partial), 0));
}

#[tokio::test]
async fn unchanged_hard_linked_files_keep_their_inode() {
    let attributes = Attributes {
        hard_link: Some(holdfast_repo::HardLink { device: 1, names: 3 }),
        ..Attributes::default()
    };
    let linked = Item::WithAttributes(Box::new(file("saved")), 5, attributes);
    let (snapshot, _) = snapshot(
        &mut Repo::new(),
        &[("/t", dir(["a", "b", "c"].map(|name| (name, linked.clone()))))],
    )
    .await;
    let to = tempfile::tempdir().unwrap();
    plan_and_restore(&snapshot, to.path(), in_place()).await;
    rustix::fs::rename(to.path().join("t/c"), to.path().join("outside")).unwrap();
    plan_and_restore(&snapshot, to.path(), in_place()).await;
    assert_eq!(fs::metadata(to.path().join("outside")).unwrap().nlink(), 4);
}

#[tokio::test]
async fn a_log_that_appears_during_the_confirmation_is_not_applied_to_the_restored_database() {
    let database = |fill: &str| format!("SQLite format 3\0{}", fill.repeat(1008));
    let saved = database("a");
    let (snapshot, _) = snapshot(
        &mut Repo::new(),
        &[("/t", dir([("app.db", file(saved.as_str()))]))],
    )
    .await;
    let to = tempfile::tempdir().unwrap();
    write(to.path(), "t/app.db", database("b"));
    let log = to.path().join("t/app.db-wal");
    #[expect(clippy::disallowed_methods, reason = "a person takes time to answer")]
    let on_plan = OnPlan::new(move |_| {
        std::thread::sleep(std::time::Duration::from_millis(1100));
        fs::write(&log, "later commits").is_ok()
    });
    restore(
        &snapshot,
        to.path(),
        RestoreOptions {
            on_plan,
            ..in_place()
        },
    )
    .await
    .unwrap();
    assert_eq!(read(to.path(), "t/app.db"), saved);
    assert!(!to.path().join("t/app.db-wal").exists());
}
