//! Tests journald sources with the real `journalctl`, which reads a private journal directory.

use super::{AGENT, apply, json_lines, logs, shell, start, wait_for};
use holdfast_integration::{
    harness::exit_code::{FINDINGS, PARTIAL},
    wait,
};
use std::{fs, ops::Range, path::Path};

const JOURNAL_REMOTE_PROGRAM: &str = "/lib/systemd/systemd-journal-remote";

#[test]
fn entries_are_stored_once_across_boots_and_deleted_ones_are_a_gap() {
    assert!(
        Path::new(JOURNAL_REMOTE_PROGRAM).exists(),
        "this test needs {JOURNAL_REMOTE_PROGRAM}"
    );
    let temporary = tempfile::tempdir().unwrap();
    let work = temporary.path();
    fs::create_dir(work.join("journal")).unwrap();
    let directory = work.join("journal");
    let (mut cluster, _) = start(&format!("[journald]\nallow = true\ndirectory = {directory:?}"));
    write_boot(work, 0..10);
    write_boot(work, 10..20);
    apply(&cluster, "journald: {units: [app8.2-fpm, 'db*']}");
    wait_for(&cluster, "", "number 19");
    let _ = cluster.ctl(["check", super::SOURCE]).ok();
    write_boot(work, 20..30);
    wait_for(&cluster, "", "number 28");
    cluster.kill_agent(AGENT);
    write_boot(work, 30..40);
    write_boot(work, 40..50);
    cluster.start_agent(AGENT, None);
    let text = wait_for(&cluster, "", "number 49").ok().text();
    assert!(
        text.starts_with("2023-11-14T22:13:20.000Z host1 demo[7]: number 0\nsecond line\n"),
        "{text}"
    );
    let entries = json_lines(&logs(&cluster, "--file journald -o json").ok());
    let numbers = entries
        .iter()
        .map(|entry| entry["fields"]["NUMBER"].as_str().unwrap().parse().unwrap());
    let expected: Vec<u64> = (0..50).filter(|number| number % 3 != 2).collect();
    assert_eq!(numbers.collect::<Vec<u64>>(), expected);

    let to = work.join("restored");
    let _ = cluster.restore(super::SOURCE, &to).ok();
    let script = format!(
        "{JOURNAL_REMOTE_PROGRAM} --output=copy.journal - <journald.export; journalctl --file copy.journal -o cat"
    );
    assert_eq!(
        shell(&to, &script).text().matches("number").count(),
        expected.len()
    );

    cluster.kill_agent(AGENT);
    shell(work, "rm journal/*");
    write_boot(work, 60..70);
    cluster.start_agent(AGENT, None);
    let output = wait_for(&cluster, "", "number 69").expect_code(PARTIAL);
    assert!(output.stderr.contains("gap: journald"), "{output:?}");
    assert_eq!(output.text().matches("number 60").count(), 1);
}

#[test]
fn late_entries_are_a_gap_and_omitted_namespaces_are_reported() {
    assert!(
        Path::new(JOURNAL_REMOTE_PROGRAM).exists(),
        "this test needs {JOURNAL_REMOTE_PROGRAM}"
    );
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let write = |host: u8, time: u64| {
        let entry = format!(
            "__REALTIME_TIMESTAMP=1700000000000{time:03}\n__MONOTONIC_TIMESTAMP={time}\n_BOOT_ID={}\nMESSAGE=at {time}\n\n",
            host.to_string().repeat(32)
        );
        fs::write(dir.join("export"), entry).unwrap();
        shell(
            dir,
            &format!("{JOURNAL_REMOTE_PROGRAM} --output=remote-{host}.journal - <export"),
        );
    };
    let (cluster, _) = start(&format!("[journald]\nallow = true\ndirectory = {dir:?}"));
    write(1, 10);
    write(2, 20);
    write(1, 50);
    // A key without a value selects the whole journal.
    apply(&cluster, "journald: ");
    let _ = wait_for(&cluster, "", "at 50").ok();
    // This entry arrives after a newer one was read, so it is skipped. The gap must be reported although its host
    // writes no later entry.
    write(2, 30);
    let _ = wait_for(&cluster, "", "gap: journald").expect_code(PARTIAL);

    fs::create_dir(dir.join(format!("{:032}.shop", 1))).unwrap();
    let findings = cluster.ctl(["check", super::SOURCE]).expect_code(FINDINGS).text();
    assert!(findings.contains("namespaces [\"shop\"]"), "{findings}");
    wait::until("the namespace in the status", || {
        cluster
            .ctl(["status"])
            .text()
            .contains("namespaces")
            .then_some(())
    });
    apply(&cluster, "journald: {namespace: default}");
    let _ = cluster.ctl(["check", super::SOURCE]).ok();
}

/// Adds a journal file with its own boot ID. Every third entry belongs to a unit that is not selected.
fn write_boot(work: &Path, numbers: Range<u64>) {
    let (mut export, boot) = (Vec::new(), numbers.end);
    for number in numbers {
        let unit = ["app8.2-fpm", "db@main", "other"][number as usize % 3];
        let (time, message) = (
            1_700_000_000_000_000 + number,
            format!("number {number}\nsecond line"),
        );
        let fields = format!(
            "__REALTIME_TIMESTAMP={time}\n__MONOTONIC_TIMESTAMP={}\n_BOOT_ID={boot:032}\n_HOSTNAME=host1\n\
             _SYSTEMD_UNIT={unit}.service\nSYSLOG_IDENTIFIER=demo\n_PID=7\nNUMBER={number}\nMESSAGE\n",
            number + 1
        );
        export.extend_from_slice(fields.as_bytes());
        export.extend_from_slice(&(message.len() as u64).to_le_bytes());
        export.extend_from_slice(format!("{message}\n\n").as_bytes());
    }
    fs::write(work.join("export"), export).unwrap();
    shell(
        work,
        &format!("{JOURNAL_REMOTE_PROGRAM} --output={boot}.journal - <export; mv {boot}.journal journal/"),
    );
}
