//! The contents of claims, with a real control plane and the stand-in nodes of [`node`].

mod node;
mod retained;

use super::{assert_prints, ctl};
use holdfast_integration::{
    harness::{
        Cluster,
        exit_code::{CONFLICT, FAILURE, FINDINGS, INVALID, PARTIAL},
        kubernetes::ControlPlane,
        stdout_of,
    },
    wait,
};
use node::Nodes;
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::Ordering,
};

/// Creates files with owners, a hard link, a long name and a large file.
const POPULATE: &str = "mkdir -p sub/$(printf 'd%.0s' $(seq 120)) && head -c 3000000 /dev/urandom >large && echo a >sub/a \
    && ln sub/a sub/ddd*/ && ln -s /etc/passwd link && chown -hR 1000:1001 . && chmod 2750 sub && chmod 750 .";

const MAIN_SOURCE: &str =
    "kind: Source\nname: n1/shop\nkubernetes: {namespaces: [shop], claims: {other_nodes: {n2: n2/shop}}}\n";

fn two_nodes() -> String {
    format!(
        "{MAIN_SOURCE}---\nkind: Source\nname: n2/shop\n\
         kubernetes: {{namespaces: [shop], resources: [persistentvolumeclaims], claims: {{other_nodes: {{n1: n1/shop}}}}}}\n\
         ---\nkind: Group\nname: shop\nmembers: [n1/shop, n2/shop]\npolicy: none\n"
    )
}

struct Site {
    nodes: Nodes,
    plane: ControlPlane,
    cluster: Cluster,
}

impl Site {
    /// Starts the agents `n1` and `n2`, each in a vault of its own, and creates the namespace `shop`.
    fn start() -> Self {
        let (plane, mut cluster) = (ControlPlane::start_for_stand_in_nodes(), Cluster::start());
        let kubeconfig = cluster.dir().join("admin.kubeconfig");
        plane.write_kubeconfig(&kubeconfig, plane.port, None);
        for name in ["n1", "n2"] {
            let root = cluster.dir().join("nodes").join(name);
            fs::create_dir_all(root.join("opt/local-path")).unwrap();
            let sections = format!(
                "[kubernetes.shop]\nkubeconfig = {kubeconfig:?}\nallow_restore = true\ndrill = true\n\
                 [kubernetes.shop.claims]\nnode = {name:?}\nhost_root = {root:?}\nvolume_dirs = ['/opt/local-path']\nhooks = true"
            );
            cluster.add_agent_with(name, None, &sections);
        }
        let _ = plane.kubectl("create namespace shop").ok();
        Self {
            nodes: Nodes::start(&plane, &cluster.dir().join("nodes")),
            plane,
            cluster,
        }
    }

    /// Creates a claim with files, and a Deployment of the same name that mounts it. Returns the files' description.
    fn add_application(&self, name: &str, class: &str, node: &str, annotations: Value) -> String {
        let metadata = json!({"name": name, "namespace": "shop"});
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec":
            {"accessModes": ["ReadWriteOnce"], "storageClassName": class, "resources": {"requests": {"storage": "1Gi"}}}});
        self.plane.apply(&claim.to_string());
        self.add_workload(name, node, annotations);
        let dir = self.nodes.dir_of(&format!("shop/{name}"));
        shell(&dir, POPULATE);
        rustix::fs::setxattr(
            dir.join("large"),
            "user.a=b",
            b"\0\n",
            rustix::fs::XattrFlags::empty(),
        )
        .unwrap();
        describe(&dir)
    }

    /// Creates a Deployment that mounts the claim of the same name, and waits for its Pod.
    fn add_workload(&self, name: &str, node: &str, annotations: Value) {
        let metadata = json!({"name": name, "namespace": "shop"});
        let pod = json!({
            "nodeSelector": {"kubernetes.io/hostname": node},
            "containers": [{"name": "app", "image": "app", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        });
        let template =
            json!({"metadata": {"labels": {"app": name}, "annotations": annotations}, "spec": pod});
        let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata,
            "spec": {"selector": {"matchLabels": {"app": name}}, "template": template}});
        self.plane.apply(&deployment.to_string());
        self.wait_for_pod("shop", name);
    }

    fn wait_for_pod(&self, namespace: &str, application: &str) {
        let pods = format!("pods -n {namespace} -l app={application}");
        self.plane
            .wait_for_field(&pods, "/items/0/status/phase", |phase| phase == "Running");
    }

    fn describe(&self, claim: &str) -> String {
        describe(&self.nodes.dir_of(claim))
    }

    /// Runs the group without any warning. A run fails if it starts in the same second as a Pod.
    fn back_up_group(&self) {
        wait::pause_for(std::time::Duration::from_secs(1));
        self.assert("backup run --group shop --wait", 0, &[]);
    }

    fn names(&self, arguments: &str) -> String {
        self.plane
            .kubectl(&format!("get {arguments} -o name"))
            .ok()
            .text()
    }

    #[track_caller]
    fn assert(&self, arguments: &str, code: i32, texts: &[&str]) {
        assert_prints(ctl(&self.cluster, arguments), code, texts);
    }
}

fn shell(dir: &Path, script: &str) -> String {
    stdout_of(Command::new("bash").args(["-c", script]).current_dir(dir))
}

/// The names, types, modes, owners, link counts and contents of a directory's entries, and one extended attribute.
fn describe(dir: &Path) -> String {
    let mut value = [0; 16];
    let len = rustix::fs::getxattr(dir.join("large"), "user.a=b", &mut value[..]).unwrap_or(0);
    let listing = "find . ! -name hooks -printf '%p %y %m %U:%G %n %l\n' | sort; find . -type f ! -name hooks -exec cksum {} + | sort";
    format!("{}{:?}", shell(dir, listing), &value[..len])
}

#[test]
#[ignore = "needs a Kubernetes control plane and root"]
fn claims_are_filled_before_their_workloads_start() {
    let site = Site::start();
    let hooks = json!({"holdfast/pre-backup": "echo pre >>data/hooks", "holdfast/post-backup": r#"["sh", "-c", "echo post >>data/hooks"]"#});
    let uploads = site.add_application("uploads", "csi", "n1", hooks);
    let cache = site.add_application("cache", "local-path", "n1", json!({}));
    hooks_run_around_the_backup(&site);
    volumes_are_not_overwritten_and_mappings_are_checked(&site);
    interrupted_restore_continues(&site, &uploads, &cache);
    deleted_claim_is_restored(&site, &cache);
    claim_is_filled_without_root(&site, &cache);
    used_volume_is_refused(&site);
}

fn hooks_run_around_the_backup(site: &Site) {
    site.cluster
        .apply("kind: Source\nname: n1/shop\nkubernetes: {namespaces: [shop], claims: {}}\n");
    site.assert("check n1/shop", 0, &["not tried"]);
    site.assert("backup run n1/shop --wait", 0, &[]);
    site.assert("cat n1/shop /claims/shop/uploads/hooks", 0, &["pre\n"]);
    assert_eq!(
        shell(&site.nodes.dir_of("shop/uploads"), "cat hooks").trim(),
        "pre\npost"
    );
    site.assert(
        "verify n1/shop --test-restore --wait",
        0,
        &["contents of 2 claims"],
    );
}

fn volumes_are_not_overwritten_and_mappings_are_checked(site: &Site) {
    site.assert(
        &restore_line(""),
        0,
        &["contents were NOT restored", "filled 0 claims"],
    );
    site.assert(
        &restore_line("--existing replace"),
        CONFLICT,
        &["never overwrites a volume"],
    );
    site.assert(
        &copy_line("--map-storage-class csi=typo"),
        CONFLICT,
        &["storage class \"typo\""],
    );
    site.assert(&copy_line("--map-node n1=typo"), CONFLICT, &["no node typo"]);
    site.assert(&copy_line("--dry-run"), 0, &["would fill 2 claims"]);
    assert_eq!(site.names("namespace copy --ignore-not-found"), "");
}

/// A cut connection leaves neither a workload nor a helper, and the same command continues.
fn interrupted_restore_continues(site: &Site, uploads: &str, cache: &str) {
    site.nodes.state.cuts_input.store(true, Ordering::Relaxed);
    site.assert(
        &copy_line("--map-storage-class csi=local-path"),
        PARTIAL,
        &["lost its connection", "no workload was created"],
    );
    wait::until("the helper's deletion", || {
        site.names("deployments,pods -n copy").is_empty().then_some(())
    });
    site.assert(
        &copy_line("--map-storage-class csi=local-path --existing skip"),
        0,
        &["filled 2 claims"],
    );
    for (name, expected, entries) in [("uploads", uploads, 4), ("cache", cache, 3)] {
        site.wait_for_pod("copy", name);
        assert_eq!(site.describe(&format!("copy/{name}")), *expected);
        assert_eq!(
            site.nodes.state.seen_at_start.lock().unwrap()[&format!("copy/{name}")],
            entries
        );
    }
    assert_eq!(
        site.plane.get("pvc uploads -n copy")["spec"]["storageClassName"],
        "local-path"
    );
    assert_eq!(site.describe("shop/uploads"), uploads);
}

/// A deleted claim is restored only while no Pod waits for it.
fn deleted_claim_is_restored(site: &Site, cache: &str) {
    for command in [
        "scale deployment cache --replicas 0",
        "delete pvc cache",
        "scale deployment cache --replicas 1",
    ] {
        let _ = site.plane.kubectl(&format!("-n shop {command}")).ok();
    }
    site.plane
        .wait_for_field("pods -n shop -l app=cache", "/items/0/status/phase", |phase| {
            phase == "Pending"
        });
    site.assert(&restore_line(""), CONFLICT, &["before it is filled"]);
    let _ = site
        .plane
        .kubectl("-n shop delete deployment cache --cascade=foreground")
        .ok();
    site.assert(&restore_line(""), 0, &["filled 1 claim"]);
    assert_eq!(site.describe("shop/cache"), cache);
}

/// Without root, the files still belong to the application.
fn claim_is_filled_without_root(site: &Site, cache: &str) {
    let _ = site.plane.kubectl("create namespace strict").ok();
    let _ = site
        .plane
        .kubectl("label namespace strict pod-security.kubernetes.io/enforce=restricted")
        .ok();
    site.assert(
        &restore_line("--map-namespace shop=strict --resource persistentvolumeclaims/cache"),
        0,
        &["without root"],
    );
    rustix::fs::setxattr(
        site.nodes.dir_of("strict/cache").join("large"),
        "user.a=b",
        b"\0\n",
        rustix::fs::XattrFlags::CREATE,
    )
    .unwrap();
    let below_top = |description: &str| description.split_once('\n').unwrap().1.to_owned();
    assert_eq!(below_top(&site.describe("strict/cache")), below_top(cache));
}

fn used_volume_is_refused(site: &Site) {
    site.nodes
        .state
        .provisions_used_volumes
        .store(true, Ordering::Relaxed);
    site.assert(
        &restore_line("--map-namespace shop=used --resource persistentvolumeclaims/cache"),
        PARTIAL,
        &["not empty", "is now Retain"],
    );
    assert_eq!(shell(&site.nodes.dir_of("used/cache"), "ls -A").trim(), "other");
    site.cluster
        .apply("kind: Source\nname: n1/used\nkubernetes: {instance: shop, namespaces: [used], claims: {}}\n");
    site.assert(
        "backup run n1/used --wait",
        PARTIAL,
        &["a restore has not finished filling it"],
    );
}

fn restore_line(options: &str) -> String {
    format!("restore n1/shop --into admin.kubeconfig {options}")
}

fn copy_line(options: &str) -> String {
    restore_line(&format!("--map-namespace shop=copy {options}"))
}

#[test]
#[ignore = "needs a Kubernetes control plane and root"]
fn a_group_covers_two_nodes_and_a_drill_restores_it_into_a_scratch_namespace() {
    let mut site = Site::start();
    let first = site.add_application("first", "local-path", "n1", json!({}));
    let second = site.add_application("second", "csi", "n2", json!({}));
    let _ = site
        .plane
        .kubectl("-n shop create service nodeport web --tcp 80")
        .ok();
    let _ = site
        .plane
        .kubectl("-n shop create cronjob mail --image app --schedule @yearly")
        .ok();
    second_node_needs_its_own_source(&site);
    group_restores_both_nodes(&site, &first, &second);
    let release = apply_plan_with_held_command(&mut site);
    drill_restores_into_a_scratch_namespace(&site, &release, &first, &second);
    site.assert("plan run dr", 0, &[]);
    site.wait_for_pod("real", "second");
    assert_eq!(site.describe("real/second"), second);
    assert_eq!(site.describe("shop/first"), first);
}

fn second_node_needs_its_own_source(site: &Site) {
    site.cluster
        .apply("kind: Source\nname: n1/shop\nkubernetes: {namespaces: [shop], claims: {}}\n");
    site.assert(
        "backup run n1/shop --wait",
        PARTIAL,
        &["/claims/shop/second", "node n2, which no source covers"],
    );

    fs::write(site.cluster.dir().join("main.yaml"), MAIN_SOURCE).unwrap();
    site.assert(
        "apply -f main.yaml",
        INVALID,
        &["n2/shop is not a Kubernetes source"],
    );
    site.cluster.apply(&two_nodes());
    site.back_up_group();
}

fn group_restores_both_nodes(site: &Site, first: &str, second: &str) {
    let copy = "--into admin.kubeconfig --map-namespace shop=copy";
    site.assert(
        &format!("restore n1/shop {copy}"),
        CONFLICT,
        &["are in the snapshots of n2/shop"],
    );
    site.assert(
        &format!("restore --group shop {copy} --dry-run"),
        0,
        &["would fill 1 claim"],
    );
    site.assert(
        &format!("restore --group shop {copy}"),
        0,
        &["filled: copy/persistentvolumeclaims/second"],
    );
    let assert_restored = |namespace: &str| {
        assert_eq!(site.describe(&format!("{namespace}/first")), first);
        assert_eq!(site.describe(&format!("{namespace}/second")), second);
    };
    site.wait_for_pod("copy", "second");
    assert_restored("copy");
    assert!(
        site.nodes
            .dir_of("copy/second")
            .to_str()
            .unwrap()
            .contains("/nodes/n2/")
    );
}

/// Returns the file whose creation releases the command.
fn apply_plan_with_held_command(site: &mut Site) -> PathBuf {
    let (config, release) = (
        &site.cluster.agent("n1").config,
        site.cluster.dir().join("release"),
    );
    let action = format!(
        "[action.hold]\nrun = 'touch {0}.held; until [ -e {0} ]; do sleep 0.2; done'\ndrill = true\n",
        release.display()
    );
    fs::write(config, fs::read_to_string(config).unwrap() + &action).unwrap();
    site.cluster.kill_agent("n1");
    site.cluster.start_agent("n1", None);
    site.cluster.wait_connected("n1");
    let member =
        |name| format!("{{source: {name}/shop, agent: {name}, into: shop, map_namespaces: {{shop: real}}}}");
    site.cluster.apply(&format!(
        "kind: RecoveryPlan\nname: dr\nsteps:\n- {{name: all, restore: {{group: shop, members: [{}, {}]}}}}\n\
         - {{name: hold, command: {{agent: n1, name: hold}}, drill: {{command: {{agent: n1, name: hold}}}}}}\n",
        member("n1"),
        member("n2")
    ));
    release
}

/// The drill's namespace lasts until its command has been released.
fn drill_restores_into_a_scratch_namespace(site: &Site, release: &Path, first: &str, second: &str) {
    std::thread::scope(|scope| {
        let drill = scope.spawn(|| {
            site.assert(
                "plan drill dr",
                0,
                &["starting them was not tested", "cronjobs/mail"],
            )
        });
        wait::until("the drill's command", || {
            (release.with_extension("held").exists() || drill.is_finished()).then_some(())
        });
        let found = (!drill.is_finished()).then(|| {
            let objects = site.plane.get("deployments,services,cronjobs -n drill-dr-shop");
            (
                objects,
                site.describe("drill-dr-shop/first"),
                site.describe("drill-dr-shop/second"),
            )
        });
        fs::write(release, "").unwrap();
        drill.join().unwrap();
        let (objects, restored_first, restored_second) = found.unwrap();
        assert_eq!((&*restored_first, &*restored_second), (first, second));
        let states = objects["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| json!([item["spec"]["replicas"], item["spec"]["type"]]));
        assert_eq!(
            Value::from_iter(states),
            json!([[0, null], [0, null], [null, "ClusterIP"]])
        );
    });
    assert_eq!(site.names("namespace drill-dr-shop real --ignore-not-found"), "");
}

#[test]
#[ignore = "needs a Kubernetes control plane and root"]
fn a_claim_that_changes_its_node_never_disappears_from_a_good_run() {
    let site = Site::start();
    let hook = "touch data/waiting; until [ -e data/go ]; do sleep 0.2; done";
    site.add_application("first", "local-path", "n1", json!({"holdfast/pre-backup": hook}));
    site.add_application(
        "second",
        "csi",
        "n2",
        json!({"holdfast/pre-backup": "true", "holdfast/hook-container": "typo"}),
    );
    shell(
        &site.nodes.dir_of("shop/second"),
        "for n in $(seq 300); do echo $n >$n; done",
    );
    site.cluster.apply(&two_nodes());
    site.assert("check n2/shop", FINDINGS, &["no running container typo"]);
    let (first, moved_to) = (site.nodes.dir_of("shop/first"), |node: &str| {
        let patch = json!({"spec": {"template": {"metadata": {"annotations": null}, "spec": {"nodeSelector": {"kubernetes.io/hostname": node}}}}});
        let _ = site
            .plane
            .kubectl("-n shop scale deployment second --replicas 0")
            .ok();
        wait::until("the Pod's end", || {
            site.names("pods -n shop -l app=second").is_empty().then_some(())
        });
        let _ = site
            .plane
            .kubectl(&format!("-n shop patch deployment second --patch {patch}"))
            .ok();
        let _ = site
            .plane
            .kubectl("-n shop scale deployment second --replicas 1")
            .ok();
        site.wait_for_pod("shop", "second");
    });
    moved_to("n2");
    fs::write(first.join("go"), "").unwrap();
    site.back_up_group();

    // It moves to the node that has already been read.
    shell(&first, "rm go waiting");
    std::thread::scope(|scope| {
        scope.spawn(|| site.assert("backup run --group shop --wait", PARTIAL, &[]));
        wait::until("the hook", || first.join("waiting").exists().then_some(()));
        moved_to("n1");
        fs::write(first.join("go"), "").unwrap();
    });
    site.back_up_group();
    site.assert("cat n1/shop /claims/shop/second/300", 0, &["300"]);

    // It is lost, and created again on the other node.
    wait::pause_for(std::time::Duration::from_secs(1));
    let _ = site
        .plane
        .kubectl("-n shop delete deployment/second pvc/second")
        .ok();
    site.add_application("second", "csi", "n2", json!({}));
    wait::until("a suspect run", || {
        let _ = ctl(&site.cluster, "backup run --group shop --wait");
        let runs = ctl(&site.cluster, "get group-runs shop -o json").ok().rows();
        assert_ne!(runs[0]["state"], "good");
        (runs[0]["state"] == "suspect").then_some(())
    });
}

#[test]
#[ignore = "needs a Kubernetes control plane and root"]
fn hooks_are_undone_and_volumes_are_released_in_every_case() {
    let mut site = Site::start();
    let hooks = json!({"holdfast/pre-backup": "touch data/frozen && [ ! -e data/broken ]", "holdfast/post-backup": "rm -f data/frozen"});
    site.add_application("uploads", "csi", "n1", hooks);
    let dir = site.nodes.dir_of("shop/uploads");
    let wait_frozen = |is_frozen| {
        wait::until("the hook", || {
            (dir.join("frozen").exists() == is_frozen).then_some(())
        })
    };
    // The limit keeps a backup running.
    let source = "kind: Source\nname: n1/shop\nkubernetes: {namespaces: [shop], claims: {}}\n";
    site.cluster
        .apply(&format!("{source}limits: {{bandwidth: 64KiB/s}}\n"));
    shell(&dir, "touch broken; head -c 100M /dev/urandom >slow");
    site.assert(
        "backup run n1/shop --wait",
        FAILURE,
        &["holdfast/pre-backup failed in container app", "status 1"],
    );
    assert!(!dir.join("frozen").exists() && site.cluster.snapshots("n1/shop").is_empty());

    fs::remove_file(dir.join("broken")).unwrap();
    site.assert("backup run n1/shop", 0, &[]);
    wait_frozen(true);
    site.cluster.kill_agent("n1");
    site.cluster.kill_controller();
    site.cluster.start_agent("n1", None);
    wait_frozen(false);
    site.cluster.start_controller(None);
    wait_frozen(true);
    let _ = site
        .plane
        .kubectl("-n shop scale deployment uploads --replicas 0")
        .ok();
    wait::until("the end of the backup", || {
        let lines = site.cluster.agent_process("n1").lines();
        lines
            .iter()
            .any(|line| line.contains("so that the kubelet can unmount"))
            .then_some(())
    });
    wait::until("a partial snapshot", || {
        (!site.cluster.snapshots("n1/shop").is_empty()).then_some(())
    });
    site.assert("check n1/shop", FINDINGS, &["no running Pod mounts it"]);
}
