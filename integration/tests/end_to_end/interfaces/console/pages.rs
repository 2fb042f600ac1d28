//! The console's pages report what the command line reports, and their buttons work.

use holdfast_integration::{
    harness::{
        Cluster,
        console::{Console, Response},
        source_document,
    },
    seed::Rng,
    wait,
};
use std::fs;

/// The name of a missing root. It would be markup if it were not escaped.
const MISSING: &str = "<i>missing";
/// The only script of a page.
pub(super) const SCRIPT: &str = r#"<script src="/console.js" defer></script>"#;

#[test]
fn pages_show_the_state_of_the_cluster_and_never_an_outdated_one() {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("data");
    fs::create_dir(&root).unwrap();
    fs::write(root.join("file"), "content").unwrap();
    cluster.add_agent("web1", &[&root]);
    cluster.apply_source("web1/good", &root);
    cluster.apply_source("web1/lost", &root.join(MISSING));
    let console = Console::start(&cluster);
    let _ = page(&console, "/source?source=web1/good").shows(&["Pending", "No snapshots yet"]);

    back_up(&cluster, &console, "web1/good", "succeeded");
    back_up(&cluster, &console, "web1/lost", "failed");
    problems_come_first(&console);
    a_job_can_be_cancelled(&cluster, &console);
    let _ = page(&console, "/cluster").shows(&["ctl1 primary", "Leader", "No secondary store", "Root CA"]);
    let _ = page(&console, "/hosts").shows(&["web1 Connected 2 sources 1 at risk"]);
    let _ = page(&console, "/hosts/recover?name=web1").shows(&[
        "web1/good",
        "web1/lost is not recovered",
        "host recover web1",
    ]);
    let omitted = page(&console, "/hosts/recover?name=web1&omit=lost&accept_suspect=on");
    let omitted = omitted.shows(&["host recover web1 --omit lost --accept-suspect"]);
    assert!(!omitted.text().contains("web1/lost is not recovered"));
    let _ = page(&console, "/hosts?q=mail").shows(&["No host matches"]);
    let _ = page(&console, "/audit").shows(&["admin/admin", "web1/good"]);

    everything_becomes_protected(&cluster, &console);
    a_partial_job_names_its_paths(&cluster, &console);

    cluster.kill_agent("web1");
    cluster.stop_controller();
    let response = console
        .get("/")
        .expect(503)
        .shows(&["Cluster unavailable", "unknown"]);
    assert!(!response.html().contains("protected"));
    cluster.start_controller(None);
    cluster.wait_ready();
    let _ = page(&console, "/").shows(&["web1/good"]);
    let hosts = page(&console, "/hosts").shows(&["Last seen"]);
    assert!(!hosts.text().contains("Last seen –"), "{}", hosts.text());

    let _ = cluster.ctl(["delete", "agent", "web1", "--yes"]).ok();
    let _ = page(&console, "/hosts").shows(&["Deleted hosts that have backups Recover web1"]);
}

/// Requests a page, and checks the rules that apply to all pages.
#[track_caller]
pub(super) fn page(console: &Console, path: &str) -> Response {
    let response = console.get(path).expect(200);
    let html = response.html().replacen(SCRIPT, "", 1);
    for forbidden in ["<script", "<style", " style=", MISSING] {
        assert!(!html.contains(forbidden), "{path} contains {forbidden}");
    }
    for link in response.links() {
        let is_local = link.starts_with(&console.base)
            || ["#main", "/icon.svg", "/console.css"].contains(&link.as_str());
        assert!(is_local, "{path} links to {link}");
    }
    response
}

/// Selects "Back up now", and returns the job's ID.
fn start_backup(console: &Console, source: &str) -> String {
    let response = console.post("/backup", &[("source", source)]).expect(303);
    response
        .header("location")
        .unwrap()
        .split_once("/job?id=")
        .unwrap()
        .1
        .to_owned()
}

fn back_up(cluster: &Cluster, console: &Console, source: &str, outcome: &str) {
    let id = start_backup(console, source);
    let job = cluster.wait_for_job(&id, "finished", |job| !job["finished_at"].is_null());
    assert_eq!(job["state"], outcome, "{job:#}");
    let response = page(console, &format!("/job?id={id}"));
    assert!(
        response
            .text()
            .to_lowercase()
            .contains(&format!("backup of {source} {outcome}"))
    );
    assert!(!response.reloads(), "a finished job's page reloads itself");
}

fn problems_come_first(console: &Console) {
    let overview = page(console, "/").shows(&["1 problem needs attention", "0 of 2", MISSING]);
    let overview = overview.shows(&["Backup failed web1/lost: ", "Next: mount its disk"]);
    let text = overview.text();
    let lost_position = text.find("web1/lost Files · 0 snapshots At risk");
    let good_position = text.find("web1/good Files · 1 snapshot Manual");
    // The source at risk is listed first.
    assert!(lost_position.is_some() && lost_position < good_position, "{text}");
    assert!(overview.html().contains(": 1 failed\"") && overview.html().contains(": 1 succeeded\""));

    let listed = |query: &str| {
        let links = page(console, query).links();
        let sources = links
            .iter()
            .filter_map(|link| Some(link.split_once("/source?source=")?.1.to_owned()));
        sources.collect::<Vec<_>>()
    };
    assert_eq!(listed("/?state=at-risk"), ["web1/lost"]);
    assert_eq!(listed("/?q=GOOD&page=99"), ["web1/good"]);
    assert_eq!(listed("/?q=+web1/g+"), ["web1/good"]);
    assert!(listed("/?q=eb1/").is_empty() && listed("/jobs?q=eb1/").is_empty());
    assert_eq!(listed("/jobs?problems=true"), ["web1/lost"]);
    let _ = page(console, "/?state=protected").shows(&["No source matches"]);
    let _ = page(console, "/source?source=web1/lost").shows(&[
        "This source is at risk Backup failed",
        "Details",
        "Recovery point None",
    ]);
    let _ = page(console, "/source?source=web1/good").shows(&["Timeline", "Complete 7 B", "No policy"]);
}

fn a_job_can_be_cancelled(cluster: &Cluster, console: &Console) {
    let root = cluster.dir().join("data");
    let policy = "kind: Policy\nname: kept\nkeep: {last: 3}\n";
    let source = source_document("web1/good", &root, &[]);
    cluster.apply(&format!(
        "{policy}---\n{source}policy: kept\nlimits: {{bandwidth: 16KiB/s}}\n"
    ));
    let _ = page(console, "/source?source=web1/good").shows(&["Keep: last 3", "Keep · "]);

    // At that rate, the upload takes several minutes.
    let mut bytes = vec![0; 8 << 20];
    Rng::new(1).fill(&mut bytes);
    fs::write(root.join("large"), bytes).unwrap();
    let id = start_backup(console, "web1/good");
    cluster.wait_for_job(&id, "running", |job| job["state"] == "running");
    let jobs = page(console, "/jobs").shows(&["web1/good Running"]);
    assert!(jobs.html().contains("<progress") && jobs.reloads());
    assert!(!page(console, "/jobs?paused=true").reloads());
    let _ = console.post("/backup", &[("source", "web1/good")]).expect(409);

    let cancelled = console.post("/job/cancel", &[("id", &jobs.field("id"))]);
    let _ = console.follow(cancelled).shows(&["Cancelled"]);
    assert_eq!(cluster.job(&id)["state"], "cancelled");
}

fn a_partial_job_names_its_paths(cluster: &Cluster, console: &Console) {
    let root = cluster.dir().join("data");
    let roots = [root.join("file"), root.join("absent-root")];
    cluster.apply(&format!(
        "kind: Source\nname: web1/partial\npolicy: none\nfiles: {{roots: {roots:?}}}\n"
    ));
    let id = start_backup(console, "web1/partial");
    cluster.wait_for_job(&id, "partial", |job| job["state"] == "partial");
    let _ = page(console, &format!("/job?id={id}")).shows(&["Paths that could not be read", "absent-root"]);
}

fn everything_becomes_protected(cluster: &Cluster, console: &Console) {
    let root = cluster.dir().join("data");
    fs::remove_file(root.join("large")).unwrap();
    // The schedule runs only on 29 February, because a scheduled run would conflict with the manual one.
    let policy = "kind: Policy\nname: rare\nschedule: 0 0 29 2 *\ntime_zone: UTC\n";
    let source = source_document("web1/good", &root, &[]);
    cluster.apply(&format!("{policy}---\n{source}policy: rare\n"));
    let _ = cluster.backup("web1/good").ok();
    assert!(!page(console, "/").text().contains("Everything is protected"));
    let _ = cluster.ctl(["delete", "source", "web1/lost"]).ok();
    wait::until("everything to be protected", || {
        cluster
            .ctl(["status"])
            .ok()
            .text()
            .contains("everything is protected")
            .then_some(())
    });
    let _ = page(console, "/source?source=web1/good").shows(&["policy rare: 0 0 29 2 * (UTC)"]);
    let _ = page(console, "/").shows(&[
        "Everything is protected, but 1 of 1 source is untested",
        "snapshots Protected",
    ]);
}

#[test]
fn a_failed_backup_is_shown_before_the_source_is_at_risk() {
    const FAILED: &str = "The last backup failed";
    let mut cluster = Cluster::start();
    let allowed = cluster.dir().join("data");
    let root = allowed.join("uploads");
    fs::create_dir_all(&root).unwrap();
    fs::write(root.join("file"), "content").unwrap();
    let obstacle = allowed.join("obstacle");
    let hooks = format!("[hooks.data]\npre = 'test ! -e {}'", obstacle.display());
    cluster.add_agent_with("web1", Some("data"), &hooks);
    cluster.apply_source("web1/data", &root);
    let console = Console::start(&cluster);
    back_up(&cluster, &console, "web1/data", "succeeded");

    fs::write(&obstacle, "").unwrap();
    back_up(&cluster, &console, "web1/data", "failed");
    let _ = page(&console, "/").shows(&[FAILED]);
    let _ = page(&console, "/source?source=web1/data").shows(&[FAILED]);

    fs::remove_file(&obstacle).unwrap();
    back_up(&cluster, &console, "web1/data", "succeeded");
    for path in ["/", "/source?source=web1/data"] {
        assert!(!page(&console, path).text().contains(FAILED), "{path}");
    }

    // The loss of the only directory is a risk at once.
    rustix::fs::rename(&root, allowed.join("moved")).unwrap();
    back_up(&cluster, &console, "web1/data", "failed");
    let _ = page(&console, "/source?source=web1/data").shows(&["This source is at risk"]);
}
