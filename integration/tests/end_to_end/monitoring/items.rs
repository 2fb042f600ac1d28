//! The loss of one root, volume, repository or database lasts until it is accepted, and ordinary changes raise no alarm.

use crate::sources::{commands::random_bytes, redis::assert_reports};
use holdfast_integration::harness::{
    Cluster, Output, Server,
    console::Console,
    exit_code::{CONFLICT, FINDINGS, PARTIAL},
    git::commit,
    http_mock::response,
    restored_root, source_document,
};
use serde_json::{Value, json};
use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    os::unix::net::UnixListener,
    path::Path,
    thread,
};

fn ctl(cluster: &Cluster, line: &str) -> Output {
    cluster.ctl(line.split_whitespace())
}

/// Replaces the content of a directory by `count` files, whose data depends on `version`.
fn fill(dir: &Path, count: usize, version: &str) {
    fs::create_dir_all(dir).unwrap();
    for entry in fs::read_dir(dir).unwrap() {
        fs::remove_file(entry.unwrap().path()).unwrap();
    }
    for index in 0..count {
        fs::write(
            dir.join(index.to_string()),
            format!("{version} {index:04}\n").repeat(200),
        )
        .unwrap();
    }
}

fn file_count(dir: &Path) -> usize {
    fs::read_dir(dir).unwrap().count()
}

#[track_caller]
fn assert_alert(cluster: &Cluster, source: &str, text: Option<&str>) {
    let status = cluster.ctl(["status"]).text();
    assert_eq!(
        status.contains(&format!("retention accept {source}")),
        text.is_some(),
        "{status}"
    );
    assert!(status.contains(text.unwrap_or_default()), "{status}");
}

/// Starts a container engine without containers, whose volumes are the subdirectories of `root`.
fn start_engine(socket: &Path, root: &Path) {
    let (listener, root) = (UnixListener::bind(socket).unwrap(), root.to_owned());
    let volume = |entry: fs::DirEntry| {
        json!({"Name": entry.file_name().to_str(), "Driver": "local", "Mountpoint": entry.path().join("_data"),
            "Labels": {"com.docker.compose.project": "cloud"}, "Options": null, "Scope": "local"})
    };
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let path = head.first().and_then(|line| line.split([' ', '?']).nth(1));
            let body = match path.unwrap_or_default().trim_start_matches("/v1.41/") {
                "volumes" => {
                    let volumes: Vec<Value> = fs::read_dir(&root).unwrap().flatten().map(volume).collect();
                    json!({"Volumes": volumes})
                }
                "containers/json" => json!([]),
                _ => json!({"ApiVersion": "1.41"}),
            };
            let _ = client.write_all(&response(200, &body.to_string()));
        }
    });
}

#[test]
fn a_lost_volume_is_restored_without_rolling_back_the_others() {
    let mut cluster = Cluster::start();
    let (socket, root) = (cluster.dir().join("engine.sock"), cluster.dir().join("volumes"));
    let (html, data) = (root.join("html/_data"), root.join("data/_data"));
    fill(&html, 100, "html");
    fill(&data, 100, "data");
    start_engine(&socket, &root);
    let section = format!("[volumes.cloud]\nsocket = {socket:?}\nprojects = ['cloud']\nrestore_into = ['*']");
    cluster.add_agent_with("h", None, &section);
    cluster.apply("kind: Source\nname: h/cloud\nvolumes: {}\n");
    let cluster = &cluster;
    let restore = |selector: &str, options: &str| {
        ctl(
            cluster,
            &format!("restore {selector} --agent h --into cloud --replace {options}"),
        )
    };
    let _ = cluster.backup("h/cloud").ok();
    let good = cluster.snapshots("h/cloud").remove(0);

    // One volume is emptied, while the other gets a new file.
    fill(&data, 0, "");
    fs::write(html.join("new"), "new").unwrap();
    let _ = cluster.backup("h/cloud").expect_code(PARTIAL);
    assert_reports(
        restore("h/cloud", ""),
        CONFLICT,
        "lacks most files of \"/volumes/data\"",
    );
    assert_reports(
        cluster.backup("h/cloud"),
        0,
        "lacks most files of \"/volumes/data\"",
    );
    let lacking = cluster.snapshots("h/cloud").remove(0);
    assert_alert(cluster, "h/cloud", Some(&good));
    assert_reports(restore("h/cloud", ""), CONFLICT, &format!("h/cloud@{good}"));
    assert_reports(
        restore(&format!("h/cloud@{lacking}"), "--dry-run"),
        0,
        &format!("last copy: h/cloud@{good}"),
    );
    let page = Console::start(cluster).get("/files?source=h/cloud");
    let _ = page.shows(&[&good, "lacks most files of", "(suspect)"]);
    fs::remove_file(html.join("new")).unwrap();
    let unaffected = restore("h/cloud", "--volume html").ok();
    assert!(
        html.join("new").exists() && !unaffected.stderr.contains("lacks"),
        "{unaffected:?}"
    );
    assert_reports(
        restore("h/cloud", "--volume data"),
        0,
        &format!("warning: using snapshot {good}"),
    );
    assert_eq!((file_count(&data), file_count(&html)), (100, 101));
    let _ = cluster.backup("h/cloud").ok();
    assert_alert(cluster, "h/cloud", None);

    // The volume is removed. The loss outlasts the agent's warning, and other data in its place does not end it.
    fs::remove_dir_all(root.join("data")).unwrap();
    let _ = cluster.backup("h/cloud").expect_code(FINDINGS);
    let _ = cluster.backup("h/cloud").ok();
    assert_alert(cluster, "h/cloud", Some("is missing \"/volumes/data\""));
    let target = cluster.dir().join("restored");
    assert_reports(
        cluster.restore("h/cloud", &target),
        PARTIAL,
        "any other data is also taken from the older",
    );
    assert_eq!(file_count(&target.join("volumes/data")), 100);
    fill(&data, 100, "else");
    let _ = cluster.backup("h/cloud").ok();
    assert_alert(cluster, "h/cloud", Some("may not have returned"));
    assert_reports(
        restore("h/cloud", "--dry-run"),
        0,
        "may lack the data that was lost from",
    );
    let _ = ctl(cluster, "retention accept h/cloud").ok();
    assert_alert(cluster, "h/cloud", None);
    assert!(!restore("h/cloud", "--dry-run").ok().stderr.contains("lack"));
}

#[test]
fn plans_and_groups_notice_a_lost_root_repository_or_database() {
    let (mut cluster, base) = (Cluster::start(), Server::base());
    let mut server = Server::init(base.path(), "main");
    server.start();
    for name in ["kept", "lost"] {
        server.execute(&format!("CREATE DATABASE {name}"));
        server.query_in(name, "CREATE TABLE t AS SELECT generate_series(1, 500)");
        fill(&cluster.dir().join("data/files").join(name), 50, name);
        commit(&cluster.dir().join("data/git").join(name), "file", name);
    }
    let section = format!("[postgres_dump.dump]\nconnection = '{}'", server.connection());
    cluster.add_agent_with("h", Some("data"), &section);
    let (cluster, data) = (&cluster, cluster.dir().join("data"));
    let (kept, lost) = (data.join("files/kept"), data.join("files/lost"));
    cluster.apply(&format!(
        "kind: Source\nname: h/files\nfiles: {{roots: [{kept:?}, {lost:?}]}}\n---\n\
         kind: Source\nname: h/git\ngit: {{roots: [{:?}]}}\n---\n\
         kind: Source\nname: h/dump\npostgres_dump: {{}}\n---\n\
         kind: Group\nname: app\nmembers: [h/files, h/git]\npolicy: none\n",
        data.join("git")
    ));
    let sources = ["h/files", "h/git", "h/dump"];
    let good = sources.map(|source| {
        let _ = cluster.backup(source).ok();
        cluster.snapshots(source).remove(0)
    });

    fill(&lost, 2, "seed");
    fs::write(kept.join("new"), "new").unwrap();
    let _ = cluster.backup("h/files").expect_code(PARTIAL);
    fs::remove_dir_all(data.join("git/lost")).unwrap();
    server.execute("DROP DATABASE lost");
    for (source, good) in sources.iter().zip(&good) {
        assert_reports(cluster.backup(source), 0, "the snapshot is suspect: it lacks");
        assert_alert(cluster, source, Some(good));
    }

    only_the_lost_item_uses_the_older_snapshot(cluster, &server, &data, &good);

    assert_reports(
        ctl(cluster, "backup run --group app --wait"),
        FINDINGS,
        "is missing",
    );
    plans_report_the_loss(cluster, &data, &kept);
}

/// Only a restore that covers the lost item uses the older snapshot.
fn only_the_lost_item_uses_the_older_snapshot(
    cluster: &Cluster,
    server: &Server,
    data: &Path,
    good: &[String],
) {
    for (name, is_older) in [("kept", false), ("lost", true)] {
        let target = data.join("restored").join(name);
        let (files, git) = (target.join("files"), target.join("git"));
        let root = data.join("files").join(name);
        let connection = server.connection();
        let outputs = [
            ctl(
                cluster,
                &format!(
                    "restore h/files --to {} --path {}",
                    files.display(),
                    root.display()
                ),
            ),
            ctl(
                cluster,
                &format!("restore h/git --to {} --repository {name}", git.display()),
            ),
            cluster.ctl([
                "restore",
                "h/dump",
                "--into",
                &connection,
                "--database",
                name,
                "--as",
                "copy",
                "--dry-run",
            ]),
        ];
        for (output, good) in outputs.into_iter().zip(good) {
            let printed = output.ok().stderr;
            assert_eq!(
                printed.contains(&format!("warning: using snapshot {good}")),
                is_older,
                "{printed}"
            );
        }
        assert_eq!(
            file_count(&restored_root(&files, &root)),
            if is_older { 50 } else { 51 }
        );
    }
}

fn plans_report_the_loss(cluster: &Cluster, data: &Path, kept: &Path) {
    let check = |name: &str, restore: String| {
        cluster.apply(&format!(
            "kind: RecoveryPlan\nname: {name}\nsteps: [{{name: data, restore: {{{restore}}}}}]\n"
        ));
        let output = cluster.ctl(["plan", "check", name]);
        output.text() + &output.stderr
    };
    let to = |name: &str| format!("agent: h, to: {:?}", data.join(name));
    let loss = "it lacks most files of";
    assert!(check("all", format!("source: h/files, {}", to("all"))).contains(loss));
    assert!(
        !check(
            "part",
            format!("source: h/files, paths: [{kept:?}], {}", to("part"))
        )
        .contains(loss)
    );
    let refused = check(
        "group",
        format!(
            "group: app, agent: h, members: [{{source: h/files, to: {:?}}}]",
            data.join("group")
        ),
    );
    assert!(
        refused.contains(loss) && refused.contains("retention accept h/files"),
        "{refused}"
    );
}

#[test]
fn clean_ups_and_queues_are_normal_but_zeros_and_new_databases_are_not() {
    let mut cluster = Cluster::start();
    cluster.add_agent_with("h", Some("data"), "");
    let (cluster, data) = (&cluster, cluster.dir().join("data"));
    let (app, outbox) = (data.join("app"), data.join("outbox"));
    let photo = |index: u64| app.join(format!("{index}.jpg"));
    fill(&app.join("log"), 300, "log");
    for index in 0..20 {
        fs::write(
            photo(index),
            [&b"\xff\xd8\xff\xe0"[..], &random_bytes(index, 100_000)].concat(),
        )
        .unwrap();
    }
    fill(&outbox, 40, "mail");
    cluster.apply(&format!(
        "kind: Policy\nname: queue\nignore_anomalies: true\n---\n{}policy: queue\n---\n{}",
        source_document("h/outbox", &outbox, &[]),
        source_document("h/app", &app, &[])
    ));
    let assert_normal = |source: &str| {
        let backup = cluster.backup(source).ok();
        let listing = cluster.ctl(["ls", source]).ok();
        assert!(
            !backup.stderr.contains("warning") && !listing.stderr.contains("using"),
            "{backup:?} {listing:?}"
        );
        assert_alert(cluster, source, None);
    };
    assert_normal("h/app");
    assert_normal("h/outbox");
    fill(&app.join("log"), 5, "log");
    fill(&outbox, 0, "");
    assert_normal("h/app");
    assert_normal("h/outbox");

    let good = cluster.snapshots("h/app").remove(0);
    (0..20).for_each(|index| fs::write(photo(index), vec![0; 100_000]).unwrap());
    for _ in 0..2 {
        assert_reports(cluster.backup("h/app"), 0, "20 files were overwritten with zeros");
    }
    assert_alert(cluster, "h/app", Some(&good));
    let _ = ctl(
        cluster,
        &format!("restore h/app@{good} --to / --in-place --overwrite"),
    )
    .ok();
    assert_normal("h/app");

    // The application replaces its database by an empty one. Deleting a dated copy is ordinary.
    let (database, copy) = (app.join("main.db"), app.join("main-2026.db"));
    let rows = "a row of the database\n".repeat(60_000);
    fs::write(&database, &rows).unwrap();
    fs::write(&copy, &rows).unwrap();
    assert_normal("h/app");
    fs::remove_file(copy).unwrap();
    assert_normal("h/app");
    fs::write(&database, &rows[..8000]).unwrap();
    assert_reports(
        cluster.backup("h/app"),
        0,
        &format!("lacks most data of {database:?}"),
    );
    assert_alert(cluster, "h/app", Some("main.db"));
    fs::write(&database, &rows).unwrap();
    assert_normal("h/app");
}
