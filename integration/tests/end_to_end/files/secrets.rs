//! Secrets are hidden when a file is displayed, and exact when it is copied.

use holdfast_integration::harness::{Cluster, Output};
use std::{fs, path::Path};

const SOURCE: &str = "web1/etc";
const SETTINGS: &str = "port = 80 \npassword = planted\n";

/// Runs `holdfastctl` on a terminal, and returns its standard output and standard error together.
fn on_terminal(cluster: &Cluster, arguments: &str) -> String {
    let line = format!("{} {arguments}", cluster.binaries().ctl().display());
    let mut command = cluster.command(Path::new("script"));
    command.args(["-qec", line.as_str(), "/dev/null"]);
    Output::of(command).ok().text().replace("\r\n", "\n")
}

#[test]
fn cat_hides_secrets_only_on_a_terminal() {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("etc");
    fs::create_dir(&root).unwrap();
    fs::write(root.join("app.conf"), SETTINGS).unwrap();
    fs::write(root.join("motd"), "Welcome\n").unwrap();
    cluster.add_agent("web1", &[&root]);
    cluster.apply_source(SOURCE, &root);
    let _ = cluster.backup(SOURCE).ok();
    let cat = |rest: &str| on_terminal(&cluster, &format!("cat {SOURCE} {}/{rest}", root.display()));

    let shown = cat("app.conf");
    assert!(
        shown.contains("port = 80 \npassword = [hidden]\nnote: "),
        "{shown}"
    );
    assert!(
        shown.contains("--show-secrets") && !shown.contains("planted"),
        "{shown}"
    );
    for (rest, content) in [("app.conf --show-secrets", SETTINGS), ("motd", "Welcome\n")] {
        let shown = cat(rest);
        assert!(shown.contains(content) && !shown.contains("hidden"), "{shown}");
    }

    // Only standard output matters: standard input and standard error are still the terminal.
    assert!(!cat("app.conf >copy").contains("hidden"));
    assert_eq!(fs::read_to_string(cluster.dir().join("copy")).unwrap(), SETTINGS);
    let path = root.join("app.conf");
    let piped = cluster.ctl(["cat", SOURCE, path.to_str().unwrap()]).ok();
    assert_eq!(piped.stdout, SETTINGS.as_bytes());

    let target = cluster.dir().join("restored");
    on_terminal(&cluster, &format!("restore {SOURCE} --to {}", target.display()));
    let restored = target.join(path.strip_prefix("/").unwrap());
    assert_eq!(fs::read_to_string(restored).unwrap(), SETTINGS);
}
