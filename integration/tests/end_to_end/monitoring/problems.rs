//! Tests that `status` and alerts explain problems, and that the advised commands work as printed.

use holdfast_integration::{
    harness::{
        Cluster, Options, Receiver,
        exit_code::{FINDINGS, PARTIAL},
    },
    wait,
};
use serde_json::Value;
use std::fs;

const SOURCE: &str = "web1/data";

/// Returns the alert about the source that has this title, if any. Checks that every problem is explained, and that its
/// text is in one line of the plain output.
fn alert(cluster: &Cluster, title: &str) -> Option<Value> {
    let status = cluster.ctl(["status", "-o", "json"]).ok().json();
    let plain = cluster.ctl(["status"]).ok().text();
    let mut alerts = status["alerts"].as_array().unwrap().clone();
    alerts.retain(|alert| alert["subject"] == SOURCE);
    for alert in &alerts {
        for field in ["title", "cause", "next_step"] {
            let value = alert[field].as_str().unwrap();
            assert!(!value.is_empty() && plain.contains(value), "{field}: {plain}");
        }
        let text = alert["text"].as_str().unwrap();
        assert!(plain.contains(text.split("; ").next().unwrap()), "{plain}");
    }
    alerts.into_iter().find(|alert| alert["title"] == title)
}

/// Runs the command in an alert's next step, and returns its output.
fn follow(cluster: &Cluster, alert: &Value) -> String {
    let command = alert["next_step"].as_str().unwrap().split('`').nth(1).unwrap();
    let arguments = command.strip_prefix("holdfastctl ").unwrap();
    cluster.ctl(arguments.split(' ')).ok().text()
}

#[test]
fn problems_are_explained_and_their_next_steps_work() {
    let mut cluster = Cluster::init(Options::with_test_clock());
    let receiver = Receiver::start();
    let mut config = fs::read_to_string(cluster.controller_config()).unwrap();
    for style in ["generic", "slack"] {
        let url = receiver.url(&format!("/{style}"));
        config += &format!("\n[notify.{style}]\nwebhook = {{ style = '{style}', url = '{url}' }}\n");
    }
    fs::write(cluster.controller_config(), config).unwrap();
    cluster.set_clock_ahead(0);
    cluster.start_controller(None);
    cluster.wait_ready();
    let data = cluster.dir().join("data");
    fs::create_dir(&data).unwrap();
    cluster.add_agent("web1", &[&data]);
    let [first, second] = ["first", "second"].map(|name| data.join(name));
    cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\nfiles:\n  roots: [{first:?}, {second:?}]\n"
    ));

    // The first backup fails, because the roots do not exist.
    let _ = follow(&cluster, &alert(&cluster, "First backup is outstanding").unwrap());
    let plain = wait::until("the backup to fail", || {
        let status = cluster.ctl(["status", "--check"]);
        (status.code == FINDINGS).then(|| status.text())
    });
    assert!(plain.lines().nth(1).unwrap().contains("Backup failed"), "{plain}");
    let failed = alert(&cluster, "Backup failed").unwrap();
    let cause = format!("{} does not exist on web1", first.display());
    assert_eq!(failed["cause"], cause);
    assert!(
        plain.contains("most urgent: Backup failed (web1/data)\n"),
        "{plain}"
    );
    assert_eq!(
        plain.matches(failed["text"].as_str().unwrap()).count(),
        1,
        "{plain}"
    );

    let mut seconds = 0;
    let [document, chat] = ["/generic", "/slack"].map(|path| {
        wait::until("the alert", || {
            seconds += 20;
            cluster.set_clock_ahead(seconds);
            let mut bodies = receiver.requests(path).into_iter().map(|(_, body)| body);
            bodies.find(|body| body.contains(&cause))
        })
    });
    let document: Value = serde_json::from_str(&document).unwrap();
    for field in ["subject", "title", "cause", "next_step"] {
        assert_eq!(document["new"][0][field], failed[field], "{document}");
    }
    let text = document["new"][0]["text"].as_str().unwrap();
    assert!(
        text.starts_with("it has no backup; the last run failed: open root"),
        "{text}"
    );
    for expected in ["• Backup failed", text, failed["next_step"].as_str().unwrap()] {
        assert!(chat.contains(expected), "{expected}: {chat}");
    }

    for root in [&first, &second] {
        fs::create_dir(root).unwrap();
        fs::write(root.join("file"), "content").unwrap();
    }
    cluster.wait_connected("web1");
    let _ = follow(&cluster, &failed);
    assert_eq!(alert(&cluster, "Backup failed"), None);

    // One root disappears. Exit code 3 means that the backup is partial.
    fs::remove_dir_all(&second).unwrap();
    let _ = cluster.backup(SOURCE).expect_code(PARTIAL);
    let listing = follow(&cluster, &alert(&cluster, "Backup is incomplete").unwrap());
    assert!(listing.contains(second.to_str().unwrap()), "{listing}");
    let _ = follow(&cluster, &alert(&cluster, "Data has disappeared").unwrap());
    assert_eq!(alert(&cluster, "Data has disappeared"), None);
}
