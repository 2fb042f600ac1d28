//! Restores objects that a real API server would refuse, change or delete if they were created exactly as saved.

use super::{
    SECRET, SOURCE, add_agent, apply_source, assert_no_leak, assert_prints, ctl, helm::WIDGET_CRD, restore,
    set_target,
};
use holdfast_integration::harness::{
    Cluster,
    exit_code::{CONFLICT, FINDINGS, PARTIAL},
    kubernetes::ControlPlane,
};
use serde_json::{Value, json};

const OBJECTS: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: app, namespace: shop}}
---
{apiVersion: v1, kind: Pod, metadata: {name: bare, namespace: shop},
 spec: {serviceAccountName: app, containers: [{name: a, image: a}]}}
---
{apiVersion: v1, kind: Secret, type: kubernetes.io/service-account-token,
 metadata: {name: token, namespace: shop, annotations: {kubernetes.io/service-account.name: app}}}
---
{apiVersion: v1, kind: Secret, metadata: {name: db, namespace: shop}, stringData: {url: plantedvalue}}
---
{apiVersion: example.com/v1, kind: Widget, metadata: {name: main, namespace: shop}, spec: {size: 1}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: child, namespace: shop, labels: {tier: front}}, data: {a: 'on'}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop},
 spec: {type: LoadBalancer, externalTrafficPolicy: Local, healthCheckNodePort: 30081, ports: [{port: 80, nodePort: 30080}]}}
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: disk},
 spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], csi: {driver: none.example.com, volumeHandle: disk}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data, namespace: shop},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
---
{apiVersion: batch/v1, kind: Job, metadata: {name: pending, namespace: shop},
 spec: {template: {spec: {restartPolicy: Never, containers: [{name: a, image: a}]}}}}
---
{apiVersion: batch/v1, kind: Job, metadata: {name: finished, namespace: shop},
 spec: {completions: 0, template: {spec: {restartPolicy: Never, containers: [{name: a, image: a}]}}}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: policy},
 webhooks: [{name: policy.example.com, sideEffects: None, admissionReviewVersions: [v1],
   clientConfig: {service: {name: missing, namespace: shop}},
   objectSelector: {matchLabels: {tier: front}},
   rules: [{apiGroups: [''], apiVersions: [v1], resources: [configmaps], operations: [CREATE, UPDATE]}]}]}
";

const BROKEN_API: &str = "
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.broken.example.com}
spec:
  {group: broken.example.com, version: v1, groupPriorityMinimum: 1, versionPriority: 1, service: {name: missing, namespace: shop}}
";

fn populate(plane: &ControlPlane) {
    let patch = |object: &str, patch: Value| {
        plane.wait_for(&format!("-n shop patch {object} --type=merge -p {patch}"));
    };
    plane.apply(WIDGET_CRD);
    plane.wait_for("get widgets");
    // The webhook is applied last, because its service is missing and it would block the changes below.
    let (objects, webhook) = OBJECTS.rsplit_once("---").unwrap();
    // The `# YAML` prefix keeps kubectl from parsing the flow style as JSON.
    plane.apply(&format!("# YAML{objects}"));
    let uid = &plane.get("-n shop widget main")["metadata"]["uid"];
    let owner = json!({"apiVersion": "example.com/v1", "kind": "Widget", "name": "main", "uid": uid});
    patch(
        "configmap child",
        json!({"metadata": {"ownerReferences": [owner]}}),
    );
    patch(
        "widget main --subresource=status",
        json!({"status": {"phase": "Ready"}}),
    );
    patch("sa default", json!({"imagePullSecrets": [{"name": "registry"}]}));
    plane.apply(&format!("# YAML{webhook}"));
    plane.wait_for_field("-n shop pvc data", "/status/phase", |phase| phase == "Bound");
    plane.wait_for_field("-n shop secret token", "/data/token", Value::is_string);
    plane.wait_for_field("-n shop job finished", "/status/completionTime", Value::is_string);
}

fn assert_restored(plane: &ControlPlane, namespace: &str) {
    let get = |object: &str| plane.get(&format!("-n {namespace} {object}"));
    let child = get("configmap child");
    assert_eq!(child["data"]["a"], "on");
    assert_eq!(
        child["metadata"]["ownerReferences"][0]["uid"],
        get("widget main")["metadata"]["uid"]
    );
    assert_eq!(get("sa default")["imagePullSecrets"][0]["name"], "registry");
    assert_eq!(get("secret db")["data"]["url"], SECRET[1]);
    assert_eq!(get("pod bare")["spec"]["serviceAccountName"], "app");
    assert_eq!(get("jobs")["items"].as_array().unwrap().len(), 1);
    assert_eq!(get("job pending")["spec"]["suspend"], true);
    plane.wait_for_field(
        &format!("-n {namespace} secret token"),
        "/data/token",
        Value::is_string,
    );
}

fn ports(plane: &ControlPlane, namespace: &str) -> [Value; 2] {
    let spec = &plane.get(&format!("-n {namespace} service web"))["spec"];
    [
        spec["ports"][0]["nodePort"].clone(),
        spec["healthCheckNodePort"].clone(),
    ]
}

#[test]
#[ignore = "needs etcd, kube-apiserver, kube-controller-manager and kubectl"]
fn objects_survive_a_restore_into_a_new_and_into_a_used_cluster() {
    let mut cluster = Cluster::start();
    add_agent(&mut cluster);
    let (cluster, old_plane) = (&cluster, ControlPlane::start());
    old_plane.write_kubeconfig(&cluster.dir().join("prod.kubeconfig"), old_plane.port, None);
    populate(&old_plane);
    back_up_with_filters(cluster, &old_plane);
    apply_source(cluster, "{namespaces: [shop], cluster_resources: all}");
    let _ = cluster.backup(SOURCE).ok();
    drop(old_plane);

    let new_plane = ControlPlane::start();
    set_target(cluster, &new_plane);
    let notes = [
        "new cluster IP",
        "issued again",
        "had finished: shop/jobs/finished",
        "spec.suspend to false): shop/jobs/pending",
    ];
    assert_prints(restore(cluster, "--restore-status --existing fail"), 0, &notes);
    assert_restored(&new_plane, "shop");
    assert_eq!(ports(&new_plane, "shop"), [30080, 30081]);
    assert_eq!(new_plane.get("-n shop widget main")["status"]["phase"], "Ready");
    new_plane.wait_for_field("-n shop pvc data", "/status/phase", |phase| phase == "Bound");
    assert_prints(restore(cluster, "--existing fail"), CONFLICT, &["already exists"]);

    // A copy in another namespace conflicts with the original's webhook, node ports and volume.
    let copy_options = "--namespace shop --map-namespace shop=copy";
    let reports = [
        "copy/configmaps/child",
        "webhook policy.example.com",
        "30080",
        "30081",
        "new, empty volume",
    ];
    assert_prints(restore(cluster, copy_options), PARTIAL, &reports);
    let _ = new_plane
        .kubectl("delete validatingwebhookconfiguration policy")
        .ok();
    assert_prints(restore(cluster, copy_options), 0, &["created 1 object,"]);
    assert_restored(&new_plane, "copy");
    assert_eq!(new_plane.get("pv disk")["spec"]["claimRef"]["namespace"], "shop");

    let change = json!({"data": {"a": "changed"}});
    let _ = new_plane
        .kubectl(&format!("-n shop patch configmap child --type=merge -p {change}"))
        .ok();
    let _ = new_plane.kubectl("-n shop delete pvc data").ok();
    new_plane.wait_for_field("pv disk", "/status/phase", |phase| phase == "Released");
    assert_prints(restore(cluster, "--namespace shop"), 0, &["retained volume"]);
    new_plane.wait_for_field("-n shop pvc data", "/status/phase", |phase| phase == "Bound");
    assert_eq!(new_plane.get("-n shop configmap child")["data"]["a"], "changed");
    let service = new_plane.get("-n shop service web");
    assert_prints(
        restore(cluster, "--namespace shop --existing replace"),
        0,
        &["created 0"],
    );
    assert_restored(&new_plane, "shop");
    assert_eq!(new_plane.get("-n shop service web")["spec"], service["spec"]);

    // The owner is looked up by name if only its dependent is restored.
    let _ = new_plane.kubectl("-n shop delete configmap child").ok();
    assert_prints(
        restore(cluster, "--resource configmaps/child"),
        0,
        &["created 1 object,"],
    );
    assert_restored(&new_plane, "shop");
    // The token controller deletes a token whose account does not exist.
    let _ = new_plane.kubectl("-n shop delete sa app").ok();
    new_plane.wait_for("-n shop wait --for=delete secret/token");
    assert_prints(
        restore(cluster, "--resource secrets/token"),
        PARTIAL,
        &["the cluster deleted it"],
    );
    super::drift::check(cluster, &new_plane);
    assert_no_leak(cluster);
}

fn back_up_with_filters(cluster: &Cluster, plane: &ControlPlane) {
    let list = || {
        ctl(
            cluster,
            &format!("ls -r {SOURCE}@{}", cluster.snapshots(SOURCE)[0]),
        )
        .ok()
        .text()
    };
    apply_source(cluster, "{namespaces: [shop], selector: 'tier in (front, back)'}");
    let _ = cluster.backup(SOURCE).ok();
    assert_eq!(list().matches(".yaml").count(), 2, "{}", list());
    apply_source(
        cluster,
        "{namespaces: [shop, shoe], resources: [widgets, secret]}",
    );
    assert_prints(
        ctl(cluster, &format!("check {SOURCE}")),
        FINDINGS,
        &["namespaces/shoe", "no such resource"],
    );
    apply_source(cluster, "{namespaces: [shop]}");
    plane.apply(BROKEN_API);
    plane.wait_for_field(
        "apiservice v1.broken.example.com",
        "/status/conditions/0/status",
        |status| status == "False",
    );
    let _ = cluster.backup(SOURCE).expect_code(PARTIAL);
    assert!(list().contains("persistentvolumes/disk.yaml"));
    let _ = plane.kubectl("delete apiservice v1.broken.example.com").ok();
}
