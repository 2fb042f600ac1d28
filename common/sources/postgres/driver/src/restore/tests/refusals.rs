//! Backups and targets that a PostgreSQL restore refuses.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn backup_with_symlinked_cluster_data_is_refused() {
    let temporary = tempfile::tempdir().unwrap();
    let original_location = temporary.path().join("own");
    let manifest = manifest(&original_location);
    for (link_to, name) in [("/srv/fast/16384", &b"base"[..]), ("/var/log/postgresql", b"log")] {
        let mut trees = trees(&manifest, &original_location, "pages");
        if let Item::Dir(_, items) = &mut trees[0].1 {
            items.insert(name.to_vec(), link(link_to));
        }
        let (snapshot, _) = snapshot(&mut Repo::new(), &trees).await;
        let backup = Backup::find(&snapshot).await.unwrap().unwrap();
        let request = request(temporary.path().join("pg"));
        let result = restore(&snapshot, &backup, request.clone(), RestoreOptions::default()).await;
        // A symlinked log directory is harmless, because it holds no database files.
        if name == b"log" {
            assert!(result.unwrap().complete);
        } else {
            let refused = result.unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::Partial);
            assert!(refused.to_string().contains(link_to), "{refused}");
            assert!(!request.dir.exists());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_snapshots_are_ignored_and_broken_backups_refused() {
    let original_location = Path::new("/own");
    let find = async |change: &dyn Fn(&mut Trees), manifest: &Value| {
        let mut trees = trees(manifest, original_location, "pages");
        change(&mut trees);
        let (snapshot, _) = snapshot(&mut Repo::new(), &trees).await;
        Backup::find(&snapshot).await.map(|found| found.is_some())
    };
    let good = manifest(original_location);
    assert!(find(&|_| {}, &good).await.unwrap());
    assert!(!find(&|_| {}, &json!({"anything": 1})).await.unwrap());
    // Tree 2 is the WAL.
    assert!(!find(&|trees| drop(trees.remove(2)), &good).await.unwrap());
    let with = |field: &str, value: Value| {
        let mut changed = good.clone();
        changed[field] = value;
        changed
    };
    for bad in [
        with("holdfast_postgres_backup", json!(3)),
        with("system_id", json!("5")),
        with("wal_segment_size", json!(1 << 20)),
        with("stop_lsn", json!("7F/0")),
        with("start_lsn", json!("7F/0")),
        with("tablespaces", json!([{"oid": 5, "name": "x", "location": "/x"}])),
    ] {
        assert!(find(&|_| {}, &bad).await.is_err(), "{bad}");
    }
    let without = |name: &'static str| {
        move |trees: &mut Trees| {
            // Tree 3 holds the backup's metadata.
            if let Item::Dir(_, items) = &mut trees[3].1 {
                items.remove(name.as_bytes());
            }
        }
    };
    assert!(find(&without("backup_label"), &good).await.is_err());
    assert!(find(&without("pg_control"), &good).await.is_err());
    assert!(!find(&without("backup.json"), &good).await.unwrap());
}

#[tokio::test]
async fn nothing_is_written_outside_the_allowed_targets() {
    let fixture = Fixture::new().await;
    let attempt = async |mapped: Option<&str>, dirs: &[&str]| {
        let dirs: Vec<PathBuf> = dirs.iter().map(|dir| fixture.dir.join(dir)).collect();
        let request = Request {
            allowed: Some(AllowedTargets::new(&dirs)),
            ..fixture.request(mapped, false)
        };
        restore(
            &fixture.snapshot,
            &fixture.backup,
            request,
            RestoreOptions::default(),
        )
        .await
    };
    // Original tablespace locations are checked as well as mapped ones, and symlinks are resolved.
    symlink(fixture.dir.join("elsewhere"), fixture.dir.join("link")).unwrap();
    fs::create_dir(fixture.dir.join("elsewhere")).unwrap();
    for (mapped, dirs, named) in [
        (None, &["pg"][..], "tablespace x"),
        (Some("moved"), &["pg"], "tablespace x"),
        (Some("link/x"), &["pg", "moved"], "tablespace x"),
        (Some("moved"), &["moved"], "data directory"),
        (Some("moved"), &[], "data directory"),
    ] {
        let error = attempt(mapped, dirs).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Denied, "{mapped:?} {dirs:?}: {error}");
        assert!(error.to_string().contains(named), "{error}");
        assert!(
            !fixture.data_dir().exists()
                && !fixture.original_location.exists()
                && !fixture.dir.join("moved").exists()
        );
    }
    assert!(attempt(Some("moved"), &["pg", "moved"]).await.unwrap().complete);
}
