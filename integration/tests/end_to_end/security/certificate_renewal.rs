//! Tests that agent certificates, the CA that issues them and an administrator's context are renewed as they expire, so
//! that backups keep running for years.
//!
//! The programs read their clock offset from a file, so simulated months pass instantly.

use holdfast_integration::{
    harness::{Cluster, Options, Output, exit_code::DENIED, source_document},
    tree,
};
use std::{fs, path::PathBuf};

/// The environment variable and file name of the test clock. The programs look for the file in the cluster's directory.
const CLOCK: (&str, &str) = ("HOLDFAST_TEST_CLOCK", "clock");

struct Fixture {
    cluster: Cluster,
    day: u64,
}

impl Fixture {
    fn start() -> Self {
        let cluster = Cluster::start_with(Options {
            env: vec![(CLOCK.0.into(), CLOCK.1.into())],
            ..Options::default()
        });
        Self { cluster, day: 0 }
    }

    fn advance_days(&mut self, days: u64) {
        self.day += days;
        let temporary = self.cluster.dir().join("clock.new");
        fs::write(&temporary, (self.day * 24 * 3600).to_string()).unwrap();
        rustix::fs::rename(&temporary, self.cluster.dir().join(CLOCK.1)).unwrap();
    }

    fn source_dir(&self, agent: &str) -> PathBuf {
        self.cluster.dir().join("data").join(agent)
    }

    fn add_host(&mut self, agent: &str) {
        let root = self.source_dir(agent);
        fs::create_dir_all(&root).unwrap();
        self.cluster.add_agent(agent, &[&root]);
        let document = source_document(&format!("{agent}/data"), &root, &[]);
        self.cluster.apply(&document);
    }

    /// Takes a backup on the current simulated day and checks that it restores.
    fn assert_protected(&self, agent: &str) {
        let (root, source) = (self.source_dir(agent), format!("{agent}/data"));
        fs::write(root.join("day"), self.day.to_string()).unwrap();
        self.cluster.wait_connected(agent);
        let _ = self.cluster.backup(&source).ok();
        self.cluster.assert_restores(&source, &root, &tree::read(&root));
    }

    fn restart_controller(&mut self) {
        self.cluster.stop_controller();
        self.cluster.start_controller(None);
        self.cluster.wait_ready();
    }

    fn renew(&self, extra_args: &[&str]) -> Output {
        let kit = self.cluster.kit();
        let args = ["admin", "renew", "--kit", kit.to_str().unwrap()];
        self.cluster.ctl(args.iter().chain(extra_args))
    }

    fn warnings(&self) -> String {
        self.cluster.ctl(["status", "-o", "json"]).ok().json()["warnings"].to_string()
    }
}

#[test]
fn backups_and_restores_work_for_400_days() {
    let mut fixture = Fixture::start();
    fixture.add_host("web1");
    fixture.add_host("web2");
    // Certificates last 90 days and are renewed after 60. For each certificate, one of these days falls between its
    // renewal time and its expiry.
    let days = [20, 45, 75, 100, 130, 160, 200, 230, 265, 295, 330, 350, 380, 400];
    for (step, day) in days.into_iter().enumerate() {
        fixture.advance_days(day - fixture.day);
        match day {
            20 => fixture.cluster.kill_agent("web2"),
            // The certificate of `web2` expired while the agent was stopped.
            200 => fixture.cluster.start_agent("web2", None),
            350 => {
                assert!(
                    fixture.warnings().contains("admin renew"),
                    "{}",
                    fixture.warnings()
                );
                let _ = fixture.renew(&[]).ok();
                assert!(
                    !fixture.warnings().contains("admin renew"),
                    "{}",
                    fixture.warnings()
                );
            }
            _ => {}
        }
        // Restarts show that the renewed certificates were saved.
        match step % 4 {
            1 => fixture.restart_controller(),
            3 => fixture.cluster.start_agent("web1", None),
            _ => {}
        }
        fixture.assert_protected("web1");
        if !(20..200).contains(&day) {
            fixture.assert_protected("web2");
        }
    }
}

#[test]
fn renewal_invalidates_copies_of_the_old_context() {
    let fixture = Fixture::start();
    let (context, copy) = (fixture.cluster.config_dir(), fixture.cluster.dir().join("copy"));
    fs::create_dir(&copy).unwrap();
    for entry in fs::read_dir(&context).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_file() {
            fs::copy(entry.path(), copy.join(entry.file_name())).unwrap();
        }
    }
    let status = ["--config-dir", copy.to_str().unwrap(), "status"];
    let _ = fixture.cluster.ctl(status).ok();
    let _ = fixture.renew(&[]).ok();
    let refused = fixture.cluster.ctl(status);
    assert_eq!(refused.code, DENIED, "{}", refused.stderr);
    assert!(refused.stderr.contains("admin renew"), "{}", refused.stderr);
    let _ = fixture.cluster.ctl(["status"]).ok();
}

#[test]
fn kit_replaces_a_lost_context_and_an_expired_ca() {
    let mut fixture = Fixture::start();
    fixture.add_host("web1");
    fixture.assert_protected("web1");
    // Six years pass without any activity.
    fixture.cluster.kill_agent("web1");
    fixture.advance_days(6 * 365);
    fixture.cluster.stop_controller();
    fixture.cluster.start_controller(None);
    fixture.cluster.wait_listening();
    fs::remove_dir_all(fixture.cluster.config_dir()).unwrap();

    let unknown = fixture.renew(&[]);
    assert!(
        unknown.code != 0 && unknown.stderr.contains("--address"),
        "{}",
        unknown.stderr
    );
    let address = fixture.cluster.address().to_owned();
    let _ = fixture.renew(&["--address", &address]).ok();
    fixture.cluster.start_agent("web1", None);
    fixture.assert_protected("web1");

    // The original recovery kit accepts data signed under the administrator certificate that it has just issued.
    fixture.add_host("web2");
    fixture.assert_protected("web2");
    let store = format!("file://{}", fixture.cluster.store_dir().display());
    let kit = fixture.cluster.kit();
    let args = [
        "recover",
        "--from",
        &store,
        "--kit",
        kit.to_str().unwrap(),
        "--list",
    ];
    let listed = fixture.cluster.ctl(args).ok().text();
    assert!(
        listed.contains("web1/data") && listed.contains("web2/data"),
        "{listed}"
    );
}
