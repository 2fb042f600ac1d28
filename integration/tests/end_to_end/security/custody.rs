//! The kit and the administrator's keys stay out of backups, and leave the backup server.

use crate::sources::redis::assert_reports;
use holdfast_integration::harness::{
    Cluster, Output, entries,
    exit_code::{CONFLICT, DENIED, FINDINGS},
    restored_root,
};
use std::{fs, path::PathBuf, process::Command};

const SOURCE: &str = "backup1/home";

/// A cluster whose kit is not confirmed, with a backup of a home directory that contains copies of all keys.
fn with_backup_of_keys() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start();
    let record = serde_json::json!({"original": cluster.kit()});
    fs::write(cluster.config_dir().join("kit.json"), record.to_string()).unwrap();
    let home = cluster.dir().join("home");
    fs::create_dir(&home).unwrap();
    cluster.add_agent("backup1", &[&home]);
    let kit = fs::read_to_string(cluster.kit()).unwrap();
    fs::write(
        home.join("notes.md"),
        format!("# Notes\r\n{}", kit.replace('\n', "\r\n")),
    )
    .unwrap();
    let utf16 = "\u{feff}".encode_utf16().chain(kit.encode_utf16());
    fs::write(
        home.join("unicode"),
        Vec::from_iter(utf16.flat_map(u16::to_be_bytes)),
    )
    .unwrap();
    let _ = shell(&cluster, "tar -cf home/archive -C $HOLDFAST_CONFIG_DIR .").ok();
    fs::write(home.join("letter"), "text").unwrap();
    let mut copy = Command::new("cp");
    copy.arg("-a")
        .arg(cluster.config_dir())
        .arg(home.join("old-settings"));
    let _ = Output::of(copy).ok();
    cluster.apply_source(SOURCE, &home);
    let _ = cluster.backup(SOURCE).ok();
    (cluster, home)
}

/// Runs a command line in which `$ctl` is `holdfastctl`, and `$kit` is the path of the kit.
fn shell(cluster: &Cluster, line: &str) -> Output {
    let mut command = cluster.command("/bin/sh".as_ref());
    command
        .env("ctl", cluster.binaries().ctl())
        .env("kit", cluster.kit());
    command.args(["-c", line]);
    Output::of(command)
}

#[test]
fn backups_contain_no_keys_under_any_name() {
    let (cluster, home) = with_backup_of_keys();
    let to = cluster.dir().join("to");
    let _ = cluster.restore(SOURCE, &to).ok();
    let restored = restored_root(&to, &home);
    for name in ["letter", "notes.md", "unicode", "archive"] {
        assert_eq!(restored.join(name).exists(), name == "letter", "{name}");
    }
    let settings = restored.join("old-settings");
    assert!(!settings.exists() || entries(&settings).is_empty());
}

#[test]
fn keys_are_locked_after_the_kit_is_confirmed_and_the_kit_replaces_the_passphrase() {
    let (cluster, _) = with_backup_of_keys();
    let run = |line| shell(&cluster, line);
    let _ =
        run("cp $kit elsewhere; umask 077; echo 'a long passphrase' >right; echo 'another phrase' >wrong")
            .ok();
    assert_reports(run("$ctl status"), 0, "key confirm-kit");
    assert_reports(run("$ctl doctor"), FINDINGS, "key confirm-kit");
    assert_reports(
        run("$ctl key lock --passphrase-file right"),
        CONFLICT,
        "key confirm-kit",
    );
    assert_reports(run("$ctl key confirm-kit elsewhere"), CONFLICT, "same disk");
    assert_reports(run("$ctl key confirm-kit - <$kit"), CONFLICT, "same disk");
    assert_ne!(run("head -n 3 elsewhere | $ctl key confirm-kit -").code, 0);
    let _ = run("cat elsewhere | $ctl key confirm-kit -").ok();
    assert!(!run("$ctl status").ok().text().contains("confirm-kit"));

    let _ = run("$ctl key lock --passphrase-file right").ok();
    assert!(!cluster.kit().exists());
    assert_eq!(run("grep -rl AGE-SECRET-KEY $HOLDFAST_CONFIG_DIR").text(), "");
    let _ = run("$ctl status && $ctl key status && $ctl backup run backup1/home --wait").ok();
    assert_reports(
        run("$ctl restore backup1/home --to a"),
        DENIED,
        "HOLDFAST_PASSPHRASE_FILE",
    );
    assert_reports(
        run("HOLDFAST_PASSPHRASE_FILE=wrong $ctl restore backup1/home --to a"),
        DENIED,
        "is wrong",
    );
    let _ = run(
        "export HOLDFAST_PASSPHRASE_FILE=right; $ctl key rotate backup1 && $ctl restore backup1/home --to a",
    )
    .ok();
    let _ = cluster.backup(SOURCE).ok();
    assert!(!run("$ctl doctor").text().contains("passphrase"));
    assert_reports(run("$ctl find letter"), DENIED, "passphrase");

    let _ =
        run("$ctl admin renew --kit elsewhere --forget-passphrase && $ctl restore backup1/home --to b").ok();
}
