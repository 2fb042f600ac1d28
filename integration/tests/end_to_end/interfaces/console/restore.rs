//! The console's restores: a preview writes nothing, and starting it executes exactly the previewed restore plan, once.

use super::files::{ODD_NAMES, SOURCE, links, page_url, start_with_odd_names};
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Output, Server, archiving,
        console::{Console, Response},
        entries,
    },
    wait,
};
use std::{ffi::OsStr, fs, os::unix::ffi::OsStrExt as _, path::Path};

/// Submits the restore form. Returns the preview's URL and its page.
fn preview(console: &Console, fields: &[(&str, &str)]) -> (String, Response) {
    let created = console.post("/restore/preview", fields).expect(303);
    let address = created.header("location").unwrap().to_owned();
    (address, console.follow(created).expect(200))
}

/// Starts a previewed restore and waits until its page no longer reloads itself.
pub(super) fn start_and_wait(console: &Console, address: &str) -> Response {
    let _ = console.post(&format!("{address}/start"), &[]).expect(303);
    wait_until_finished(console, address)
}

fn wait_until_finished(console: &Console, address: &str) -> Response {
    wait::until("the end of the restore", || {
        let page = console.get(address).expect(200);
        (!page.reloads()).then_some(page)
    })
}

/// Runs the equivalent command that a preview shows in bash, and returns its output.
pub(super) fn run_command(cluster: &Cluster, preview: &Response) -> String {
    let command = preview.commands().pop().unwrap();
    let mut bash = cluster.command(Path::new("bash"));
    bash.arg("-c")
        .arg(command.replacen("holdfastctl", "\"$0\"", 1))
        .arg(cluster.binaries().ctl());
    Output::of(bash).ok().text()
}

pub(super) fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
fn files_are_restored_exactly_as_previewed() {
    let (mut cluster, root) = start_with_odd_names();
    fs::create_dir(root.join("docs")).unwrap();
    fs::write(root.join("docs/a"), "first").unwrap();
    fs::write(root.join("docs/b"), "first").unwrap();
    let _ = cluster.backup(SOURCE).ok();
    let console = Console::start(&cluster);
    let (docs, to) = (root.join("docs"), cluster.dir().join("it's here"));

    preview_determines_the_restore(&cluster, &console, &docs, &to);
    invalid_input_returns_to_the_form(&console, &docs, &to);
    later_change_is_not_replaced(&console, &docs, &to);
    odd_names_are_restored(&cluster, &console, &root);

    a_local_restore_stops_on_request_and_with_the_console(&cluster);

    let on_agent = cluster.dir().join("agent-restores/docs");
    agent_restores_only_to_allowed_targets(&cluster, &console, &docs, &on_agent);
    an_agent_restores_one_name_that_is_not_utf8(&cluster, &console, &root);
    users_need_keys_rights_and_approval(&cluster, &root);
    offline_agent_is_refused(&mut cluster, &console, &docs, &on_agent);
}

/// A backup after the preview does not change what is restored, and a preview starts only once.
fn preview_determines_the_restore(cluster: &Cluster, console: &Console, docs: &Path, to: &Path) {
    let _ = console
        .get(&page_url("/restore", docs))
        .expect(200)
        .shows(&[path_str(docs), "Agent web1"]);
    let (address, page) = preview_docs(console, docs, to, &[]);
    let page = page.shows(&["2 files", &cluster.snapshots(SOURCE)[0]]);
    assert!(!to.exists());
    fs::write(docs.join("a"), "the second").unwrap();
    let _ = cluster.backup(SOURCE).ok();
    let _ = start_and_wait(console, &address).shows(&["Restore succeeded", "2 files"]);
    assert_eq!(read(&to.join("a")), "first");
    fs::remove_dir_all(to).unwrap();
    let _ = start_and_wait(console, &address).shows(&["Restore succeeded"]);
    assert!(!to.exists());
    run_command(cluster, &page);
    assert_eq!(read(&to.join("a")), "first");
}

/// Invalid input returns to the form, with the entered value still filled in.
fn invalid_input_returns_to_the_form(console: &Console, docs: &Path, to: &Path) {
    for (target, status) in [("relative", 400), (path_str(to), 409)] {
        let refused = console.post("/restore/preview", &[("source", SOURCE), ("to", target)]);
        assert_eq!(refused.expect(status).field("to"), target);
    }
    let pattern = [
        ("source", SOURCE),
        ("to", path_str(to)),
        ("path", &format!("{}/*", path_str(docs))),
    ];
    let _ = console.post("/restore/preview", &pattern).expect(404);
}

/// A file that changes after the preview is not replaced.
fn later_change_is_not_replaced(console: &Console, docs: &Path, to: &Path) {
    let (address, page) = preview_docs(console, docs, to, &[("existing", "replace")]);
    let _ = page.shows(&["Existing files will be replaced", "docs/a"]);
    fs::write(to.join("b"), "new work").unwrap();
    let _ = start_and_wait(console, &address).shows(&["Restore failed", "changed since the preview"]);
    assert_eq!([read(&to.join("a")), read(&to.join("b"))], ["first", "new work"]);
    let _ = start_and_wait(
        console,
        &preview_docs(console, docs, to, &[("existing", "replace")]).0,
    )
    .shows(&["Restore succeeded"]);
    assert_eq!(
        [read(&to.join("a")), read(&to.join("b"))],
        ["the second", "first"]
    );
}

/// Odd names survive the link, the form and the shell.
fn odd_names_are_restored(cluster: &Cluster, console: &Console, root: &Path) {
    let odd = links(&console.get(&page_url("/files", &root.join("odd"))), "/odd/");
    let odd: Vec<_> = odd.iter().filter(|link| link.contains("/restore?")).collect();
    assert_eq!(odd.len(), ODD_NAMES.len());
    for (number, link) in odd.into_iter().enumerate() {
        let (path, to) = (
            console.get(link).field("path"),
            cluster.dir().join(format!("odd{number}")),
        );
        let fields = [
            ("source", SOURCE),
            ("path", &path),
            ("layout", "direct"),
            ("to", path_str(&to)),
        ];
        let (address, page) = preview(console, &fields);
        let take_restored_file = || {
            let [file] = &entries(&to)[..] else {
                panic!("{path}")
            };
            assert_eq!(
                fs::read(file).unwrap(),
                file.file_name().unwrap().as_encoded_bytes()
            );
            fs::remove_dir_all(&to).unwrap();
            file.clone()
        };
        let _ = start_and_wait(console, &address).shows(&["Restore succeeded"]);
        let restored = take_restored_file();
        run_command(cluster, &page);
        assert_eq!(take_restored_file(), restored);
    }
}

fn agent_restores_only_to_allowed_targets(
    cluster: &Cluster,
    console: &Console,
    docs: &Path,
    on_agent: &Path,
) {
    fs::create_dir_all(on_agent).unwrap();
    let agent = ("agent", "web1");
    let _ = start_and_wait(
        console,
        &preview_docs(console, docs, on_agent, &[agent, ("dry_run", "on")]).0,
    )
    .shows(&["Dry run succeeded"]);
    assert!(entries(on_agent).is_empty());
    let _ = start_and_wait(console, &preview_docs(console, docs, on_agent, &[agent]).0)
        .shows(&["Restore succeeded", "Show job"]);
    assert_eq!(read(&on_agent.join("a")), "the second");
    let list = console.get("/restores").shows(&["Started in this console"]);
    assert!(!list.text().contains("Sent to the agent"), "{}", list.text());
    let _ = console.get("/jobs").shows(&["Dry run"]);
    let outside = cluster.dir().join("outside");
    let (address, page) = preview_docs(console, docs, &outside, &[agent]);
    let _ = page.shows(&[
        "Host web1 refuses this restore",
        "restore_targets",
        "Start anyway",
    ]);
    let _ = start_and_wait(console, &address).shows(&["Restore failed", "Not permitted"]);
    assert!(!outside.exists());
}

/// The spaces around the typed target and the search term are ignored.
fn an_agent_restores_one_name_that_is_not_utf8(cluster: &Cluster, console: &Console, root: &Path) {
    let _ = console
        .get(&format!("/files/search?source={SOURCE}&name=+caf+"))
        .shows(&["2 matching paths"]);
    let to = cluster.dir().join("agent-restores/latin1");
    let path = format!("{}/odd/caf%E9", root.display());
    let typed = format!(" {} ", to.display());
    let fields = [
        ("source", SOURCE),
        ("agent", "web1"),
        ("path", &path),
        ("to", &typed),
    ];
    let _ = start_and_wait(console, &preview(console, &fields).0).shows(&["Restore succeeded"]);
    let odd = to.join(root.strip_prefix("/").unwrap()).join("odd");
    assert_eq!(entries(&odd), [odd.join(OsStr::from_bytes(b"caf\xe9"))]);
}

fn offline_agent_is_refused(cluster: &mut Cluster, console: &Console, docs: &Path, on_agent: &Path) {
    let agent = ("agent", "web1");
    let (address, _) = preview_docs(
        console,
        docs,
        on_agent,
        &[agent, ("existing", "replace"), ("dry_run", "on")],
    );
    cluster.kill_agent("web1");
    wait::until("the disconnection", || {
        (!cluster.is_connected("web1")).then_some(())
    });
    let _ = start_and_wait(console, &address).shows(&["not connected"]);
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap()
}

fn preview_docs(
    console: &Console,
    docs: &Path,
    to: &Path,
    extra_fields: &[(&str, &str)],
) -> (String, Response) {
    let fields = [
        ("source", SOURCE),
        ("path", path_str(docs)),
        ("layout", "direct"),
        ("to", path_str(to)),
    ];
    preview(console, &[&fields, extra_fields].concat())
}

/// Suspending the controller keeps each restore running until the test interrupts it.
fn a_local_restore_stops_on_request_and_with_the_console(cluster: &Cluster) {
    let console = Console::start(cluster);
    let [first, second] = ["first", "second"].map(|name| {
        let to = cluster.dir().join(name);
        preview(&console, &[("source", SOURCE), ("to", path_str(&to))]).0
    });
    let post = |address: &str, action: &str| console.post(&format!("{address}/{action}"), &[]);
    cluster.controller().suspend();
    let _ = console
        .follow(post(&first, "start"))
        .shows(&["Restoring", "Cancel restore"]);
    let _ = console.follow(post(&first, "start")).shows(&["Cancel restore"]);
    let _ = post(&second, "start").expect(409).shows(&["Another restore"]);
    let _ = post(&first, "cancel").expect(303);
    cluster.controller().resume();
    let _ = wait_until_finished(&console, &first).shows(&["Restore was interrupted"]);

    cluster.controller().suspend();
    let _ = console.follow(post(&second, "start")).shows(&["Restoring"]);
    let status = console.process.terminate();
    cluster.controller().resume();
    let warning = console
        .process
        .wait_for_line(0, wait::TIMEOUT, |line| line.contains("was interrupted"));
    let output = console.process.tail(20);
    assert!(
        status.success() && warning.is_some() && !output.contains("panicked"),
        "{status}: {output}"
    );
}

fn users_need_keys_rights_and_approval(cluster: &Cluster, root: &Path) {
    let keyless = Console::start_for_new_user(cluster, "keyless", &["--role", "operator"]);
    for page in ["/files", "/files/versions", "/files/download", "/restore"] {
        let refused = keyless.get(&page_url(page, &root.join("docs/a"))).expect(403);
        let _ = refused.shows(&["do not have their data keys", "--keys"]);
    }
    let viewer = Console::start_for_new_user(cluster, "viewer", &["--role", "viewer"]);
    let to = cluster.dir().join("agent-restores/approved");
    let fields = [("source", SOURCE), ("agent", "web1"), ("to", path_str(&to))];
    let _ = viewer
        .post("/restore/preview", &fields)
        .expect(403)
        .shows(&["Not permitted"]);

    let operator = Console::start_for_new_user(cluster, "operator", &["--role", "operator", "--keys"]);
    let _ = cluster
        .ctl(["user", "create", "bob", "--role", "admin", "--out", "bob"])
        .ok();
    let _ = cluster.ctl(["approve", "--enable"]).ok();
    let (address, _) = preview(&operator, &fields);
    let waiting = start_and_wait(&operator, &address);
    let id = cluster.ctl(["approve", "-o", "name"]).ok().text();
    let _ = waiting.shows(&["Approval required", &format!("holdfastctl approve {}", id.trim())]);
    assert!(!to.exists());
    let _ = cluster
        .ctl(["--config-dir", "bob", "approve", id.trim(), "--yes"])
        .ok();
    let _ = start_and_wait(&operator, &address).shows(&["Restore succeeded"]);
    assert!(!entries(&to).is_empty());
    let _ = start_and_wait(&operator, &address).shows(&["Restore succeeded"]);
}

#[test]
fn postgres_is_recovered_to_a_chosen_time() {
    let mut archiving = Archiving::start("");
    let (cluster, server) = (&archiving.cluster, &archiving.server);
    let to = archiving.path("copy");
    server.execute("CREATE TABLE rows AS SELECT 1 AS i");
    let _ = cluster.backup(archiving::SOURCE).ok();
    server.execute("INSERT INTO rows VALUES (2)");
    let time =
        server.query("SELECT to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US UTC')");
    server.execute("DELETE FROM rows");
    archiving.archive_all();
    let console = Console::start(cluster);
    // A copy has its socket in its data directory, which the restore must create.
    let mut copy = Server::at(&to, &to).adopt();
    fs::remove_dir(&to).unwrap();
    let fields = [("source", archiving::SOURCE), ("to", path_str(&to))];

    invalid_targets_are_refused(&console, &fields, &time);
    chosen_time_is_previewed_and_restored(&console, &fields, &time, &to, copy.listen());
    assert_eq!(copy.number("SELECT count(*) FROM rows"), 2);

    running_server_is_not_overwritten(&console, server);
    table_is_restored_into_the_server(&console, server, &time);
    no_host_is_proposed_for_members(&mut archiving.cluster, &console, server);
}

fn invalid_targets_are_refused(console: &Console, fields: &[(&str, &str)], time: &str) {
    let form = console
        .get("/restore?source=db1/main&at=2030-01-01T00:00:00Z")
        .expect(200);
    assert!(form.html().contains("value=\"time\" checked"));
    for (until, at, status, reason) in [
        ("time", "2020-01-01 10:00", 400, "time zone"),
        ("time", "2020-01-01 10:00 UTC", 404, "before the target"),
        ("latest", time, 400, "another recovery target"),
    ] {
        let refused = console.post(
            "/restore/preview",
            &[fields, &[("until", until), ("at", at)]].concat(),
        );
        let _ = refused.expect(status).shows(&[reason]);
    }
}

fn chosen_time_is_previewed_and_restored(
    console: &Console,
    fields: &[(&str, &str)],
    time: &str,
    to: &Path,
    port: u16,
) {
    let preview_with = |extra_fields: &[(&str, &str)]| preview(console, &[fields, extra_fields].concat());
    let _ = preview_with(&[("until", "backup")])
        .1
        .shows(&["The end of the backup"]);
    let _ = preview_with(&[("until", "latest"), ("agent", "db1")]).1.shows(&[
        "on timeline 1",
        "--agent db1",
        "Host db1 refuses this restore",
        "--latest",
    ]);
    let port = port.to_string();
    let (address, page) = preview_with(&[("until", "time"), ("at", time), ("start", "on"), ("port", &port)]);
    let _ = page.shows(&[
        "PostgreSQL cluster",
        "on timeline 1",
        "--at '2",
        &format!("--publish {port}"),
    ]);
    assert!(!to.exists());
    let _ = start_and_wait(console, &address).shows(&[
        "Restore succeeded",
        "accepts writes",
        "archiving and subscriptions",
    ]);
}

/// The original location is the data directory, which is refused while its server runs.
fn running_server_is_not_overwritten(console: &Console, server: &Server) {
    let form = console.get("/restore?source=db1/main&mode=original");
    assert_eq!(form.field("to"), path_str(server.data()));
    let _ = console
        .submit(&form, &[("agent", ""), ("existing", "replace")])
        .expect(409);
    let _ = console
        .follow(console.submit(&form, &[]))
        .shows(&["holdfast-agent promote"]);
}

fn table_is_restored_into_the_server(console: &Console, server: &Server, time: &str) {
    let form = console.get("/restore?source=db1/main&mode=server");
    let table = [
        ("into", &*server.connection()),
        ("database", "postgres"),
        ("table", "public.rows"),
        ("until", "time"),
        ("at", time),
    ];
    let _ = super::kinds::restore(console, &form, &table).shows(&["Restore succeeded"]);
    assert_eq!(server.number("SELECT count(*) FROM rows"), 2);
}

/// With members, no host is proposed.
fn no_host_is_proposed_for_members(cluster: &mut Cluster, console: &Console, server: &Server) {
    let token = cluster.dir().join("db2.token");
    let _ = cluster
        .ctl([
            "token",
            "create",
            "db2",
            "--vault",
            "db1",
            "--out",
            path_str(&token),
        ])
        .ok();
    cluster.rejoin_agent("db2", &token, &[]);
    cluster.apply("kind: Source\nname: db1/main\npostgres: {members: [db2]}\n");
    let form = console
        .get("/restore?source=db1/main&mode=original")
        .shows(&["Choose a host", path_str(server.data())]);
    assert_eq!(form.field("to"), "");
}
