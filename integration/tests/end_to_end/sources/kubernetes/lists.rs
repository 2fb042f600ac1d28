//! Paging and failures of Kubernetes list requests, tested against a mock that provokes them deterministically.

use super::{SECRET, SOURCE, add_agent, apply_source, assert_no_leak, assert_prints, ctl};
use holdfast_integration::harness::{
    Cluster,
    exit_code::{DENIED, FAILURE, FINDINGS, INVALID, PARTIAL},
    http_mock::{Request, response, serve},
    kubernetes::kubeconfig,
};
use serde_json::{Value, json};
use std::{
    fs,
    sync::{Arc, Mutex},
};

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    /// The continuation token for the second page of Secrets has expired, but only on the first attempt.
    ExpiresOnce,
    None,
    AlwaysExpires,
    Forbidden,
    BrokenApi,
    Truncated,
    /// The bearer token expires during discovery, after which the fault becomes `TokenExpired`.
    TokenExpires,
    TokenExpired,
}

fn respond(request: &Request, fault: &mut Fault) -> Vec<u8> {
    let (path, query) = request.target().split_once('?').unwrap_or((request.target(), ""));
    let ok = |body: Value| response(200, &body.to_string());
    let refuse = |code| response(code, &json!({"message": SECRET[0]}).to_string());
    let page = |name: &str, token: &str| {
        let annotations = json!({"kubectl.kubernetes.io/last-applied-configuration": format!("{{\"a\":\"{}\"}}\n", SECRET[0])});
        let mut object = json!({"metadata": {"name": name, "namespace": "shop", "annotations": annotations}});
        object["data"] = json!({"a": if path.ends_with("secrets") { SECRET[1] } else { "visible" }});
        ok(json!({"metadata": {"continue": token}, "items": [object]}))
    };
    let resource = |name, kind| json!({"name": name, "kind": kind, "namespaced": true, "verbs": ["get", "list", "create"]});
    // As in OpenShift, this resource stores no objects and cannot be listed.
    let requests = json!({"name": "projectrequests", "kind": "ProjectRequest", "verbs": ["list", "create"]});
    let group = |name| json!({"name": name, "versions": [{"groupVersion": format!("{name}/v1")}]});
    // The second element is whether the request is for the second page.
    match (path, query.ends_with("continue=next"), *fault) {
        ("/apis", _, Fault::TokenExpires) => {
            *fault = Fault::TokenExpired;
            ok(json!({"groups": [group("example.com")]}))
        }
        (.., Fault::TokenExpired) | ("/apis/metrics.k8s.io/v1", ..) => refuse(401),
        ("/version", ..) => ok(json!({"gitVersion": "v1.34.0"})),
        ("/api/v1", ..) => ok(
            json!({"resources": [resource("secrets", "Secret"), resource("configmaps", "ConfigMap"), requests]}),
        ),
        ("/apis", _, Fault::BrokenApi) => {
            ok(json!({"groups": [group("example.com"), group("metrics.k8s.io")]}))
        }
        ("/apis", ..) => ok(json!({"groups": []})),
        ("/api/v1/namespaces/shop", ..) => {
            ok(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}))
        }
        // An oversized page makes the client retry with a smaller limit.
        ("/api/v1/configmaps", ..) if query.contains("limit=250&") => response(200, &" ".repeat(5 << 20)),
        ("/api/v1/configmaps", _, Fault::Forbidden) => page("added", ""),
        ("/api/v1/configmaps", ..) => page("small-page", ""),
        ("/api/v1/secrets", _, Fault::Forbidden) => refuse(403),
        ("/api/v1/secrets", false, Fault::ExpiresOnce) => page("deleted", "next"),
        ("/api/v1/secrets", false, _) => page("first", "next"),
        ("/api/v1/secrets", true, Fault::ExpiresOnce) => {
            *fault = Fault::None;
            refuse(410)
        }
        ("/api/v1/secrets", true, Fault::AlwaysExpires) => refuse(410),
        ("/api/v1/secrets", true, Fault::Truncated) => {
            let mut bytes = page("second", "");
            bytes.truncate(bytes.len() - 10);
            bytes
        }
        ("/api/v1/secrets", true, _) => page("second", ""),
        _ => refuse(500),
    }
}

#[test]
fn a_snapshot_is_complete_only_if_every_list_was_read() {
    let fault = Arc::new(Mutex::new(Fault::ExpiresOnce));
    let shared = Arc::clone(&fault);
    let port = serve(move |request| respond(&request, &mut shared.lock().unwrap()));
    let mut cluster = Cluster::start();
    add_agent(&mut cluster);
    let (cluster, path) = (&cluster, cluster.dir().join("prod.kubeconfig"));
    let mut config = kubeconfig(&json!({"server": format!("http://127.0.0.1:{port}")}), SECRET[0]);
    fs::write(&path, config.to_string()).unwrap();
    apply_source(cluster, "{}");
    let back_up = |next_fault| {
        *fault.lock().unwrap() = next_fault;
        cluster.backup(SOURCE)
    };
    let newest = || cluster.snapshots(SOURCE).remove(0);
    let describe = || ctl(cluster, &format!("describe snapshots {}", newest()));

    let _ = back_up(Fault::ExpiresOnce).ok();
    let first = newest();
    let listed = ctl(cluster, &format!("ls -r {SOURCE}"));
    assert!(!listed.text().contains("deleted"), "{listed:?}");
    assert_prints(
        listed,
        0,
        &[
            "secrets/first.yaml",
            "secrets/second.yaml",
            "small-page.yaml",
            "shop.yaml",
        ],
    );
    assert_prints(
        ctl(cluster, &format!("verify {SOURCE} --test-restore --wait")),
        0,
        &["4 objects"],
    );
    let console = holdfast_integration::harness::console::Console::start(cluster);
    let form = console.get(&format!("/restore?source={SOURCE}&mode=original"));
    let _ = console
        .follow(console.submit(&form, &[("namespaces", "shop")]))
        .shows(&["Kubernetes objects", "--agent k8s1 --into prod --namespace shop"]);
    let diff = || {
        ctl(
            cluster,
            &format!("diff {SOURCE}@{first} {SOURCE}@{} --text", newest()),
        )
    };
    let _ = back_up(Fault::None).ok();
    let _ = diff().ok();

    let _ = back_up(Fault::Forbidden).expect_code(PARTIAL);
    assert_prints(describe(), 0, &["secrets", "HTTP 403"]);
    assert_prints(
        ctl(cluster, &format!("check {SOURCE}")),
        FINDINGS,
        &["secrets", "HTTP 403"],
    );
    assert_prints(
        diff(),
        FINDINGS,
        &["secrets/first.yaml", "+  a: visible", "[hidden]"],
    );
    let _ = back_up(Fault::AlwaysExpires).expect_code(PARTIAL);
    assert_prints(describe(), 0, &["HTTP 410"]);
    let _ = back_up(Fault::BrokenApi).expect_code(PARTIAL);
    assert_prints(describe(), 0, &["*.example.com"]);
    apply_source(cluster, "{exclude_resources: ['*.example.com']}");
    assert_prints(back_up(Fault::BrokenApi), 0, &["metrics.k8s.io is unavailable"]);

    let last = newest();
    assert_prints(
        back_up(Fault::TokenExpires),
        DENIED,
        &["rejected the credentials"],
    );
    assert_prints(
        back_up(Fault::Truncated),
        FAILURE,
        &["connection to the Kubernetes API server failed"],
    );
    let other = config["contexts"][0].clone();
    config["contexts"].as_array_mut().unwrap().push(other);
    fs::write(&path, config.to_string()).unwrap();
    assert_prints(back_up(Fault::None), INVALID, &["several contexts"]);
    fs::write(&path, format!("users: {}", SECRET[0])).unwrap();
    assert_prints(back_up(Fault::None), INVALID, &["not a valid kubeconfig"]);
    assert_eq!(newest(), last);
    assert_prints(
        ctl(cluster, &format!("restore {SOURCE} --agent k8s1 --into prod")),
        DENIED,
        &["allow_restore"],
    );
    assert_no_leak(cluster);
}
