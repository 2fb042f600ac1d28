//! Tests a recovery plan that restores into a mock Kubernetes API server, which stores whatever it receives.

use super::{SOURCE, add_agent, apply_source, assert_prints, ctl, restore};
use holdfast_integration::harness::{
    Cluster,
    exit_code::FAILURE,
    http_mock::{Request, response, serve},
    kubernetes::kubeconfig,
};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs,
    sync::{Arc, Mutex},
};

const ADMISSION: &str = "admissionregistration.k8s.io";
const WEBHOOK: &str = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/injector";
const DEPLOYMENT: &str = "/apis/apps/v1/namespaces/shop/deployments/web";

#[derive(Default)]
struct Api {
    /// The stored objects by URL.
    objects: BTreeMap<String, Value>,
    refuses_deployments: bool,
}

impl Api {
    fn respond(&mut self, request: &Request) -> Vec<u8> {
        let path = request.target().split('?').next().unwrap();
        let resource = |name: &str, kind: &str, namespaced: bool| json!({"name": name, "kind": kind, "namespaced": namespaced, "verbs": ["get", "list", "create"]});
        let served = |name, kind, namespaced| json!({"resources": [resource(name, kind, namespaced)]});
        let group = |name| json!({"name": name, "versions": [{"groupVersion": format!("{name}/v1")}]});
        let last_segment = path.rsplit('/').next().unwrap();
        let body = match (request.method(), path, last_segment) {
            ("POST", _, "deployments") if self.refuses_deployments => return response(403, "{}"),
            ("POST", ..) => {
                let object: Value = serde_json::from_slice(&request.body).unwrap();
                let url = format!("{path}/{}", object["metadata"]["name"].as_str().unwrap());
                self.objects.entry(url).or_insert(object).clone()
            }
            (_, "/version", _) => json!({"gitVersion": "v1.34.0"}),
            (_, "/apis", _) => json!({"groups": [group("apps"), group(ADMISSION)]}),
            (_, "/api/v1", _) => {
                json!({"resources": [resource("configmaps", "ConfigMap", true), resource("namespaces", "Namespace", false)]})
            }
            (_, "/api/v1/namespaces", _) => json!({"items": []}),
            (_, "/apis/apps/v1", _) => served("deployments", "Deployment", true),
            (.., "v1") => served(
                "mutatingwebhookconfigurations",
                "MutatingWebhookConfiguration",
                false,
            ),
            (.., "configmaps" | "deployments" | "mutatingwebhookconfigurations") => {
                let listed = self.objects.iter().filter(|(url, _)| url.contains(last_segment));
                json!({"items": listed.map(|(_, object)| object).collect::<Vec<_>>()})
            }
            _ => match self.objects.get(path) {
                Some(object) => object.clone(),
                None => return response(404, "{}"),
            },
        };
        response(200, &body.to_string())
    }
}

fn original_objects() -> BTreeMap<String, Value> {
    let pod = json!({"containers": [{"envFrom": [{"secretRef": {"name": "password"}}]}]});
    let rule = json!({"apiGroups": [""], "operations": ["CREATE"], "resources": ["pods"]});
    let metadata = |name| json!({"name": name, "namespace": "shop"});
    let objects = [
        (
            "/api/v1/namespaces/shop/configmaps/app",
            json!({"metadata": metadata("app")}),
        ),
        (
            DEPLOYMENT,
            json!({"metadata": metadata("web"), "spec": {"template": {"spec": pod}}}),
        ),
        (
            WEBHOOK,
            json!({"metadata": {"name": "injector"}, "webhooks": [{"rules": [rule]}]}),
        ),
    ];
    objects.map(|(url, object)| (url.to_owned(), object)).into()
}

#[test]
fn a_restore_names_what_is_missing_and_a_failed_step_can_be_retried() {
    let api = Arc::new(Mutex::new(Api::default()));
    let shared = Arc::clone(&api);
    let port = serve(move |request| shared.lock().unwrap().respond(&request));
    let mut cluster = Cluster::start();
    add_agent(&mut cluster);
    let cluster = &cluster;
    let config = kubeconfig(&json!({"server": format!("http://127.0.0.1:{port}")}), "token");
    for name in ["prod.kubeconfig", "target.kubeconfig"] {
        fs::write(cluster.dir().join(name), config.to_string()).unwrap();
    }
    api.lock().unwrap().objects = original_objects();
    apply_source(cluster, "{selector: app=shop}");
    assert_prints(cluster.backup(SOURCE), 0, &["filters): shop/secrets/password"]);

    *api.lock().unwrap() = Api {
        refuses_deployments: true,
        ..Api::default()
    };
    let notes = [
        "nor in the target: shop/secrets/password",
        "restored after the workloads",
        "restart`): mutatingwebhookconfigurations/injector",
    ];
    assert_prints(restore(cluster, "--dry-run"), 0, &notes);
    assert_prints(
        restore(cluster, "--dry-run --namespace shop"),
        0,
        &["that the target lacks"],
    );

    let step = format!(
        "{{source: {SOURCE}, agent: k8s1, into: target, exclude_resources: [mutatingwebhookconfigurations]}}"
    );
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: shop\nsteps: [{{name: objects, restore: {step}}}]\n"
    ));
    assert_prints(ctl(cluster, "plan run shop"), FAILURE, &["shop/deployments/web"]);
    api.lock().unwrap().refuses_deployments = false;
    let _ = ctl(cluster, "plan resume shop --retry objects").ok();
    let objects = &api.lock().unwrap().objects;
    assert!(objects.contains_key(DEPLOYMENT) && !objects.contains_key(WEBHOOK));
}
