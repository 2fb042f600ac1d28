//! Runs the migrations of Django's contributed applications while the site serves requests.

use super::{Protected, contents, options};
use holdfast_integration::{
    harness::{
        Cluster, Output, Process,
        managed::{DATABASE, Flavor, Managed, OWNER},
    },
    wait,
};
use std::{fs, process::Command};

/// Debian installs Django for this interpreter, which need not be the first in `PATH`.
const PYTHON: &str = "/usr/bin/python3";

pub(super) fn django(db: &Managed, action: &str) -> Command {
    let mut command = db.client_as(OWNER, PYTHON);
    command.args(["-c", include_str!("migrations/application.py"), action]);
    command
}

#[test]
fn django_migrates_under_load_and_protection_resumes() {
    let db = Managed::new(Flavor::Rds, 15, "");
    let _ = Output::of(django(&db, "install")).ok();
    let world = Protected::on(Cluster::start_with(options(&db)), db, "");
    let db = &world.db;
    let stop_file = db.dir().join("stop");
    let mut serve = django(db, "serve");
    serve.arg(&stop_file);
    let site = Process::start("django", serve, None);
    let wait_for_request = || {
        let line = site.wait_for_line(site.mark(), wait::TIMEOUT, |line| line.parse::<u32>().is_ok());
        assert!(line.is_some(), "{}", site.tail(40));
    };
    wait_for_request();
    let before = world.wait_protected();

    let applied = Output::of(django(db, "migrate")).ok().text().lines().count();
    assert!(applied >= 15, "{applied} migrations");
    world.wait_protected();
    wait_for_request();
    fs::write(&stop_file, "").unwrap();
    let status = wait::until("the site to stop", || site.exited());
    assert!(status.success(), "{}", site.tail(40));

    let (expected, after) = (contents(db, DATABASE), db.now());
    world.wait_recoverable(&after);
    world.assert_restores(&after, &expected);
    let journal = world.journal();
    let periods = journal["periods"].as_array().unwrap();
    assert!(
        periods.iter().any(|period| period["state"] == "gap"),
        "{journal:#}"
    );
    // The range before the migrations still has the old schema.
    let _ = world.restore_as("old", &["--at", &before]).ok();
    assert_eq!(db.query_in("old", "SELECT count(*) FROM django_migrations"), "3");
    println!("{applied} migrations during {} requests", site.mark() - 1);
}
