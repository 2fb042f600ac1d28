//! An operator monitors a small fleet with a month of history.

use holdfast_integration::{
    harness::{
        Cluster, Options, browser::Browser, console::Console, exit_code::APPROVAL_NEEDED, http_mock,
        source_document,
    },
    seed::Rng,
    wait,
};
use serde_json::Value;
use std::{
    fs,
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
};

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
const NIGHTS: u64 = 30;
const HOSTS: [&str; 3] = ["web1", "mail1", "files1"];
const SCHEDULED: [&str; 5] = [
    "web1/uploads",
    "web1/etc",
    "mail1/maildir",
    "files1/projects",
    "files1/scans",
];
const MANUAL: &str = "files1/archive";
// WebDriver key codes.
pub(super) const TAB: char = '\u{e004}';
pub(super) const ENTER: char = '\u{e007}';

#[test]
#[ignore = "needs chromium and chromedriver; integration/run.sh --long runs it"]
fn an_operator_finds_the_problem_and_controls_jobs() {
    let mut cluster = Cluster::start_with(Options::with_test_clock());
    let (console, browser) = (Console::start(&cluster), Browser::start());
    browser.open(&format!("http://{}/", console.address));
    browser.wait_for_text("Not signed in");
    browser.capture("signed-out");
    browser.open(&console.link());
    browser.wait_for_text("No sources yet");
    browser.capture("overview-empty");
    the_keyboard_and_the_theme_switch_work(&browser);

    // A server on another port of this host receives the theme, but not the session.
    let port =
        http_mock::serve(|request| http_mock::response(200, request.header("cookie").unwrap_or_default()));
    browser.open(&format!("http://127.0.0.1:{port}/"));
    assert_eq!(
        browser.evaluate("document.body.innerText"),
        "holdfast_theme=system"
    );

    let mut fleet = Fleet::start(&mut cluster);
    (0..NIGHTS).for_each(|night| fleet.simulate_night(night));
    fleet.test_restores_and_replicate();
    browser.open(&console.link());
    browser.wait_for("//tbody/tr[1][contains(., 'files1/scans') and contains(., 'At risk')]");
    browser.wait_for("//tbody/tr[contains(., 'web1/uploads') and contains(., 'Protected')]");
    browser.capture("overview");
    browser.press("files1/scans");
    browser.wait_for_text("This source is at risk");
    browser.capture("source-at-risk");
    browser.press("Overview");
    browser.press("web1/uploads");
    browser.wait_for_text("Keep: daily 14");
    browser.capture("source");
    browser.press("Show the report");
    browser.wait_for_text("Test restore of web1/uploads");
    browser.capture("job-test-restore");

    an_undelivered_alert_marks_its_channel(&mut fleet, &browser);

    fleet.add_file(MANUAL, "large", 24 << 20);
    cluster.apply_limits(MANUAL, &root(&cluster, MANUAL), "{bandwidth: 64KiB/s}");
    browser.press("Overview");
    browser.press(MANUAL);
    browser.press("Back up now");
    browser.wait_for("//progress");
    browser.capture_paused("job");
    browser.press("Jobs");
    browser.wait_for("//table//progress");
    browser.capture_paused("jobs");
    browser.press("Cancel");
    browser.wait_for("//h1[contains(., 'Cancelled')]");

    for (label, name) in [
        ("Recovery plans", "plans-empty"),
        ("Hosts", "hosts"),
        ("Cluster", "cluster"),
        ("Approvals", "approvals-disabled"),
        ("Audit log", "audit"),
    ] {
        browser.press(label);
        browser.wait_for(&format!("//h1[.='{label}']"));
        browser.capture(name);
    }
    browser.press("Cluster");
    browser.wait_for_text("Losing one controller can stop backups");
    let second = Console::start_for_new_user(&cluster, "robin", &["--role", "admin"]);
    browser.open(&second.link());
    a_second_person_approves(&cluster, &browser);
    cluster.stop_controller();
    browser.press("Overview");
    browser.wait_for_text("Cluster unavailable");
    browser.capture("unavailable");
}

fn the_keyboard_and_the_theme_switch_work(browser: &Browser) {
    browser.key(TAB);
    assert_eq!(
        browser.evaluate("document.activeElement.innerText"),
        "Skip to content"
    );
    browser.key(ENTER);
    assert_eq!(browser.evaluate("document.activeElement.id"), "main");
    let backgrounds = ["Dark", "Light", "System"].map(|theme| {
        browser.press(theme);
        browser.wait_for(&format!("//button[.='{theme}'][@aria-pressed='true']"));
        browser.evaluate("getComputedStyle(document.querySelector('.card')).backgroundColor")
    });
    assert_ne!(backgrounds[0], backgrounds[1]);
}

/// The webhook accepts only the test message. The alert is about the source that is at risk.
fn an_undelivered_alert_marks_its_channel(fleet: &mut Fleet<'_>, browser: &Browser) {
    /// A problem is alerted once it has persisted this long.
    const SETTLE: u64 = 10 * 60;
    let was_tested = AtomicBool::new(false);
    let port = http_mock::serve(move |_| {
        let status = if was_tested.swap(true, Ordering::Relaxed) {
            500
        } else {
            200
        };
        http_mock::response(status, "ok")
    });
    browser.press("Notifications");
    browser.press("Add a channel");
    browser.press("Slack");
    browser.fill("url", &format!("http://127.0.0.1:{port}/hook"));
    browser.fill("name", "ops");
    browser.press("Test and save");
    browser.wait_for_text("Channel ops was saved");
    browser.press("Notifications");
    browser.wait_for("//main[not(contains(., 'was saved'))]//td[.='ops']");
    browser.reload_until("//td[@data-label='State'][starts-with(., 'Failing')]", || {
        fleet.advance(SETTLE)
    });
}

fn a_second_person_approves(cluster: &Cluster, browser: &Browser) {
    let _ = cluster.ctl(["approve", "--enable"]).ok();
    let snapshot = cluster.snapshots(MANUAL).remove(0);
    let delete = || cluster.ctl(["snapshot", "delete", &snapshot]);
    let _ = delete().expect_code(APPROVAL_NEEDED);
    browser.press("Overview");
    browser.wait_for_text("for two-person approval");
    browser.capture("overview-approvals");
    browser.press("Approvals");
    browser.wait_for_text(&snapshot);
    browser.capture("approvals");
    browser.press("Approve");
    browser.wait_for_text("Approved by");
    let _ = delete().ok();
}

fn root(cluster: &Cluster, source: &str) -> PathBuf {
    cluster.dir().join("srv").join(source)
}

struct Fleet<'a> {
    cluster: &'a Cluster,
    rng: Rng,
    /// Seconds by which the programs' clocks are ahead.
    clock_offset: u64,
}

impl<'a> Fleet<'a> {
    fn start(cluster: &'a mut Cluster) -> Self {
        // Set the clock to 02:05 UTC, five minutes after the nightly run.
        let clock_offset =
            (DAY + 2 * HOUR + 300 - holdfast_core::unix_millis(holdfast_core::now()) / 1000 % DAY) % DAY;
        cluster.set_clock_ahead(clock_offset);
        let standby = cluster.dir().join("standby");
        fs::create_dir(&standby).unwrap();
        let mut documents = format!(
            "kind: Store\nname: nas\nsite: standby\nlocation: {standby:?}\n---\n\
             kind: Policy\nname: nightly\nschedule: '0 2 * * *'\ntime_zone: UTC\nkeep: {{daily: 14, weekly: 8}}\nsites: [standby]\n"
        );
        for source in SCHEDULED.into_iter().chain([MANUAL]) {
            let root = root(cluster, source);
            fs::create_dir_all(&root).unwrap();
            let policy = if source == MANUAL { "none" } else { "nightly" };
            documents += &format!("---\n{}policy: {policy}\n", source_document(source, &root, &[]));
        }
        for host in HOSTS {
            let allowed = root(cluster, host);
            cluster.join_agent(host, &[&allowed]);
            let (config, scratch) = (
                &cluster.agent(host).config,
                cluster.dir().join(format!("scratch-{host}")),
            );
            fs::write(
                config,
                format!("scratch = {scratch:?}\n{}", fs::read_to_string(config).unwrap()),
            )
            .unwrap();
            cluster.start_agent(host, None);
            cluster.wait_connected(host);
        }
        let mut fleet = Self {
            cluster,
            rng: Rng::new(1),
            clock_offset,
        };
        for source in SCHEDULED.into_iter().chain([MANUAL]) {
            fleet.add_file(source, "first", 1 << 20);
        }
        fleet.cluster.apply(&documents);
        let _ = fleet.cluster.backup(MANUAL).ok();
        fleet
    }

    fn add_file(&mut self, source: &str, name: &str, len: usize) {
        let mut bytes = vec![0; len];
        self.rng.fill(&mut bytes);
        fs::write(root(self.cluster, source).join(name), bytes).unwrap();
    }

    fn advance(&mut self, seconds: u64) {
        self.clock_offset += seconds;
        self.cluster.set_clock_ahead(self.clock_offset);
        HOSTS.iter().for_each(|host| self.cluster.wait_connected(host));
    }

    fn jobs(&self) -> Vec<Value> {
        self.cluster.ctl(["get", "jobs", "-o", "json"]).ok().rows()
    }

    /// Simulates one night's backups. One source's directory is missing for a single night, and another's for the last
    /// three.
    fn simulate_night(&mut self, night: u64) {
        self.add_file(
            "web1/uploads",
            &format!("photo-{night}"),
            // An arbitrary size that varies from night to night.
            (night as usize * 7 % 5 + 1) * 40_000,
        );
        let rename = |source: &str, move_back: bool| {
            let (original, moved) = (
                root(self.cluster, source),
                root(self.cluster, &format!("{source}.away")),
            );
            let (from, to) = if move_back {
                (moved, original)
            } else {
                (original, moved)
            };
            rustix::fs::rename(from, to).unwrap();
        };
        match night {
            11 | 12 => rename("mail1/maildir", night == 12),
            27 => rename("files1/scans", false),
            _ => {}
        }
        let jobs_before = self.jobs().len();
        self.advance(DAY);
        wait::until("the night's backups", || {
            let jobs = self.jobs();
            let new_jobs = &jobs[..jobs.len() - jobs_before];
            let has_run = |source: &&str| {
                new_jobs
                    .iter()
                    .any(|job| job["source"] == *source && job["kind"] == "backup")
            };
            (SCHEDULED.iter().all(has_run) && jobs.iter().all(|job| !job["finished_at"].is_null()))
                .then_some(())
        });
    }

    fn test_restores_and_replicate(&mut self) {
        // Omit the last source, whose directory is missing.
        for source in &SCHEDULED[..4] {
            let _ = self
                .cluster
                .ctl(["verify", source, "--test-restore", "--wait"])
                .ok();
        }
        self.advance(7 * HOUR);
        wait::until("replication to the secondary store", || {
            let status = self.cluster.ctl(["status", "-o", "json"]).ok().json();
            (status["sources_by_state"]["protected"] == 4).then_some(())
        });
    }
}
