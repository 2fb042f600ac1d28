//! Years pass and nothing stops: certificates, the CA that makes them and an admin's context end and are renewed. The programs' clock
//! follows a file, so that months take a moment.

use holdfast_integration::{
    harness::{Cluster, Options, Output, source_document},
    tree,
};
use std::{fs, path::PathBuf};

/// Names the file, which the programs find in the cluster's directory.
const CLOCK: (&str, &str) = ("HOLDFAST_TEST_CLOCK", "clock");

struct Years {
    cluster: Cluster,
    day: u64,
}

impl Years {
    fn begin() -> Self {
        let cluster = Cluster::start_with(Options {
            env: vec![(CLOCK.0.into(), CLOCK.1.into())],
            ..Options::default()
        });
        Self { cluster, day: 0 }
    }

    fn pass(&mut self, days: u64) {
        self.day += days;
        let new = self.cluster.dir().join("clock.new");
        fs::write(&new, (self.day * 24 * 3600).to_string()).unwrap();
        rustix::fs::rename(&new, self.cluster.dir().join(CLOCK.1)).unwrap();
    }

    fn root(&self, agent: &str) -> PathBuf {
        self.cluster.dir().join("data").join(agent)
    }

    fn add_host(&mut self, agent: &str) {
        let root = self.root(agent);
        fs::create_dir_all(&root).unwrap();
        self.cluster.add_agent(agent, &[&root]);
        let document = source_document(&format!("{agent}/data"), &root, &[]);
        self.cluster.apply(&document);
    }

    /// A backup of today, and its restore.
    fn assert_protected(&self, agent: &str) {
        let (root, source) = (self.root(agent), format!("{agent}/data"));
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

    fn renew(&self, more: &[&str]) -> Output {
        let kit = self.cluster.kit();
        let args = ["admin", "renew", "--kit", kit.to_str().unwrap()];
        self.cluster.ctl(args.iter().chain(more))
    }

    fn warnings(&self) -> String {
        self.cluster.ctl(["status", "-o", "json"]).ok().json()["warnings"].to_string()
    }
}

#[test]
fn for_400_days_backups_and_restores_work() {
    let mut years = Years::begin();
    years.add_host("web1");
    years.add_host("web2");
    // Certificates of 90 days are renewed after 60: each is looked at in between.
    let days = [20, 45, 75, 100, 130, 160, 200, 230, 265, 295, 330, 350, 380, 400];
    for (step, day) in days.into_iter().enumerate() {
        years.pass(day - years.day);
        match day {
            20 => years.cluster.kill_agent("web2"),
            // Its certificate ended while it was off.
            200 => years.cluster.start_agent("web2", None),
            350 => {
                assert!(years.warnings().contains("admin renew"), "{}", years.warnings());
                let _ = years.renew(&[]).ok();
                assert!(!years.warnings().contains("admin renew"), "{}", years.warnings());
            }
            _ => {}
        }
        match step % 4 {
            1 => years.restart_controller(),
            3 => years.cluster.start_agent("web1", None),
            _ => {}
        }
        years.assert_protected("web1");
        if !(20..200).contains(&day) {
            years.assert_protected("web2");
        }
    }
}

#[test]
fn what_was_copied_from_a_context_ends_with_it() {
    let years = Years::begin();
    let (context, copy) = (years.cluster.config_dir(), years.cluster.dir().join("copy"));
    fs::create_dir(&copy).unwrap();
    for entry in fs::read_dir(&context).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_file() {
            fs::copy(entry.path(), copy.join(entry.file_name())).unwrap();
        }
    }
    let status = ["--config-dir", copy.to_str().unwrap(), "status"];
    let _ = years.cluster.ctl(status).ok();
    let _ = years.renew(&[]).ok();
    let refused = years.cluster.ctl(status);
    assert_eq!(refused.code, 12, "{}", refused.stderr);
    assert!(refused.stderr.contains("admin renew"), "{}", refused.stderr);
    let _ = years.cluster.ctl(["status"]).ok();
}

#[test]
fn the_kit_brings_back_a_lost_context_and_a_ca_that_ended() {
    let mut years = Years::begin();
    years.add_host("web1");
    years.assert_protected("web1");
    // Six years without anybody.
    years.cluster.kill_agent("web1");
    years.pass(6 * 365);
    years.cluster.stop_controller();
    years.cluster.start_controller(None);
    years.cluster.wait_listening();
    fs::remove_dir_all(years.cluster.config_dir()).unwrap();

    let unknown = years.renew(&[]);
    assert!(
        unknown.code != 0 && unknown.stderr.contains("--address"),
        "{}",
        unknown.stderr
    );
    let address = years.cluster.address().to_owned();
    let _ = years.renew(&["--address", &address]).ok();
    years.cluster.start_agent("web1", None);
    years.assert_protected("web1");

    // The printed kit knows whoever it made an admin.
    years.add_host("web2");
    years.assert_protected("web2");
    let store = format!("file://{}", years.cluster.store_dir().display());
    let kit = years.cluster.kit();
    let args = [
        "recover",
        "--from",
        &store,
        "--kit",
        kit.to_str().unwrap(),
        "--list",
    ];
    let listed = years.cluster.ctl(args).ok().text();
    assert!(
        listed.contains("web1/data") && listed.contains("web2/data"),
        "{listed}"
    );
}
