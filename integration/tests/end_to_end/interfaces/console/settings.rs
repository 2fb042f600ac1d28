//! The console adds hosts, and applies exactly the changes that it has previewed.

use super::restore::{path_str, run_command};
use holdfast_integration::harness::{
    Cluster, ObjectServer,
    console::{Console, Response},
};
use std::{fs, path::Path};

const APPLIED: &[&str] = &["The change was applied"];

/// Submits the form on a page and returns the page that it leads to.
#[track_caller]
fn proceed(console: &Console, page: &Response, changes: &[(&str, &str)]) -> Response {
    console
        .follow(console.submit(page, changes).expect(303))
        .expect(200)
}

/// Submits a settings form and applies its preview.
#[track_caller]
pub(super) fn apply(console: &Console, form: &Response, changes: &[(&str, &str)]) -> Response {
    proceed(console, &proceed(console, form, changes), &[]).shows(APPLIED)
}

/// Joins and starts an agent with a token from the console, and with these sections in `agent.toml`.
pub(super) fn join(cluster: &mut Cluster, name: &str, token: &str, allow: &Path, sections: &str) {
    let file = cluster.dir().join("token");
    fs::write(&file, token).unwrap();
    fs::create_dir_all(allow).unwrap();
    cluster.rejoin_agent(name, &file, &[allow]);
    let config = &cluster.agent(name).config;
    fs::write(
        config,
        format!("{}\n{sections}\n", fs::read_to_string(config).unwrap()),
    )
    .unwrap();
    cluster.start_agent(name, None);
    cluster.wait_connected(name);
}

fn document(cluster: &Cluster, kind: &str, name: &str) -> serde_json::Value {
    let list = cluster.ctl(["get", kind, "-o", "json"]).ok().json();
    let found = list["items"]
        .as_array()
        .unwrap()
        .iter()
        .find(|item| item["name"] == name);
    found.map(|item| item["document"].clone()).unwrap_or_default()
}

#[test]
fn hosts_sources_policies_and_stores_are_configured() {
    let mut cluster = Cluster::start();
    let (console, root) = (Console::start(&cluster), cluster.dir().join("it's <b>$HOME"));
    let form = console.get("/hosts/add");
    for (name, ttl) in [("--replace", ""), ("web1", "soon")] {
        assert_eq!(
            console
                .submit(&form, &[("name", name), ("ttl", ttl)])
                .expect(400)
                .field("name"),
            name
        );
    }
    let created = console.submit(
        &form,
        &[("name", "web1"), ("allow_protect", "on"), ("ttl", "24h")],
    );
    let token = created
        .shows(&["token create web1 --allow-protect", "protect redis"])
        .commands()
        .remove(1);
    join(&mut cluster, "web1", &token, &root, "");

    let form = console.get("/settings/source");
    let refused = console.submit(&form, &[("name", "site"), ("files.roots", "relative")]);
    let refused = refused.expect(400).shows(&["not an absolute path"]);
    let roots = [("files.roots", path_str(&root))];
    let preview = proceed(&console, &refused, &roots).shows(&["+ name: web1/site"]);
    assert!(!preview.html().contains("<b>") && document(&cluster, "sources", "web1/site").is_null());
    let _ = proceed(&console, &preview, &[]).shows(APPLIED);
    assert!(run_command(&cluster, &preview).contains("unchanged"));
    let _ = console
        .submit(&refused, &roots)
        .expect(409)
        .shows(&["already exists"]);

    a_bucket_is_added_without_showing_its_key(&cluster, &console);
    an_unedited_form_changes_nothing(&cluster, &console);
    concurrent_edits_are_refused(&cluster, &console);
    roles_and_approvals_apply(&cluster, &console);
    let output = console.process.lines().concat();
    assert!(!output.contains(&token) && !output.contains(ObjectServer::SECRET));
}

fn a_bucket_is_added_without_showing_its_key(cluster: &Cluster, console: &Console) {
    let server = ObjectServer::s3();
    let (location, endpoint) = (server.location("a"), format!("http://127.0.0.1:{}", server.port));
    let secret = ("secret", ObjectServer::SECRET);
    let fields = [
        ("name", "cloud"),
        ("location", &location),
        ("endpoint", &endpoint),
        ("access_key_id", "tester"),
        ("offsite", "on"),
        ("capacity", "lots"),
        secret,
    ];
    let refused = console
        .submit(&console.get("/settings/store?type=s3"), &fields)
        .expect(400);
    let preview = proceed(console, &refused, &[("capacity", "1TiB"), secret])
        .shows(&["Policy standard", "store add cloud"]);
    let _ = proceed(console, &preview, &[])
        .shows(APPLIED)
        .shows(&["Policy standard: changed"]);
    assert_eq!(document(cluster, "policies", "standard")["sites"][0], "cloud");
    let form = console.get("/settings/store?edit=cloud");
    let _ = apply(console, &form, &[("bandwidth", "20MiB/s")]);
    let store = document(cluster, "stores", "cloud");
    assert!(store["offsite"] == true && store["capacity"] == "1TiB" && store["bandwidth"] == "20MiB/s");

    // A virtual-hosted endpoint already names the bucket.
    let bucket_url = format!("{endpoint}/backups");
    let virtual_hosted = [
        ("endpoint", bucket_url.as_str()),
        ("virtual_hosted", "on"),
        ("access_key_id", "tester"),
        secret,
    ];
    let edited = proceed(
        console,
        &console.get("/settings/store?edit=cloud"),
        &virtual_hosted,
    )
    .shows(&["store credentials cloud", "--virtual-hosted"]);
    let _ = proceed(console, &edited, &[]).shows(APPLIED);
    let stores = cluster
        .ctl(["get", "stores", "-o", "json"])
        .ok()
        .json()
        .to_string();
    assert!(stores.contains("virtual_hosted"), "{stores}");
    assert!(!preview.html().contains("--virtual-hosted"));
    for page in [
        refused,
        preview,
        edited,
        form,
        console.get("/settings").shows(&[&location]),
    ] {
        assert!(!page.html().contains(ObjectServer::SECRET));
    }
}

fn an_unedited_form_changes_nothing(cluster: &Cluster, console: &Console) {
    let policy = "schedule: 0 0 29 2 *\ntime_zone: UTC\nspread: 10m\nwindow: 22:00-06:00\ntest_restore: '@yearly'\nsites: [cloud]\nnotify: []\n\
        keep: {last: 1, hourly: 2, daily: 3, weekly: 4, monthly: 5, yearly: 6, within: 7d, recovery: 2d, at_least: 2}";
    for (kind, name, settings) in [
        ("Policy", "rare", policy),
        (
            "Source",
            "web1/a",
            "policy: rare\nfiles: {roots: [/a, '/b '], exclude: ['!x', '#y'], cross_mounts: true}",
        ),
        (
            "Source",
            "web1/b",
            "policy: none\npostgres: {cluster: x, streaming: async, fast_checkpoint: true}",
        ),
        (
            "Source",
            "web1/c",
            "policy: none\nredis: {instance: x, continuous: true}",
        ),
        (
            "Source",
            "web1/d",
            "policy: none\npostgres_dump: {instance: x, databases: [a b], globals: false}",
        ),
        (
            "Source",
            "web1/e",
            "policy: none\ngit: {roots: [/a], exclude: [/a/b]}",
        ),
        (
            "Source",
            "web1/f",
            "policy: none\nkubernetes: {instance: x, namespaces: [a, b], selector: a=b}",
        ),
        (
            "Source",
            "web1/g",
            "policy: none\nlogs: {files: [/a/*.log], exclude: [/a/b.log], olddir: old}",
        ),
    ] {
        cluster.apply(&format!("kind: {kind}\nname: {name}\n{settings}\n"));
        let form = console.get(&format!("/settings/{}?edit={name}", kind.to_lowercase()));
        let _ = proceed(console, &form, &[]).shows(&["No difference"]);
    }
}

fn concurrent_edits_are_refused(cluster: &Cluster, console: &Console) {
    let form = console.get("/settings/policy?edit=rare");
    let preview = proceed(console, &form, &[("keep.daily", "1")])
        .shows(&["Retention changes for 1 source", "- daily: 3 + daily: 1"]);
    let editor = console.post(
        "/settings/policy/yaml",
        &[("edit", "rare"), ("version", &form.field("version"))],
    );
    let _ = console
        .submit(&editor, &[("yaml", "kind: Policy\nname: standard")])
        .expect(400);
    let _ = apply(
        console,
        &editor,
        &[("yaml", "kind: Policy\r\nname: rare\r\nkeep: {daily: 30}")],
    );
    let _ = proceed(console, &preview, &[]).shows(&["changed since the preview"]);
    let _ = console
        .submit(&form, &[])
        .expect(409)
        .shows(&["since this form was opened"]);
    assert_eq!(document(cluster, "policies", "rare")["keep"]["daily"], 30);
}

fn roles_and_approvals_apply(cluster: &Cluster, console: &Console) {
    let viewer = Console::start_for_new_user(cluster, "viewer", &["--role", "viewer"]);
    let _ = viewer.post("/hosts/add", &[("name", "web2")]).expect(403);
    let preview = proceed(
        &viewer,
        &viewer.get("/settings/source?edit=web1/a"),
        &[("policy", "none")],
    );
    let _ = proceed(&viewer, &preview, &[]).shows(&["Not permitted"]);

    let _ = cluster
        .ctl(["user", "create", "bob", "--role", "admin", "--out", "bob"])
        .ok();
    let _ = cluster.ctl(["approve", "--enable"]).ok();
    let preview = proceed(
        console,
        &console.get("/settings/policy?edit=rare"),
        &[("keep.daily", "2")],
    );
    let waiting = proceed(console, &preview, &[]).shows(&["Approval required"]);
    let _ = console.get("/").shows(&["1 open request", "rare (pending"]);
    let _ = console
        .get("/approvals")
        .shows(&["Difference", "- daily: 30", "+ daily: 2"]);
    assert_eq!(document(cluster, "policies", "rare")["keep"]["daily"], 30);
    let id = cluster.ctl(["approve", "-o", "name"]).ok().text();
    let _ = cluster
        .ctl(["--config-dir", "bob", "approve", id.trim(), "--yes"])
        .ok();
    let _ = proceed(console, &waiting, &[]).shows(APPLIED);
    assert_eq!(document(cluster, "policies", "rare")["keep"]["daily"], 2);
}
