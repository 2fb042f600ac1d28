//! The shared console, with the test in the place of its proxy.

use holdfast_integration::{
    harness::{
        Cluster, Output,
        shared_console::{self, Person, SharedConsole, create_user},
    },
    wait,
};
use std::{collections::BTreeSet, fs, os::unix::fs::PermissionsExt as _};

const URL: &str = "https://backups.example.com";
pub(super) const OPERATORS: [&str; 2] = ["--operator-group", "backup-operators"];
pub(super) const SOURCE: &str = "web1/data";
const VERA: Person<'static> = Person {
    email: "vera@example.com",
    groups: "staff,backup-operators-2",
};
const OLGA: Person<'static> = Person {
    email: "olga@example.com",
    groups: "staff, backup-operators",
};
const OTTO: Person<'static> = Person {
    email: "otto ö@example.com",
    groups: "backup-operators",
};
/// Maximum number of pages that `crawl` requests.
const CRAWLED_MAX: usize = 200;

/// A cluster in which `SOURCE` has one snapshot.
pub(super) fn cluster_with_a_backup() -> Cluster {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("data");
    fs::create_dir(&root).unwrap();
    fs::write(root.join("file"), "content").unwrap();
    cluster.add_agent("web1", &[&root]);
    cluster.apply_source(SOURCE, &root);
    let _ = cluster.backup(SOURCE).ok();
    cluster
}

/// The actions of the user `console` in the audit log, oldest first, as `ACTOR: ACTION`.
pub(super) fn audited(cluster: &Cluster) -> Vec<String> {
    let records = cluster.ctl(["audit", "-o", "json"]).ok().rows();
    let lines = records.iter().rev().map(|record| {
        let [actor, action] = ["actor", "action"].map(|field| record[field].as_str().unwrap());
        format!("{actor}: {action}")
    });
    lines.filter(|line| line.starts_with("user/console")).collect()
}

#[test]
fn people_act_by_their_groups_and_are_named_in_the_audit_log() {
    let cluster = cluster_with_a_backup();
    let user = create_user(&cluster, "console", &["--role", "operator"]);
    let console = SharedConsole::start(&cluster, &user, URL, &OPERATORS);
    requests_need_one_identity_and_the_public_host(&console);
    forms_need_the_origin_and_the_token_of_the_person(&console);
    personal_pages_show_commands(&cluster, &console);

    let source = [("source", SOURCE)];
    for path in ["/backup", "/test-restore", "/job/cancel"] {
        let _ = console
            .post(VERA, path, &source)
            .expect(403)
            .shows(&["Only an operator"]);
    }
    assert!(audited(&cluster).is_empty());

    let finish = |person: Person<'_>, path: &str| {
        let response = console.post(person, path, &source).expect(303);
        let page = response.header("location").unwrap();
        let job = page.strip_prefix("/job?id=").unwrap().to_owned();
        wait::until("the job to finish", || {
            (!console.get(OLGA, page).expect(200).text().contains("Cancel job")).then_some(())
        });
        job
    };
    let job = finish(OLGA, "/backup");
    let _ = console
        .get(VERA, &format!("/job?id={job}"))
        .shows(&["Succeeded", "user/console for olga@example.com"]);
    let _ = finish(OTTO, "/test-restore");
    // The controller refuses to cancel a finished job, and records the attempt.
    let _ = console.post(OLGA, "/job/cancel", &[("id", &job)]).expect(409);
    restores_cannot_be_cancelled(&cluster, &console);
    assert_eq!(
        audited(&cluster),
        [
            "user/console for olga@example.com: backup.run",
            "user/console for olga@example.com: backup.finish",
            "user/console for otto%20%C3%B6@example.com: test-restore.run",
            "user/console for otto%20%C3%B6@example.com: test-restore.finish",
            "user/console for olga@example.com: job.cancel",
        ]
    );
    let _ = cluster.ctl(["audit", "verify"]).ok();

    assert_eq!(crawl(&console, VERA), ["/reload", "/theme", "/zone"]);
    assert_eq!(
        crawl(&console, OLGA),
        ["/backup", "/reload", "/test-restore", "/theme", "/zone"]
    );
    assert!(console.process.terminate().success());
}

fn requests_need_one_identity_and_the_public_host(console: &SharedConsole) {
    let [host, _, email, groups] = console.headers(OLGA);
    let get = |headers: &[(&str, &str)]| console.send("GET", "/", headers, "");
    let _ = get(&[host, email]).expect(200).shows(&[SOURCE, OLGA.email]);
    let long_name = "a".repeat(255);
    for headers in [
        vec![host, groups],
        vec![host, (email.0, "")],
        vec![host, email, email],
        vec![host, (email.0, "vera@example.com,olga@example.com")],
        vec![host, (email.0, long_name.as_str())],
    ] {
        let response = get(&headers).expect(403).shows(&["does not identify a person"]);
        assert!(!response.html().contains("csrf"));
    }
    let _ = get(&[("Host", "localhost"), email]).expect(403).shows(&[URL]);
}

fn forms_need_the_origin_and_the_token_of_the_person(console: &SharedConsole) {
    let headers = console.headers(OLGA);
    let [host, _, email, groups] = headers;
    let submit = |headers: &[(&str, &str)], owner: Person<'_>| {
        let form = format!("csrf={}&source={SOURCE}", console.csrf(owner));
        let _ = console
            .send("POST", "/backup", headers, &form)
            .expect(403)
            .shows(&["did not come from a page of this console"]);
    };
    submit(&headers, OTTO);
    submit(&[host, email, groups], OLGA);
    submit(
        &[host, ("Origin", "http://backups.example.com"), email, groups],
        OLGA,
    );

    for (back, expected) in [
        ("/jobs", "/jobs"),
        ("//other.invalid", "/"),
        ("/\\other.invalid", "/"),
    ] {
        let response = console.post(VERA, "/theme", &[("theme", "dark"), ("back", back)]);
        assert_eq!(response.header("location"), Some(expected));
    }
    let links = console.get(VERA, "//other.invalid/").expect(403).links();
    assert!(
        !links.iter().any(|link| link.contains("other.invalid")),
        "{links:?}"
    );
}

fn personal_pages_show_commands(cluster: &Cluster, console: &SharedConsole) {
    let snapshot = cluster.snapshots(SOURCE).remove(0);
    let query = format!("?source={SOURCE}&snapshot={snapshot}");
    for (path, command) in [
        ("/restore", format!("restore {SOURCE}@{snapshot} --to DIRECTORY")),
        ("/files/download", format!("ls {SOURCE}@{snapshot}")),
        ("/undo", format!("events {SOURCE}")),
        ("/approvals", "approve".to_owned()),
        ("/channels", "notify list".to_owned()),
        ("/audit", "audit".to_owned()),
        ("/settings/policy", "apply -f FILE".to_owned()),
    ] {
        let commands = console
            .get(OLGA, &format!("{path}{query}"))
            .expect(403)
            .commands();
        assert_eq!(commands[0], format!("holdfastctl {command}"));
    }
    for path in ["/restore/preview", "/approvals/decide", "/hosts/add"] {
        let _ = console
            .post(OLGA, path, &[])
            .expect(403)
            .shows(&["Not available in the shared console"]);
    }
    // The search for accidents would read backup content.
    let page = console.get(OLGA, &format!("/source?source={SOURCE}&events=1"));
    assert!(!page.text().contains("Likely accidents"));
    assert_eq!(
        page.commands()[0],
        format!("holdfastctl restore {SOURCE} --to DIRECTORY")
    );
}

fn restores_cannot_be_cancelled(cluster: &Cluster, console: &SharedConsole) {
    // Only the job's record is needed, so the restore may fail.
    let target = cluster.dir().join("restored");
    let _ = cluster.ctl([
        "restore",
        SOURCE,
        "--agent",
        "web1",
        "--to",
        target.to_str().unwrap(),
    ]);
    let jobs = cluster.ctl(["get", "jobs", "-o", "json"]).ok().rows();
    let restore = jobs.iter().find(|job| job["kind"] == "restore").unwrap();
    let _ = console
        .post(OLGA, "/job/cancel", &[("id", restore["id"].as_str().unwrap())])
        .expect(403)
        .shows(&["cancels only backups"]);
}

/// Follows the links from the overview, and asserts that each one works. Returns the targets of all `post` forms.
fn crawl(console: &SharedConsole, person: Person<'_>) -> Vec<String> {
    let (mut pending, mut seen) = (vec!["/".to_owned()], BTreeSet::new());
    let mut actions = BTreeSet::new();
    while let Some(link) = pending.pop() {
        // Every page links to the choice of a time zone with another query.
        let key = if link.starts_with("/zone?") {
            "/zone"
        } else {
            link.as_str()
        };
        if !seen.insert(key.to_owned()) {
            continue;
        }
        assert!(seen.len() < CRAWLED_MAX, "{seen:?}");
        let page = console.get(person, &link);
        assert_eq!(page.status, 200, "{link}: {}", page.text());
        let html = page.html().replace("&#x2f;", "/");
        let forms = html.split("<form method=\"post\" action=\"").skip(1);
        actions.extend(forms.map(|rest| rest.split('"').next().unwrap().to_owned()));
        let links = page.links().into_iter().filter(|link| link.starts_with('/'));
        pending.extend(links.map(|link| link.split('#').next().unwrap().to_owned()));
    }
    assert!(
        ["/settings", "/discovery", "/hosts", "/restores"]
            .iter()
            .all(|path| seen.contains(*path)),
        "{seen:?}"
    );
    actions.into_iter().collect()
}

#[test]
fn the_console_starts_only_with_limited_credentials() {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("data");
    fs::create_dir(&root).unwrap();
    // The agent's vault provides the keys.
    cluster.add_agent("web1", &[&root]);
    let auditor = create_user(&cluster, "console", &["--role", "auditor"]);
    for (dir, reason) in [
        (cluster.config_dir(), "must not hold vault keys"),
        (
            create_user(&cluster, "keys", &["--role", "operator", "--keys"]),
            "must not hold vault keys",
        ),
        (
            create_user(&cluster, "boss", &["--role", "admin"]),
            "must not have the role admin",
        ),
        (auditor.clone(), "needs the role operator"),
    ] {
        let output = Output::of(shared_console::command(&cluster, &dir, URL, &OPERATORS));
        assert!(
            output.code != 0 && output.stderr.contains(reason),
            "{}",
            output.stderr
        );
    }
    let socket = shared_console::socket(&cluster);
    assert!(!socket.exists());

    let start = || SharedConsole::start(&cluster, &auditor, URL, &["--viewer-group", "staff"]);
    // The socket of a killed console is replaced, but not that of a running one.
    start().process.kill();
    let console = start();
    let second = Output::of(shared_console::command(&cluster, &auditor, URL, &[]));
    assert!(
        second.code != 0 && second.stderr.contains("is in use"),
        "{}",
        second.stderr
    );
    assert_eq!(fs::metadata(&socket).unwrap().permissions().mode() & 0o777, 0o660);

    let _ = console.get(VERA, "/audit").expect(200).shows(&["user.create"]);
    let _ = console.get(OTTO, "/").expect(403).shows(&["is not in a group"]);
    let _ = console
        .post(OLGA, "/backup", &[("source", SOURCE)])
        .expect(403)
        .shows(&["Only an operator"]);
}
