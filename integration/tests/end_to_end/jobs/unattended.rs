//! Files and a PostgreSQL server are backed up unattended for weeks, or for a year with `HOLDFAST_LONG`.
//!
//! Every night has a backup. Exactly the snapshots that the policy selects are retained, with only the WAL that
//! restores need, and the store stops growing. A source that fails for a week and a full store each cause one alert and
//! one resolution notice.

use holdfast_integration::{
    bench::measure::stored_bytes,
    harness::{
        Archiving, Cluster, Options, Receiver, Server,
        archiving::{AGENT, SOURCE as DATABASE},
        restored_root, source_document,
    },
    seed, wait,
};
use holdfast_repo::PackDirectory;
use serde_json::Value;
use std::{
    collections::{BTreeSet, HashMap},
    fs,
    path::{Path, PathBuf},
};

/// The environment variable that names the clock file, and the file's name in the cluster's directory.
const CLOCK: (&str, &str) = ("HOLDFAST_TEST_CLOCK", "clock");
const FILES: &str = "web1/data";
/// A source whose directory is missing for a week.
const FAILING: &str = "web1/failing";
const DAY: u64 = 24 * 3600;
/// One snapshot is deleted per day. The undo period and the longest interval between collections are a week each.
const DELETED_MAX: usize = 18;
const POLICY: &str = "kind: Policy\nname: nightly\nschedule: '0 2 * * *'\ntime_zone: UTC\n\
                      keep: {daily: 4, weekly: 2, monthly: 12, at_least: 1, recovery: 3d}\n";

/// The date of a backup: the number of days since 1970, and the month's number as `year * 12 + month`.
type Night = (u64, u64);

struct UnattendedCluster {
    archiving: Archiving,
    days: u64,
    /// The clock offset in seconds, in addition to `days`.
    extra_seconds: u64,
    receiver: Receiver,
}

impl UnattendedCluster {
    fn start() -> Self {
        let mut cluster = Cluster::init(Options {
            env: vec![(CLOCK.0.into(), CLOCK.1.into())],
            ..Options::default()
        });
        let receiver = Receiver::start();
        let config = fs::read_to_string(cluster.controller_config()).unwrap();
        let channel = format!(
            "\n[notify.ops]\nwebhook = {{ style = \"generic\", url = {:?} }}\n",
            receiver.url("/ops")
        );
        fs::write(cluster.controller_config(), config + &channel).unwrap();
        // Start at the next 06:00, so that the test's real running time crosses neither midnight nor the scheduled
        // time.
        let seconds = (DAY + DAY / 4 - holdfast_core::unix_millis(holdfast_core::now()) / 1000 % DAY) % DAY;
        fs::write(cluster.dir().join(CLOCK.1), seconds.to_string()).unwrap();
        cluster.start_controller(None);
        cluster.wait_ready();
        let failing = cluster.dir().join("failing");
        fs::create_dir(&failing).unwrap();
        let root = cluster.dir().join("data");
        fs::create_dir(&root).unwrap();
        cluster.add_agent("web1", &[&root, &failing]);
        let archiving = Archiving::start_in(cluster, "", "");
        archiving.server.execute("CREATE TABLE nights (n int)");
        let files = source_document(FILES, &root, &[]);
        let database = format!("kind: Source\nname: {DATABASE}\npostgres: {{fast_checkpoint: true}}\n");
        let documents = format!("{POLICY}---\n{files}policy: nightly\n---\n{database}policy: nightly\n");
        archiving.cluster.apply(&documents);
        archiving
            .cluster
            .apply(&(source_document(FAILING, &failing, &[]) + "policy: nightly\n"));
        Self {
            archiving,
            days: 0,
            extra_seconds: seconds,
            receiver,
        }
    }

    fn set_clock(&self) {
        let temporary = self.cluster().dir().join("clock.new");
        fs::write(&temporary, (self.days * DAY + self.extra_seconds).to_string()).unwrap();
        rustix::fs::rename(&temporary, self.cluster().dir().join(CLOCK.1)).unwrap();
    }

    /// Number of notifications of `kind` (`new` or `solved`) that contain `word`.
    fn notification_count(&self, kind: &str, word: &str) -> usize {
        let problems = self.receiver.reported_problems("/ops", kind).into_iter();
        problems
            .filter(|(subject, text)| subject.contains(word) || text.contains(word))
            .count()
    }

    /// Advances the clock in small steps until a notification of `kind` that contains `word` arrives.
    fn wait_for_notification(&mut self, kind: &str, word: &str) {
        wait::until(&format!("{word} to be notified as {kind}"), || {
            self.extra_seconds += 5;
            self.set_clock();
            (self.notification_count(kind, word) > 0).then_some(())
        });
    }

    /// Raises the store's reserve above its free space until an alert is sent. Then resets it and waits for the
    /// resolution notice.
    fn simulate_full_store(&mut self) {
        let path = self.cluster().controller_config();
        let config = fs::read_to_string(&path).unwrap();
        for (config, kind) in [
            (config.replace("\"1MiB\"", "\"1000000GiB\""), "new"),
            (config, "solved"),
        ] {
            fs::write(&path, config).unwrap();
            let cluster = &mut self.archiving.cluster;
            cluster.stop_controller();
            cluster.start_controller(None);
            cluster.wait_ready();
            self.wait_for_notification(kind, "below the reserve");
        }
    }

    fn cluster(&self) -> &Cluster {
        &self.archiving.cluster
    }

    fn json(&self, args: &[&str]) -> Value {
        self.cluster().ctl(args.iter().chain(&["-o", "json"])).ok().json()
    }

    fn root(&self) -> PathBuf {
        self.cluster().dir().join("data")
    }

    /// The time of the source's last complete scheduled backup.
    fn last_backup_at(&self, source: &str) -> Value {
        self.json(&["get", "schedule", source])["items"][0]["whole_at"].clone()
    }

    /// Changes the data, advances one day and waits for the nightly backups.
    fn run_day(&mut self) {
        self.days += 1;
        if self.days.is_multiple_of(330) {
            // Renewing the certificates is the only manual task in a year.
            let kit = self.cluster().kit();
            let _ = self
                .cluster()
                .ctl(["admin", "renew", "--kit", kit.to_str().unwrap()])
                .ok();
        }
        let before = [FILES, DATABASE].map(|source| self.last_backup_at(source));
        fs::write(self.root().join("day"), self.days.to_string()).unwrap();
        let name = format!("only-on-{}", self.days % 3);
        fs::write(self.root().join(name), vec![self.days as u8; 100_000]).unwrap();
        self.archiving
            .server
            .execute(&format!("INSERT INTO nights VALUES ({})", self.days));
        self.archiving.archive_all();
        self.set_clock();
        for agent in ["web1", AGENT] {
            self.cluster().wait_connected(agent);
        }
        for (source, before) in [FILES, DATABASE].iter().zip(before) {
            wait::until(&format!("the backup of {source} after day {}", self.days), || {
                (self.last_backup_at(source) != before).then_some(())
            });
        }
    }

    /// Lets garbage collection and retention catch up with the clock.
    ///
    /// On a busy machine, one collection can span weeks of the test's time. The WAL of the snapshots that it removes
    /// expires in the next evaluation of retention, which is up to six hours later.
    fn let_retention_catch_up(&mut self) {
        wait::until("deleted snapshots to be collected", || {
            let all = self.json(&["get", "snapshots", DATABASE, "--include-deleted"]);
            let count = all["items"].as_array().unwrap().len();
            (count <= self.snapshots(DATABASE).len() + DELETED_MAX).then_some(())
        });
        self.extra_seconds += DAY / 4;
        self.set_clock();
    }

    /// Holds the oldest backup until the WAL after it expires. Deleted backups keep that WAL during their undo period.
    fn assert_expired_wal_is_explained(&mut self) {
        let (_, oldest) = self.snapshots(DATABASE).pop().unwrap();
        let _ = self
            .cluster()
            .ctl(["snapshot", "hold", &oldest, "--reason", "audit"])
            .ok();
        for _ in 0..3 {
            self.days += 8;
            self.run_day();
        }
        let (selector, to) = (format!("{DATABASE}@{oldest}"), self.archiving.path("refused"));
        let refused = wait::until("the WAL to expire", || {
            let preview = self.cluster().ctl([
                "restore",
                &selector,
                "--latest",
                "--dry-run",
                "--to",
                to.to_str().unwrap(),
            ]);
            (preview.code != 0).then_some(preview.stderr)
        });
        assert!(refused.contains("has expired under the policy"), "{refused}");
    }

    /// The night and ID of each snapshot of `source`, newest first.
    fn snapshots(&self, source: &str) -> Vec<(Night, String)> {
        let all = self.json(&["get", "snapshots", source]);
        let text = |snapshot: &Value, name: &str| snapshot[name].as_str().unwrap().to_owned();
        let items = all["items"].as_array().unwrap().iter();
        items
            .map(|item| (night_of(&text(item, "finished_at")), text(item, "id")))
            .collect()
    }
}

/// Converts a timestamp such as `2026-12-23T…`, using Howard Hinnant's `days_from_civil`.
fn night_of(date: &str) -> Night {
    let part = |from: usize, to: usize| date[from..to].parse::<u64>().unwrap();
    let (year, month, day) = (part(0, 4), part(5, 7), part(8, 10));
    let month_number = year * 12 + month;
    let year = if month <= 2 { year - 1 } else { year };
    let (era, year_of_era) = (year / 400, year % 400);
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    let day = era * 146_097 + year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + day_of_year - 719_468;
    (day, month_number)
}

/// The nights that the policy retains, given one snapshot a day: the last four days, and the last night of each of the
/// previous two weeks and twelve months.
fn retained_nights(nights: &[Night]) -> BTreeSet<Night> {
    let newest = *nights.last().unwrap();
    // 1970-01-01 was a Thursday.
    let week = |night: &Night| (night.0 + 3) / 7;
    let mut retained: BTreeSet<Night> = nights.iter().rev().take(4).copied().collect();
    for age in 1..=2 {
        retained.extend(
            nights
                .iter()
                .filter(|night| week(night) + age == week(&newest))
                .max(),
        );
    }
    for age in 1..=12 {
        retained.extend(nights.iter().filter(|night| night.1 + age == newest.1).max());
    }
    retained
}

/// The largest number of blobs in `store` that have the same chunk ID.
fn most_copies_of_a_chunk(store: &Path) -> usize {
    let mut copies = HashMap::new();
    let folders = fs::read_dir(store.join("packs")).unwrap().flatten();
    for file in folders.flat_map(|folder| fs::read_dir(folder.path()).unwrap().flatten()) {
        // A collection may have deleted the pack.
        let Ok(pack) = fs::read(file.path()) else { continue };
        for entry in PackDirectory::salvage(&pack).entries {
            *copies.entry(entry.id).or_default() += 1;
        }
    }
    copies.into_values().max().unwrap()
}

#[test]
fn backups_run_unattended_for_weeks() {
    let mut unattended = UnattendedCluster::start();
    let store = unattended.cluster().store_dir();
    let (mut nights, mut sizes) = (Vec::new(), Vec::new());
    for _ in 0..seed::count(18, 365) {
        unattended.run_day();
        nights.push(unattended.snapshots(FILES)[0].0);
        sizes.push(stored_bytes(&store));
        let failing = unattended.cluster().dir().join("failing");
        match unattended.days {
            2 => fs::remove_dir(failing).unwrap(),
            9 => {
                unattended.wait_for_notification("new", FAILING);
                assert_eq!(unattended.notification_count("solved", FAILING), 0);
                fs::create_dir(failing).unwrap();
            }
            12 => {
                unattended.wait_for_notification("solved", FAILING);
                unattended.simulate_full_store();
            }
            _ => {}
        }
    }
    for word in [FAILING, "below the reserve"] {
        assert_eq!(
            ["new", "solved"].map(|kind| unattended.notification_count(kind, word)),
            [1, 1],
            "{word}"
        );
    }
    assert_eq!(unattended.notification_count("new", FILES), 0);
    for source in [FILES, DATABASE] {
        let remaining = || {
            unattended
                .snapshots(source)
                .iter()
                .map(|(night, _)| *night)
                .collect::<BTreeSet<_>>()
        };
        wait::until(&format!("old snapshots of {source} to be deleted"), || {
            (remaining() == retained_nights(&nights)).then_some(())
        });
    }
    // Wait for the agent's next report. After the clock steps, a WAL file that was waiting at its last report appears
    // to be weeks old.
    wait::until("a status without problems", || {
        (unattended.json(&["status"])["broken"] == 0).then_some(())
    });

    // Every retained snapshot has the data of its day.
    let first_day = nights[0].0;
    for ((day, _), id) in unattended.snapshots(FILES) {
        let (to, day) = (unattended.cluster().dir().join(&id), day - first_day + 1);
        let _ = unattended.cluster().restore(&format!("{FILES}@{id}"), &to).ok();
        let read = |name: &str| fs::read(restored_root(&to, &unattended.root()).join(name)).unwrap();
        assert_eq!(read("day"), day.to_string().as_bytes());
        // The three `only-on` files were last written on this day and the two days before it.
        for day in day.saturating_sub(2).max(1)..=day {
            assert!(read(&format!("only-on-{}", day % 3)) == [day as u8; 100_000]);
        }
    }
    unattended.let_retention_catch_up();
    // Three days of WAL are retained, plus the WAL that each backup needs, including deleted backups that can still be
    // undeleted.
    let files = wait::poll(wait::TIMEOUT, || {
        let journal = unattended.json(&["get", "journal", DATABASE]);
        let files = journal["items"].as_array().unwrap().len();
        (files < 100 && !journal.to_string().contains("000000010000000000000001")).then_some(files)
    });
    let files = files.unwrap_or_else(|| {
        let journal = unattended.cluster().ctl(["get", "journal", DATABASE]);
        let snapshots = unattended
            .cluster()
            .ctl(["get", "snapshots", DATABASE, "--include-deleted"]);
        panic!("old WAL was not deleted:\n{}{}", journal.text(), snapshots.text())
    });
    println!(
        "{} nights, {files} files of WAL, sizes {sizes:?}",
        unattended.days
    );
    let described = unattended.json(&["describe", "journal", DATABASE]);
    assert_eq!(described["items"][0]["missing"], serde_json::json!([]));
    // The latest state and every retained backup can be restored.
    let mut restores = vec![(DATABASE.to_owned(), unattended.days)];
    for ((day, _), id) in unattended.snapshots(DATABASE) {
        restores.push((format!("{DATABASE}@{id}"), day - first_day + 1));
    }
    for (number, (selector, rows)) in restores.iter().enumerate() {
        let to = unattended.archiving.path(&format!("restored-{number}"));
        let _ = unattended
            .cluster()
            .ctl(["restore", selector, "--to", to.to_str().unwrap()])
            .ok();
        let mut server = Server::at(&to, &unattended.archiving.path("restored.socket"));
        server.start();
        assert_eq!(
            server.number("SELECT count(*) FROM nights"),
            *rows as i64,
            "{selector}"
        );
    }
    let _ = unattended.cluster().ctl(["verify", "--read-data"]).ok();
    // The store grows only while the number of retained snapshots does.
    let (middle, end) = (sizes[sizes.len() / 2], sizes[sizes.len() - 1]);
    assert!(end < middle * 3 / 2, "the store kept growing: {sizes:?}");
    // Each segment ends in the same chunk of zeros. Its copies must not outlive their segments.
    let copies = most_copies_of_a_chunk(&store);
    println!("the most frequent chunk has {copies} copies");
    assert!(copies < 100, "a chunk has {copies} copies");
    unattended.assert_expired_wal_is_explained();
}
