//! Direct transfers: clients reach the bucket through a proxy of their own, which shows what they send.

use super::{PrimaryBucket, wait_for_status};
use holdfast_integration::{
    harness::{
        Archiving, Cluster, ObjectServer, archiving,
        http_mock::{self, Request},
    },
    scenario::{AGENT, Scenario},
    seed, wait,
};
use holdfast_store::Area;
use serde_json::Value;
use std::sync::{Arc, Mutex};

const BLOB_LEN: usize = 2 << 20;

/// What the proxy at `client_endpoint` does with a request.
#[derive(Clone, Copy, Default)]
enum Route {
    #[default]
    Open,
    Closed,
    /// Another service answers at that address, and reports success for everything.
    Misdirected,
}

#[derive(Default)]
struct ClientProxy {
    route: Route,
    requests: Vec<Request>,
}

fn start_client_proxy(bucket: &PrimaryBucket) -> Arc<Mutex<ClientProxy>> {
    let (proxy, server) = (Arc::new(Mutex::new(ClientProxy::default())), bucket.port());
    let shared = Arc::clone(&proxy);
    let port = http_mock::serve(move |request| {
        let route = {
            let mut proxy = shared.lock().unwrap();
            proxy.requests.push(request.clone());
            proxy.route
        };
        match route {
            Route::Open => request.forward(server),
            Route::Closed => Vec::new(),
            Route::Misdirected => http_mock::response(200, ""),
        }
    });
    bucket.add_settings(&format!(
        "direct_transfers = true\nclient_endpoint = 'http://127.0.0.1:{port}'"
    ));
    proxy
}

/// Waits until the leader has tested the service, and returns what `store migrate` reports about direct transfers.
pub(crate) fn direct_transfers(cluster: &Cluster) -> Value {
    wait::until("the test of direct transfers", || {
        let output = cluster.ctl(["store", "migrate", "-o", "json"]);
        let report = (output.code == 0).then(|| output.json()["direct_transfers"].take())?;
        (!report.is_null() && report["state"] != "untested").then_some(report)
    })
}

fn direct_bytes(cluster: &Cluster) -> u64 {
    direct_transfers(cluster)["direct_bytes"].as_u64().unwrap()
}

fn take_requests(proxy: &Mutex<ClientProxy>, method: &str) -> Vec<Request> {
    let requests = std::mem::take(&mut proxy.lock().unwrap().requests);
    assert!(!requests.is_empty());
    for request in &requests {
        assert_eq!(request.method(), method);
        assert!(!request.head.contains(ObjectServer::SECRET));
    }
    requests
}

/// Asserts that the service refuses the signed requests once they are changed, and a repeated upload.
fn assert_no_other_use(bucket: &PrimaryBucket, upload: &Request, read: &Request) {
    let path = |request: &Request| request.target().split('?').next().unwrap().to_owned();
    let mut other_packs = bucket
        .list(Area::Packs)
        .into_iter()
        .map(|name| format!("/backups/primary/{name}"));
    let other = other_packs
        .find(|name| ![path(upload), path(read)].contains(name))
        .unwrap();
    let changed = |request: &Request, from: &str, to: &str| {
        assert!(request.head.contains(from), "{from}");
        Request {
            head: request.head.replacen(from, to, 1),
            body: request.body.clone(),
        }
    };
    for (request, status) in [
        (upload.clone(), "412"),
        (changed(upload, "if-none-match: *\r\n", ""), "40"),
        (changed(upload, &path(upload), &other), "403"),
        (changed(read, &path(read), &other), "403"),
        (changed(read, "GET", "DELETE"), "403"),
        (changed(read, "X-Amz-Expires=600", "X-Amz-Expires=6000"), "403"),
    ] {
        let response = String::from_utf8_lossy(&request.forward(bucket.port())).into_owned();
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
    }
}

#[test]
fn packs_bypass_the_controller_and_use_it_when_they_cannot() {
    let seed = seed::of_run("bucket-direct");
    let bucket = PrimaryBucket::new(ObjectServer::s3(), "127.0.0.1", seed);
    let proxy = start_client_proxy(&bucket);
    bucket.refuse_unsigned_headers();
    let cluster = Cluster::start_with(bucket.options());
    let report = direct_transfers(&cluster);
    assert_eq!(report["state"], "on", "{report}");

    // WAL, backups and restores.
    let Archiving { cluster, .. } = {
        let archiving = Archiving::start_in(cluster, "", "");
        let _ = archiving.cluster.backup(archiving::SOURCE).ok();
        let before = direct_bytes(&archiving.cluster);
        let rows = "CREATE TABLE t AS SELECT md5(n::text) FROM generate_series(1, 50000) n";
        archiving.server.execute(rows);
        archiving.archive_all();
        assert!(before > 0 && direct_bytes(&archiving.cluster) > before);
        let (copy, _) = archiving.restore_and_start("copy", &["restore", archiving::SOURCE, "--latest"]);
        assert_eq!(copy.query("SELECT count(*) FROM t"), "50000");
        archiving
    };
    let mut scenario = Scenario::on(cluster, seed, 30);
    proxy.lock().unwrap().requests.clear();
    scenario.rewrite_blob(BLOB_LEN);
    let first = scenario.backup();
    let uploads = take_requests(&proxy, "PUT");
    assert!(uploads.iter().map(|upload| upload.body.len()).sum::<usize>() > BLOB_LEN);
    scenario.assert_restores(&first);
    let reads = take_requests(&proxy, "GET");
    assert_no_other_use(&bucket, &uploads[0], &reads[0]);

    for route in [Route::Misdirected, Route::Closed] {
        proxy.lock().unwrap().route = route;
        // Ends the pause that follows a failure.
        scenario.cluster.start_agent(AGENT, None);
        let before = direct_bytes(&scenario.cluster);
        scenario.rewrite_blob(BLOB_LEN);
        let id = scenario.backup();
        take_requests(&proxy, "PUT");
        assert_eq!(direct_bytes(&scenario.cluster), before);
        scenario.assert_restores(&id);
        take_requests(&proxy, "GET");
    }
    let cluster = &scenario.cluster;
    let log = [cluster.agent_process(AGENT).lines(), cluster.controller().lines()].concat();
    assert!(log.iter().any(|line| line.contains("a direct transfer failed")));
    assert!(!log.iter().any(|line| line.contains("X-Amz-")));
    let _ = cluster.ctl(["verify", "--read-data"]).ok();
    bucket.assert_all_recover(&scenario);
}

#[test]
fn nothing_is_signed_for_a_service_that_would_let_clients_overwrite() {
    let seed = seed::of_run("bucket-unconditional");
    let bucket = PrimaryBucket::new(ObjectServer::s3(), "127.0.0.1", seed);
    let proxy = start_client_proxy(&bucket);
    bucket.accept_failed_conditions(true);
    let mut scenario = Scenario::start(bucket.options(), seed, 30);
    wait_for_status(&scenario.cluster, "the service ignores If-None-Match");

    // This weakness is MinIO's own.
    bucket.accept_failed_conditions(false);
    scenario.cluster.start_controller(None);
    wait_for_status(&scenario.cluster, "headers that are not signed");
    scenario.rewrite_blob(BLOB_LEN);
    let id = scenario.backup();
    scenario.assert_restores(&id);
    assert!(proxy.lock().unwrap().requests.is_empty());

    bucket.add_settings("trust_clients = true");
    scenario.cluster.start_controller(None);
    wait_for_status(&scenario.cluster, "`trust_clients` lets a compromised host");
    scenario.assert_restores(&id);
    take_requests(&proxy, "GET");
}
