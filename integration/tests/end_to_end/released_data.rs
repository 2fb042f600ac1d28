//! The current programs open the data that each release stored. Needs root.
//!
//! `released_data/README.md` describes the fixtures.

mod fixture;
mod installation;

use fixture::Fixture;
use holdfast_integration::{
    harness::{Output, exit_code::PARTIAL, git::git, redis::RestoredServer, restored_root, stdout_of},
    tree::{self, Kind},
};
use installation::Installation;
use std::{collections::BTreeMap, fs, path::Path, process::Command};

const COUNT_ROWS: &str = "SELECT count(*) FROM t";

#[test]
fn release_10db5cd_is_restored_and_continued() {
    const FIRST: &str = "01MA3PZ6BP8RXYW66TDBFBEZCM";
    const FIRST_DIGEST: &str = "35e512fb6068cb6f5d99ae5933c44651e2cfe3199ef116d20a6e961b65673b9a";
    const SECOND: &str = "01MA3PZB2PQRKQ1Y4CAPSV5YJS";
    const SECOND_DIGEST: &str = "87631cf28a7deaa14b6ce296fb337765e2d533518d644016c41e2b0947f47d88";
    let fixture = Fixture {
        release: "10db5cd",
        dir: "/tmp/fix",
        time: "2026-12-18T04:37:00Z",
    };
    fixture.open(|old| {
        let recovered = old.restored(&format!("recover --from ctl/store --kit kit.txt {FIRST}"));
        assert_eq!(files_digest(&recovered), FIRST_DIGEST);

        old.start_controllers(&["ctl"]);
        for (snapshot, digest) in [(FIRST, FIRST_DIGEST), (SECOND, SECOND_DIGEST)] {
            let restored = old.restored(&format!("restore db1/uploads@{snapshot}"));
            assert_eq!(files_digest(&restored), digest, "{snapshot}");
        }
        let server = old.restored_server("restore db1/main --at 2026-12-18T04:36:09Z");
        assert_eq!(server.number(COUNT_ROWS), 7000);

        assert_backups_continue(old, "db1/uploads", &["/srv/fixture/uploads"]);
    });
}

#[test]
fn release_390d131_is_restored_and_continued() {
    const HELD: &str = "01MAP7T5F0G7VXV65V80SJ7N21";
    const ROOT: &str = "/tmp/fix3/src";
    let fixture = Fixture {
        release: "390d131",
        dir: "/tmp/fix3",
        time: "2026-12-25T09:18:00Z",
    };
    fixture.open(|old| {
        let mut files: Contents = (1..=40)
            .map(|first| file(&format!("f{first}"), &lines((first..=9000).step_by(3))))
            .collect();
        files.extend([
            file("f2", &(lines((2..=9000).step_by(3)) + "more\n")),
            ("l".into(), Kind::Link("f1".into())),
        ]);
        let recovered = old.restored(&format!("recover --from copy --kit kit {HELD}"));
        assert_eq!(contents(&recovered, ROOT), files);

        old.start_controllers(&["ctl"]);
        assert_eq!(
            contents(&old.restored(&format!("restore h/s@{HELD}")), ROOT),
            files
        );
        assert_eq!(old.restored_server("restore h/main").number(COUNT_ROWS), 5000);
        let snapshots = old.list("get snapshots");
        let held = snapshots.iter().find(|row| row["id"] == HELD).unwrap();
        assert!(held["hold"].is_string(), "{held:#}");
        old.get("policies", "nightly");
        old.get("stores", "nas");

        assert_backups_continue(old, "h/s", &[ROOT]);
    });
}

#[test]
fn release_7fb6641d_is_restored_and_continued() {
    const ROOT: &str = "/tmp/fix4/src/files";
    let fixture = Fixture {
        release: "7fb6641d",
        dir: "/tmp/fix4",
        time: "2026-12-26T19:27:00Z",
    };
    fixture.open(|old| {
        assert!(!old.list("recover --from ctl3/store --kit kit --list").is_empty());

        old.start_controllers(&["ctl", "ctl2", "ctl3"]);
        let files = [file("a", &lines(1..=1000)), file("b", &lines(1..=2000))];
        assert_eq!(contents(&old.restored("restore h/files"), ROOT), files.into());
        let numbers = old.restored("restore h/numbers");
        assert_eq!(
            contents(&numbers, "/"),
            [file("numbers", &lines(1..=20_000))].into()
        );
        let repository = old.restored("restore h/git").join("r");
        assert_eq!(
            git(&repository, "fsck; rev-list --all").trim(),
            "7e0fbb477c891b9dfa040259d74b59c3c9583b2b"
        );

        // Only the streams contain the last 1,000 rows and the last 100 keys.
        let server = old.restored_server("restore h/main");
        assert_eq!(server.number(COUNT_ROWS), 4000);
        old.restore_into("restore h/dump --database postgres --as back", &server);
        assert_eq!(server.query_in("back", COUNT_ROWS), "3000");
        let cache = RestoredServer::at(&old.restored("restore h/cache --start"));
        assert_eq!(cache.0.query::<u64>("DBSIZE"), 300);
        let log: String = (1..=500).map(|number| format!("line {number}\n")).collect();
        assert_eq!(old.ctl("logs h/logs").text(), log);

        old.get("groups", "app");
        old.get("plans", "app");
        let mut as_viewer = old.ctl_command("get sources");
        as_viewer.env("HOLDFAST_CONFIG_DIR", "/tmp/fix4/ci");
        assert!(Output::of(as_viewer).ok().text().contains("h/files"));

        assert_backups_continue(old, "h/files", &[ROOT]);
    });
}

#[test]
fn release_76dcaf09_is_restored_and_continued() {
    const ROOT: &str = "/tmp/fix5/src/files";
    let fixture = Fixture {
        release: "76dcaf09",
        dir: "/tmp/fix5",
        time: "2026-12-29T23:29:00Z",
    };
    fixture.open(|old| {
        assert!(!old.list("recover --from export --kit kit --list").is_empty());

        old.start_minio();
        old.start_controllers(&["ctl"]);
        assert_eq!(
            contents(&old.restored("restore h/files"), ROOT),
            [file("a", &lines(1..=1000))].into()
        );
        let object = old.restored("restore h/media").join("bucket/a/b.txt");
        assert_eq!(fs::read_to_string(object).unwrap(), lines(1..=500));
        // Only the streams contain the last 1,000 rows.
        assert_eq!(old.restored_server("restore h/main").number(COUNT_ROWS), 4000);
        assert_eq!(old.restored_server("restore h/far").number(COUNT_ROWS), 4000);
        old.wait_until("the secondary bucket to be ok", || {
            old.get("stores", "far")["state"] == "ok"
        });
        old.ctl("audit verify");

        assert_backups_continue(old, "h/files", &[ROOT]);
        let undo = old.agent_command(&format!("protect files {ROOT} --name files --undo --yes"));
        let _ = Output::of(undo).ok();
        assert!(!Path::new("/tmp/fix5/agent.d/source-files.toml").exists());
    });
}

#[test]
fn release_40bf1194_is_restored_and_continued() {
    const GOOD: &str = "01MB9F6ZDZ8J6K5BJEVP1CHF05";
    let fixture = Fixture {
        release: "40bf1194",
        dir: "/tmp/fix6",
        time: "2027-01-01T20:36:00Z",
    };
    fixture.open(|old| {
        assert_photos_and_database(&old.restored("recover --from copy --kit kit 01MB9F6ZDZ8J6K5BJEVP1CHF05"));

        old.start_controllers(&["ctl"]);
        // The restore must skip the newest snapshot, which is suspect because it has no photos.
        let skipping = Output::of(old.ctl_command("restore h/files --to /tmp/older")).expect_code(PARTIAL);
        assert!(skipping.stderr.contains(GOOD), "{skipping:?}");
        assert_photos_and_database(&old.restored(&format!("restore h/files@{GOOD}")));
        let server = old.restored_server("restore h/main");
        assert_eq!(server.query_in("shop", COUNT_ROWS), "5000");
        old.restore_into("restore h/far-shop --database shop --as back", &server);
        assert_eq!(server.query_in("back", COUNT_ROWS), "5000");
        let events = old.list("events h/main --since 2027-01-01T20:00:00Z");
        assert_eq!(events.len(), 1, "{events:#?}");
        assert_eq!(events[0]["kind"], "mass-delete", "{events:#?}");
        assert!(events[0]["undone_at"].is_string(), "{events:#?}");

        assert_backups_continue(
            old,
            &format!("h/files@{GOOD}"),
            &["/tmp/fix6/src/photos", "/tmp/fix6/src/app"],
        );
    });
}

/// Restores a source to its original roots, adds a file to the first root, and backs it up with the stored agent state.
/// Then verifies all old and new data.
fn assert_backups_continue(old: &mut Installation, selector: &str, roots: &[&str]) {
    let source = selector.split('@').next().unwrap();
    let restored = old.restored(&format!("restore {selector}"));
    for root in roots.iter().map(Path::new) {
        fs::create_dir_all(root).unwrap();
        stdout_of(
            Command::new("cp")
                .arg("-aT")
                .arg(restored_root(&restored, root))
                .arg(root),
        );
    }
    let changed = Path::new(roots[0]);
    fs::write(changed.join("new"), "written after the upgrade").unwrap();

    old.start_agent();
    old.ctl(&format!("backup run {source} --wait"));
    let restored = restored_root(&old.restored(&format!("restore {source}")), changed);
    tree::assert_same(source, &tree::read(changed), &tree::read(&restored));
    old.ctl("verify --read-data");
}

fn assert_photos_and_database(restored: &Path) {
    assert_eq!(contents(restored, "/tmp/fix6/src/photos").len(), 200);
    let database = restored.join("tmp/fix6/src/app/app.db");
    let rows = stdout_of(
        Command::new("sqlite3")
            .arg(database)
            .arg("SELECT count(*) FROM n"),
    );
    assert_eq!(rows.trim(), "500");
}

/// A digest of the names and contents of the files in a restored directory.
fn files_digest(restored: &Path) -> String {
    let script = "find . -type f -print0 | LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum";
    let line = stdout_of(Command::new("sh").args(["-c", script]).current_dir(restored));
    line.split(' ').next().unwrap().into()
}

/// The type and content of each entry of a tree, by relative path.
type Contents = BTreeMap<String, Kind>;

/// Reads the entries below a source's `root` in a restored directory.
fn contents(restored: &Path, root: &str) -> Contents {
    tree::read(&restored_root(restored, Path::new(root)))
        .into_iter()
        .filter(|(path, _)| !path.is_empty())
        .map(|(path, entry)| (String::from_utf8(path).unwrap(), entry.kind))
        .collect()
}

/// The entry of [`Contents`] for a regular file.
fn file(name: &str, text: &str) -> (String, Kind) {
    let digest = blake3::hash(text.as_bytes());
    (name.into(), Kind::File(text.len() as u64, digest.into()))
}

/// One number on each line, as `seq` prints them.
fn lines(numbers: impl Iterator<Item = u32>) -> String {
    numbers.map(|number| format!("{number}\n")).collect()
}
