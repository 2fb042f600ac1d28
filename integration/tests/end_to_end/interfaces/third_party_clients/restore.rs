//! Runs the restore example of the API page. Only its address and its target directory are replaced.

use super::repository_path;
use holdfast_integration::harness::{Cluster, Output, entries, exit_code::FAILURE, restored_root};
use std::{fs, os::unix::fs::symlink, path::Path};

const SOURCE: &str = "web1/uploads";
const FILES: usize = 400;
/// The number of files that remain after the mass deletion.
const REMAINING: usize = 10;
/// Makes `python3` run the interpreter that has grpcio.
const PRELUDE: &str = r#"python3() { command "${HOLDFAST_PYTHON:-python3}" -B "$@"; }"#;

fn page() -> String {
    fs::read_to_string(repository_path("docs/operate/api.md")).unwrap()
}

/// The first line of the page that contains `text`.
fn printed(text: &str) -> String {
    page()
        .lines()
        .find(|line| line.contains(text))
        .expect(text)
        .to_owned()
}

fn shell(cluster: &Cluster, line: &str) -> Output {
    let mut command = cluster.command(Path::new("/bin/bash"));
    command.arg("-c").arg(format!("{PRELUDE}\n{line}"));
    Output::of(command)
}

#[test]
fn the_page_prints_the_code_of_the_example() {
    let page = page();
    let (_, rest) = page.split_once("```python\n").unwrap();
    let (code, _) = rest.split_once("```").unwrap();
    let script = fs::read_to_string(repository_path("deploy/examples/api/restore.py")).unwrap();
    assert!(script.contains(code), "restore.py does not contain:\n{code}");
}

#[test]
fn the_example_restores_the_state_before_a_mass_deletion() {
    let mut cluster = Cluster::start();
    let (root, targets) = (
        cluster.dir().join("uploads"),
        cluster.dir().join("agent-restores"),
    );
    fs::create_dir(&root).unwrap();
    fs::create_dir_all(&targets).unwrap();
    for number in 0..FILES {
        fs::write(root.join(format!("file{number}")), format!("content {number}")).unwrap();
    }
    cluster.add_agent("web1", &[&root]);
    cluster.apply_source(SOURCE, &root);
    let _ = cluster.backup(SOURCE).ok();
    let earlier = shell(&cluster, "date -u +%FT%T.%3N+00:00").ok().text();
    fs::write(root.join("later"), "later").unwrap();
    let _ = cluster.backup(SOURCE).ok();
    for path in entries(&root).iter().skip(REMAINING) {
        fs::remove_file(path).unwrap();
    }
    // A backup that finds most files missing exits with a warning.
    let _ = cluster.backup(SOURCE);
    assert_eq!(cluster.snapshots(SOURCE).len(), 3);

    for name in ["deploy", "proto"] {
        symlink(repository_path(name), cluster.dir().join(name)).unwrap();
    }
    let _ = cluster.ctl(printed("user create ci").split(' ').skip(1)).ok();
    for text in ["mkdir generated", "grpc_tools.protoc"] {
        let _ = shell(&cluster, &printed(text)).ok();
    }
    let restore = |name: &str, options: &str| {
        let line = printed("restore.py ci")
            .replace("ctl1.example.com:7443", cluster.address())
            .replace("/srv/restores/uploads", targets.join(name).to_str().unwrap());
        shell(&cluster, &format!("{line} {options}"))
    };
    let count = |name: &str| entries(&restored_root(&targets.join(name), &root)).len();

    let newest = restore("newest", "").ok();
    assert!(newest.stderr.contains("an older snapshot"), "{newest:#?}");
    assert_eq!(count("newest"), FILES + 1);
    let _ = restore("earlier", &format!("--at {earlier}")).ok();
    assert_eq!(count("earlier"), FILES);
    // The job fails, because the target is no longer empty.
    let failed = restore("newest", "").expect_code(FAILURE);
    assert!(failed.text().contains("job is failed"), "{failed:#?}");
}
