//! The shop example loses its primary site under load, recovers at the standby and fails back.

use holdfast_integration::harness::{Binaries, Output};
use std::{fs, path::PathBuf, process::Command};

/// The example's directory. Its processes are stopped when this is dropped.
struct Shop {
    dir: PathBuf,
}

impl Shop {
    fn run(&self, step: &str) -> Output {
        // The ports lie below the ephemeral range that other tests use. The process ID keeps concurrent runs of this
        // test apart.
        let port = 10_000 + std::process::id() % 1000 * 20;
        let mut command = Command::new(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../deploy/examples/shop/shop.sh"
        ));
        command
            .arg(step)
            .env("HOLDFAST_SHOP_DIR", &self.dir)
            .env("HOLDFAST_SHOP_PORT", port.to_string())
            .env("HOLDFAST_BIN_DIR", Binaries::find().dir());
        Output::of(command)
    }

    fn run_expecting(&self, step: &str, expected: &str) -> String {
        let text = self.run(step).ok().text();
        assert!(text.contains(expected), "{text}");
        text
    }
}

impl Drop for Shop {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for entry in fs::read_dir(self.dir.join("log")).into_iter().flatten().flatten() {
                let log = fs::read_to_string(entry.path()).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                let end = lines[lines.len().saturating_sub(20)..].join("\n");
                holdfast_core::message!("--- {}\n{end}", entry.path().display());
            }
            let _ = self.run("down");
        }
    }
}

#[test]
fn the_shop_survives_the_loss_of_its_primary_site_and_fails_back() {
    // Not below TMPDIR, which may be too long for the example's sockets.
    let name = format!("/var/tmp/holdfast-shop-{}", std::process::id());
    let shop = Shop { dir: name.into() };
    shop.run_expecting("up", "shop-to-standby");
    shop.run_expecting("drill", "passed, with 4 of 7 steps skipped");
    shop.run_expecting("disaster", "disks are deleted");
    assert!(!shop.dir.join("primary").exists());

    let failover = shop.run_expecting("failover", "the reported RPO covers the observed loss");
    // Two commands recover the shop, and one protects it again.
    assert_eq!(failover.matches("$ holdfastctl ").count(), 3, "{failover}");
    assert!(failover.contains("recovered is backed up"), "{failover}");
    // The comparison means nothing unless some orders were recovered and others lost.
    assert!(
        !failover.contains(": 0 of ") && failover.contains("observed loss: "),
        "{failover}"
    );

    shop.run_expecting("failback", "acknowledged orders are present");
    shop.run_expecting("down", "removed");
    assert!(!shop.dir.exists());
}
