//! Kubernetes sources. The tests with a real control plane are ignored by default; `integration/run.sh --long` runs them.

mod adjustments;
mod claims;
mod drift;
mod helm;
mod lists;
mod plans;

use holdfast_integration::harness::{Cluster, Output, kubernetes::ControlPlane};
use std::{fs, path::Path};

pub(crate) const SOURCE: &str = "k8s1/prod";
/// A planted secret, and its Base64 form.
const SECRET: [&str; 2] = ["plantedvalue", "cGxhbnRlZHZhbHVl"];

/// Starts an agent that backs up with `prod.kubeconfig` and restores with `target.kubeconfig`. Both files are in the
/// Holdfast cluster's directory.
pub(crate) fn add_agent(cluster: &mut Cluster) {
    let [prod, target] = ["prod", "target"].map(|name| cluster.dir().join(format!("{name}.kubeconfig")));
    let sections = format!(
        "[kubernetes.prod]\nkubeconfig = {prod:?}\n[kubernetes.target]\nkubeconfig = {target:?}\nallow_restore = true"
    );
    cluster.add_agent_with("k8s1", None, &sections);
}

fn apply_source(cluster: &Cluster, settings: &str) {
    cluster.apply(&format!("kind: Source\nname: {SOURCE}\nkubernetes: {settings}\n"));
}

/// Makes `target.kubeconfig` refer to a control plane.
fn set_target(cluster: &Cluster, plane: &ControlPlane) {
    plane.write_kubeconfig(&cluster.dir().join("target.kubeconfig"), plane.port, None);
}

/// Runs `holdfastctl` with arguments that are separated by spaces.
fn ctl(cluster: &Cluster, arguments: &str) -> Output {
    cluster.ctl(arguments.split_whitespace())
}

fn restore(cluster: &Cluster, options: &str) -> Output {
    ctl(
        cluster,
        &format!("restore {SOURCE} --into target.kubeconfig {options}"),
    )
}

/// Asserts the exit code, and that the output contains each of `texts` but not the secret.
fn assert_prints(output: Output, code: i32, texts: &[&str]) {
    let output = output.expect_code(code);
    let printed = output.text() + &output.stderr;
    for text in texts {
        assert!(printed.contains(text), "{text:?} is missing from: {printed}");
    }
    assert!(!contains_secret(&printed), "{printed}");
}

fn contains_secret(text: &str) -> bool {
    SECRET.iter().any(|secret| text.contains(secret))
}

/// Asserts that the secret is not in the logs, the jobs, or the files of the controller and the agent.
fn assert_no_leak(cluster: &Cluster) {
    for process in [cluster.controller(), cluster.agent_process("k8s1")] {
        assert_eq!(
            process.lines().into_iter().find(|line| contains_secret(line)),
            None
        );
    }
    assert_prints(ctl(cluster, "get jobs -o json"), 0, &[SOURCE]);
    for dir in [
        &cluster.data_dir(),
        &cluster.store_dir(),
        &cluster.agent("k8s1").state_dir,
    ] {
        assert!(scan_for_secret(dir) > 0, "{dir:?} is empty");
    }
}

/// Asserts that no file below `path` contains the secret, and returns the number of files. Files can vanish while the
/// processes run.
fn scan_for_secret(path: &Path) -> usize {
    if !path.is_file() {
        return fs::read_dir(path)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| scan_for_secret(&entry.path()))
            .sum();
    }
    let content = fs::read(path).unwrap_or_default();
    assert!(!contains_secret(&String::from_utf8_lossy(&content)), "{path:?}");
    1
}
