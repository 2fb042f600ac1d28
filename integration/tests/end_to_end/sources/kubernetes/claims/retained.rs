//! A restore names what it knows about a claim that it cannot bring back as it was.

use super::Site;
use holdfast_integration::harness::exit_code::CONFLICT;
use serde_json::json;
use std::fs;

#[test]
#[ignore = "needs a Kubernetes control plane and root"]
fn retained_volumes_and_dropped_data_sources_are_named() {
    let site = Site::start();
    let source = json!({"apiGroup": "example.com", "kind": "Populator", "name": "seed"});
    let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "local-path", "dataSourceRef": source,
        "resources": {"requests": {"storage": "1Gi"}}});
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "media", "namespace": "shop"}, "spec": spec});
    site.plane.apply(&claim.to_string());
    site.add_workload("media", "n1", json!({}));
    let dir = site.nodes.dir_of("shop/media");
    fs::write(dir.join("old"), "").unwrap();
    let volume_of = || {
        site.plane.get("-n shop pvc/media")["spec"]["volumeName"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let volume = volume_of();
    let retain = r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#;
    let _ = site
        .plane
        .kubectl(&format!("patch pv {volume} --patch {retain}"))
        .ok();
    site.cluster
        .apply("kind: Source\nname: n1/shop\nkubernetes: {namespaces: [shop], claims: {}}\n");
    site.assert("backup run n1/shop --wait", 0, &[]);
    let _ = site
        .plane
        .kubectl("-n shop delete deployment/media pvc/media")
        .ok();

    let restore = "restore n1/shop --into admin.kubeconfig";
    let advice = "--no-claim-contents --namespace shop --resource persistentvolumeclaims/media";
    site.assert(
        &format!("{restore} --dry-run"),
        0,
        &[&volume, advice, "dataSourceRef"],
    );
    // Without a provisioner, the claim would get no new volume.
    let _ = site.plane.kubectl("delete storageclass local-path").ok();
    site.assert(restore, CONFLICT, &[&volume, advice]);
    site.assert(
        &format!("{restore} {advice}"),
        0,
        &["bound to their retained volume"],
    );
    assert_eq!(volume_of(), volume);
}
