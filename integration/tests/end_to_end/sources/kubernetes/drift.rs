//! Restores into a Kubernetes cluster that has changed since the backup. The test in `adjustments` calls this check.

use super::{SOURCE, apply_source, assert_prints, restore};
use holdfast_integration::harness::{Cluster, kubernetes::ControlPlane};
use serde_json::{Value, json};

const OBJECTS: &str = "# YAML
{apiVersion: v1, kind: Namespace, metadata: {name: drift}}
---
{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 1}
---
{apiVersion: example.com/v1, kind: Widget, metadata: {name: main, namespace: drift}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: owner, namespace: drift}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web, namespace: drift},
 spec: {selector: {matchLabels: {app: web}},
   template: {metadata: {labels: {app: web}}, spec: {priorityClassName: high, containers: [{name: a, image: old}]}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: db, namespace: drift}, spec: {ports: [{port: 5432}]}}
---
{apiVersion: v1, kind: Endpoints, subsets: [{addresses: [{ip: 192.0.2.7}], ports: [{port: 5432}]}],
 metadata: {name: db, namespace: drift, annotations: {endpoints.kubernetes.io/last-change-trigger-time: '2027-01-01T00:00:00Z'}}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole,
 metadata: {name: team-view, labels: {kubernetes.io/bootstrapping: rbac-defaults}}}
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: held},
 spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], storageClassName: held, csi: {driver: none.example.com, volumeHandle: held}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: held, namespace: drift},
 spec: {volumeName: held, storageClassName: held, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
";

const STATEFUL_SET: &str = "# YAML
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db, namespace: drift},
 spec: {replicas: 0, serviceName: db, selector: {matchLabels: {app: db}},
   template: {metadata: {labels: {app: db}}, spec: {containers: [{name: a, image: a}]}},
   volumeClaimTemplates: [{spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}},
     metadata: {name: data, ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: owner, uid: OWNER}]}}]}}
";

pub(super) fn check(cluster: &Cluster, plane: &ControlPlane) {
    let kubectl = |arguments: &str| drop(plane.kubectl(&format!("-n drift {arguments}")).ok());
    let get = |object: &str| plane.get(&format!("-n drift {object}"));
    let patch = |object: &str, patch: Value| kubectl(&format!("patch {object} --type=merge -p {patch}"));
    let owner = || get("configmap owner")["metadata"]["uid"].clone();
    plane.write_kubeconfig(&cluster.dir().join("prod.kubeconfig"), plane.port, None);
    plane.apply(OBJECTS);
    plane.apply(&STATEFUL_SET.replace("OWNER", &owner().to_string()));
    let subjects = get("clusterrolebinding cluster-admin")["subjects"].clone();
    let added = json!({"subjects": [subjects[0], {"kind": "Group", "name": "ops"}]});
    patch("clusterrolebinding cluster-admin", added);
    let old_replica_set = plane.wait_for_field("-n drift rs", "/items/0/metadata/name", Value::is_string);
    let old_replica_set = old_replica_set.as_str().unwrap();
    plane.wait_for_field("pv held", "/status/phase", |phase| phase == "Bound");
    // The bound volume stays in the state Terminating during the backup.
    kubectl("delete pv held --wait=false");
    apply_source(
        cluster,
        "{namespaces: [drift], cluster_resources: all, exclude_resources: [apiservices]}",
    );
    assert_prints(cluster.backup(SOURCE), 0, &["are Terminating"]);

    // Change the Kubernetes cluster after the backup.
    kubectl("set image deployment/web a=new");
    plane.wait_for_field("-n drift rs", "/items/1", Value::is_object);
    kubectl(&format!("delete rs {old_replica_set}"));
    kubectl(
        "delete statefulset/db configmap/owner service/db pvc/held clusterrole/team-view priorityclass/high",
    );
    plane.wait_for("-n drift wait --for=delete pv/held endpoints/db");
    patch("clusterrolebinding cluster-admin", json!({"subjects": subjects}));
    patch(
        "crd widgets.example.com",
        json!({"spec": {"names": {"shortNames": ["wg"]}}}),
    );
    let notes = [
        "left to their controller",
        "still bound: persistentvolumes/held",
        "refer to them: priorityclasses/high",
        "replace): clusterrolebindings/cluster-admin",
    ];
    assert_prints(restore(cluster, "--exclude-resource priorityclasses"), 0, &notes);
    assert_ne!(
        plane.kubectl(&format!("-n drift get rs {old_replica_set}")).code,
        0
    );
    assert_eq!(get("pvc held")["spec"]["volumeName"], "held");
    assert_eq!(
        get("endpoints db")["subsets"][0]["addresses"][0]["ip"],
        "192.0.2.7"
    );
    kubectl("get clusterrole team-view");

    assert_prints(
        restore(cluster, "--existing replace"),
        0,
        &["kept although they differ"],
    );
    assert_eq!(
        get("crd widgets.example.com")["spec"]["names"]["shortNames"][0],
        "wg"
    );
    let template = &get("statefulset db")["spec"]["volumeClaimTemplates"][0];
    assert_eq!(template["metadata"]["ownerReferences"][0]["uid"], owner());
    assert_prints(
        restore(
            cluster,
            "--resource clusterrolebindings/cluster-admin --existing replace",
        ),
        0,
        &["were replaced: clusterrolebindings/cluster-admin"],
    );
    assert_eq!(
        get("clusterrolebinding cluster-admin")["subjects"][1]["name"],
        "ops"
    );
}
