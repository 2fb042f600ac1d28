//! A Helm release is backed up with the shipped RBAC manifest and restored into an empty cluster.

use super::{
    SECRET, SOURCE, add_agent, apply_source, assert_no_leak, assert_prints, ctl, restore, set_target,
};
use holdfast_integration::{
    harness::{Cluster, kubernetes::ControlPlane},
    wait,
};
use serde_json::Value;
use std::{collections::BTreeMap, fs, time::Duration};

const RBAC: &str = include_str!("../../../../../deploy/kubernetes/rbac.yaml");

pub(super) const WIDGET_CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
";

const TEMPLATES: &str = r#"
apiVersion: v1
kind: Secret
metadata: {name: db, namespace: {{ .Release.Namespace }} }
stringData: {url: {{ .Values.secret }} }
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: db}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: db}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: db, namespace: {{ .Release.Namespace }} }]
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {clusterIP: None, selector: {app: db}, ports: [{port: 5432}]}
---
apiVersion: example.com/v1
kind: Widget
metadata: {name: main}
spec: {size: {{ .Values.size }}, enabled: "yes"}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
  namespace: {{ .Release.Namespace }}
spec:
  replicas: {{ .Values.size }}
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec: {serviceAccountName: db, containers: [{name: db, image: db, args: ["a && b <c >d"]}]}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: web, image: "web:{{ .Values.size }}"}]}
"#;

fn write_chart(plane: &ControlPlane) {
    for (name, content) in [
        ("Chart.yaml", "apiVersion: v2\nname: shop\nversion: 1.0.0\n"),
        ("values.yaml", &format!("size: 1\nsecret: {}\n", SECRET[0])),
        ("crds/widgets.yaml", WIDGET_CRD),
        ("templates/all.yaml", TEMPLATES),
    ] {
        let path = plane.path("chart").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

/// Returns the release's objects and their dependents, keyed by `KIND/NAME`. The Deployment's Pods are omitted, because
/// their names are random.
fn objects(plane: &ControlPlane, namespace: &str) -> BTreeMap<String, Value> {
    let kinds = "secrets,sa,rolebindings,svc,widgets,sts,deploy,rs,controllerrevisions,pvc,pods";
    let list = plane.get(&format!("-n {namespace} {kinds}"));
    let items = list["items"].as_array().unwrap().iter();
    let named = items.map(|object| {
        let [kind, name] = [&object["kind"], &object["metadata"]["name"]].map(|text| text.as_str().unwrap());
        (format!("{kind}/{name}"), object.clone())
    });
    named.filter(|(name, _)| !name.starts_with("Pod/web-")).collect()
}

fn uids(plane: &ControlPlane, namespace: &str) -> BTreeMap<String, Value> {
    let objects = objects(plane, namespace).into_iter();
    objects
        .map(|(name, object)| (name, object["metadata"]["uid"].clone()))
        .collect()
}

#[test]
#[ignore = "needs etcd, kube-apiserver, kube-controller-manager, kubectl and helm"]
fn a_release_is_restored_into_an_empty_cluster_and_under_another_namespace() {
    let mut cluster = Cluster::start();
    add_agent(&mut cluster);
    let (cluster, old_plane) = (&cluster, ControlPlane::start());
    install_release_and_grant_access(cluster, &old_plane);
    release_is_backed_up(cluster);
    let saved = objects(&old_plane, "shop");
    drop(old_plane);

    let new_plane = ControlPlane::start();
    release_is_restored_twice(cluster, &new_plane);
    objects_equal_the_saved_ones(&new_plane, &saved);
    objects_are_stable(&new_plane);
    helm_manages_both_releases(cluster, &new_plane);
    assert_no_leak(cluster);
}

fn install_release_and_grant_access(cluster: &Cluster, old_plane: &ControlPlane) {
    write_chart(old_plane);
    let _ = old_plane
        .helm("install shop ./chart -n shop --create-namespace")
        .ok();
    old_plane.wait_for("-n shop get pod db-0");
    old_plane.apply(RBAC);
    let secret = "-n holdfast secret holdfast-backup-token";
    old_plane.wait_for_field(secret, "/data/token", Value::is_string);
    let token = old_plane
        .kubectl(&format!(
            "get {secret} -o go-template={{{{.data.token|base64decode}}}}"
        ))
        .ok()
        .text();
    old_plane.write_kubeconfig(
        &cluster.dir().join("prod.kubeconfig"),
        old_plane.port,
        Some(&token),
    );
}

fn release_is_backed_up(cluster: &Cluster) {
    for settings in ["{namespaces: [shop]}", "{}"] {
        apply_source(cluster, settings);
        assert_prints(
            ctl(cluster, &format!("check {SOURCE}")),
            0,
            &["no problems found"],
        );
        assert_prints(cluster.backup(SOURCE), 0, &["contents of persistent volumes"]);
        assert_prints(
            ctl(cluster, &format!("ls -r {SOURCE}")),
            0,
            &["widgets.example.com.yaml", "secrets/db.yaml"],
        );
    }
}

fn release_is_restored_twice(cluster: &Cluster, new_plane: &ControlPlane) {
    set_target(cluster, new_plane);
    write_chart(new_plane);
    assert_prints(
        restore(cluster, "--dry-run"),
        0,
        &["would create", "namespaces/shop"],
    );
    assert_ne!(new_plane.kubectl("get namespace shop").code, 0);
    let (snapshot, store) = (cluster.snapshots(SOURCE).remove(0), cluster.store_dir());
    let recover = format!(
        "recover {snapshot} --from {} --kit kit.txt --into target.kubeconfig",
        store.display()
    );
    assert_prints(ctl(cluster, &recover), 0, &["created"]);
    let copy =
        format!("restore {SOURCE} --agent k8s1 --into target --namespace shop --map-namespace shop=copy");
    assert_prints(ctl(cluster, &copy), 0, &["created"]);
    assert_prints(restore(cluster, ""), 0, &["created 0 objects, updated 0"]);
}

fn objects_equal_the_saved_ones(new_plane: &ControlPlane, saved: &BTreeMap<String, Value>) {
    for namespace in ["shop", "copy"] {
        new_plane.wait_for(&format!("-n {namespace} get pod db-0"));
        let restored = objects(new_plane, namespace);
        assert_eq!(
            restored.keys().collect::<Vec<_>>(),
            saved.keys().collect::<Vec<_>>()
        );
        assert_eq!(restored["Secret/db"]["data"]["url"], SECRET[1]);
        for name in ["Widget/main", "StatefulSet/db", "Deployment/web", "Service/db"] {
            assert_eq!(restored[name]["spec"], saved[name]["spec"], "{name}");
        }
        assert_eq!(restored["RoleBinding/db"]["subjects"][0]["namespace"], namespace);
    }
}

/// For one minute, Kubernetes must not delete or recreate any restored object.
fn objects_are_stable(new_plane: &ControlPlane) {
    let state = || ["shop", "copy"].map(|namespace| uids(new_plane, namespace));
    let before = state();
    let changed = wait::poll(Duration::from_secs(60), || {
        wait::pause_for(Duration::from_secs(5));
        Some(state()).filter(|now| *now != before)
    });
    assert_eq!(changed, None, "the objects were {before:?}");
}

/// Helm manages the two releases independently.
fn helm_manages_both_releases(cluster: &Cluster, new_plane: &ControlPlane) {
    let replicas =
        |namespace: &str| new_plane.get(&format!("-n {namespace} sts db"))["spec"]["replicas"].clone();
    let _ = new_plane.helm("upgrade shop ./chart -n copy --set size=3").ok();
    assert_eq!([replicas("shop"), replicas("copy")], [1, 3]);
    let _ = new_plane.helm("rollback shop 1 -n copy").ok();
    let _ = new_plane.helm("upgrade shop ./chart -n shop --set size=2").ok();
    assert_eq!([replicas("shop"), replicas("copy")], [2, 1]);
    assert_prints(
        restore(cluster, "--namespace shop --resource secrets --existing replace"),
        0,
        &["helm rollback"],
    );
    let record = new_plane.get("-n shop secret sh.helm.release.v1.shop.v1");
    assert_eq!(record["metadata"]["labels"]["status"], "superseded");
    let _ = new_plane.helm("uninstall shop -n copy").ok();
    assert_eq!(replicas("shop"), 2);
}
