//! Files and a PostgreSQL server are left alone for weeks, or (HOLDFAST_LONG) for a year: each night is saved, exactly what the policy
//! wants is left, with the WAL that recoveries need and no more, and the store stays as large as it was. A source that fails for a
//! week and a store without room are told once, and again when that is over.

use holdfast_integration::{
    bench::measure::stored_bytes,
    harness::{
        Archiving, Cluster, Options, Receiver, Server,
        archiving::{AGENT, SOURCE as DATABASE},
        restored_root, source_document,
    },
    seed, wait,
};
use serde_json::Value;
use std::{collections::BTreeSet, fs, path::PathBuf};

/// Names the file, which the programs find in the cluster's directory.
const CLOCK: (&str, &str) = ("HOLDFAST_TEST_CLOCK", "clock");
const FILES: &str = "web1/data";
/// Its directory is away for a week.
const FAILING: &str = "web1/failing";
const DAY: u64 = 24 * 3600;
const POLICY: &str = "kind: Policy\nname: nightly\nschedule: '0 2 * * *'\ntime_zone: UTC\n\
                      keep: {daily: 4, weekly: 2, monthly: 12, at_least: 1, recovery: 3d}\n";

/// A day since 1970, and the month that it belongs to.
type Night = (u64, u64);

struct Alone {
    archiving: Archiving,
    days: u64,
    /// Seconds by which the clocks are ahead beside those days.
    seconds: u64,
    receiver: Receiver,
}

impl Alone {
    fn begin() -> Self {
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
        // From the next six o'clock on: the test's own hours then cross neither midnight nor the schedule.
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
            seconds,
            receiver,
        }
    }

    fn set_clock(&self) {
        let new = self.cluster().dir().join("clock.new");
        fs::write(&new, (self.days * DAY + self.seconds).to_string()).unwrap();
        rustix::fs::rename(&new, self.cluster().dir().join(CLOCK.1)).unwrap();
    }

    /// How often something with that word was told, as `new` or as `solved`.
    fn told(&self, kind: &str, word: &str) -> usize {
        let news = self.receiver.news("/ops", kind).into_iter();
        news.filter(|(subject, text)| subject.contains(word) || text.contains(word))
            .count()
    }

    /// Lets minutes pass until it is.
    fn wait_told(&mut self, kind: &str, word: &str) {
        wait::until(&format!("{word} to be told as {kind}"), || {
            self.seconds += 5;
            self.set_clock();
            (self.told(kind, word) > 0).then_some(())
        });
    }

    /// The store has less free than its reserve, until people were told.
    fn run_out_of_room(&mut self) {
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
            self.wait_told(kind, "below the reserve");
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

    fn saved_at(&self, source: &str) -> Value {
        self.json(&["get", "schedule", source])["items"][0]["whole_at"].clone()
    }

    /// A day's work, and the night after it.
    fn day(&mut self) {
        self.days += 1;
        if self.days.is_multiple_of(330) {
            // The one thing that a year asks for.
            let kit = self.cluster().kit();
            let _ = self
                .cluster()
                .ctl(["admin", "renew", "--kit", kit.to_str().unwrap()])
                .ok();
        }
        let before = [FILES, DATABASE].map(|source| self.saved_at(source));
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
                (self.saved_at(source) != before).then_some(())
            });
        }
    }

    /// Nights of the snapshots that there are, newest first, each with its snapshot.
    fn snapshots(&self, source: &str) -> Vec<(Night, String)> {
        let all = self.json(&["get", "snapshots", source]);
        let text = |snapshot: &Value, name: &str| snapshot[name].as_str().unwrap().to_owned();
        let items = all["items"].as_array().unwrap().iter();
        items
            .map(|item| (night_of(&text(item, "finished_at")), text(item, "id")))
            .collect()
    }
}

/// The night of a date such as 2026-12-23T… (Howard Hinnant's days_from_civil).
fn night_of(date: &str) -> Night {
    let part = |from: usize, to: usize| date[from..to].parse::<u64>().unwrap();
    let (year, month, day) = (part(0, 4), part(5, 7), part(8, 10));
    let of_month = year * 12 + month;
    let year = if month <= 2 { year - 1 } else { year };
    let (era, of_era) = (year / 400, year % 400);
    let of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    let day = era * 146_097 + of_era * 365 + of_era / 4 - of_era / 100 + of_year - 719_468;
    (day, of_month)
}

/// What the policy keeps of a snapshot a day: the last four days, and the last one of two weeks and twelve months that are over.
fn wanted(nights: &[Night]) -> BTreeSet<Night> {
    let newest = *nights.last().unwrap();
    // 1970 began on a Thursday.
    let week = |night: &Night| (night.0 + 3) / 7;
    let mut wanted: BTreeSet<Night> = nights.iter().rev().take(4).copied().collect();
    for back in 1..=2 {
        wanted.extend(
            nights
                .iter()
                .filter(|night| week(night) + back == week(&newest))
                .max(),
        );
    }
    for back in 1..=12 {
        wanted.extend(nights.iter().filter(|night| night.1 + back == newest.1).max());
    }
    wanted
}

#[test]
fn weeks_without_anybody() {
    let mut alone = Alone::begin();
    let store = alone.cluster().store_dir();
    let (mut made, mut sizes) = (Vec::new(), Vec::new());
    for _ in 0..seed::count(18, 365) {
        alone.day();
        made.push(alone.snapshots(FILES)[0].0);
        sizes.push(stored_bytes(&store));
        let failing = alone.cluster().dir().join("failing");
        match alone.days {
            2 => fs::remove_dir(failing).unwrap(),
            9 => {
                alone.wait_told("new", FAILING);
                assert_eq!(alone.told("solved", FAILING), 0);
                fs::create_dir(failing).unwrap();
            }
            12 => {
                alone.wait_told("solved", FAILING);
                alone.run_out_of_room();
            }
            _ => {}
        }
    }
    for word in [FAILING, "below the reserve"] {
        assert_eq!(
            ["new", "solved"].map(|kind| alone.told(kind, word)),
            [1, 1],
            "{word}"
        );
    }
    assert_eq!(alone.told("new", FILES), 0);
    for source in [FILES, DATABASE] {
        let left = || {
            alone
                .snapshots(source)
                .iter()
                .map(|(night, _)| *night)
                .collect::<BTreeSet<_>>()
        };
        wait::until(&format!("old snapshots of {source} to go"), || {
            (left() == wanted(&made)).then_some(())
        });
    }
    // By the test's clock, a WAL file that was waiting during the agent's last report is weeks old.
    wait::until("a status without problems", || {
        (alone.json(&["status"])["broken"] == 0).then_some(())
    });

    // Each one that is left has its day.
    let first = made[0].0;
    for ((day, _), id) in alone.snapshots(FILES) {
        let (to, day) = (alone.cluster().dir().join(&id), day - first + 1);
        let _ = alone.cluster().restore(&format!("{FILES}@{id}"), &to).ok();
        let read = |name: &str| fs::read(restored_root(&to, &alone.root()).join(name)).unwrap();
        assert_eq!(read("day"), day.to_string().as_bytes());
        for day in day.saturating_sub(2).max(1)..=day {
            assert!(read(&format!("only-on-{}", day % 3)) == [day as u8; 100_000]);
        }
    }
    // WAL of three days stays, and what each backup needs itself, also while it can be brought back.
    let files = wait::until("old WAL to go", || {
        let journal = alone.json(&["get", "journal", DATABASE]);
        let files = journal["items"].as_array().unwrap().len();
        (files < 100 && !journal.to_string().contains("000000010000000000000001")).then_some(files)
    });
    println!("{} nights, {files} files of WAL, sizes {sizes:?}", alone.days);
    let described = alone.json(&["describe", "journal", DATABASE]);
    assert_eq!(described["items"][0]["missing"], serde_json::json!([]));
    // And the newest state comes back, and that of each backup.
    let mut restores = vec![(DATABASE.to_owned(), alone.days)];
    for ((day, _), id) in alone.snapshots(DATABASE) {
        restores.push((format!("{DATABASE}@{id}"), day - first + 1));
    }
    for (number, (what, rows)) in restores.iter().enumerate() {
        let to = alone.archiving.path(&format!("restored-{number}"));
        let _ = alone
            .cluster()
            .ctl(["restore", what, "--to", to.to_str().unwrap()])
            .ok();
        let mut server = Server::at(&to, &alone.archiving.path("restored.socket"));
        server.start();
        assert_eq!(
            server.number("SELECT count(*) FROM nights"),
            *rows as i64,
            "{what}"
        );
    }
    let _ = alone.cluster().ctl(["verify", "--read-data"]).ok();
    // The store grows for as long as the policy keeps more, and then no further.
    let (middle, end) = (sizes[sizes.len() / 2], sizes[sizes.len() - 1]);
    assert!(end < middle * 3 / 2, "the store went on growing: {sizes:?}");
}
