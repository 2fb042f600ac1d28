//! Restores of a database that is known to be corrupt.

use super::*;
use holdfast_integration::harness::exit_code::{FINDINGS, PARTIAL};

#[test]
fn every_restore_names_known_damage_and_the_intact_copy_is_retained() {
    let (cluster, root) = setup();
    let database = root.join("app.db");
    sql(
        &database,
        "CREATE TABLE t AS SELECT hex(randomblob(500)) FROM generate_series(1, 500)",
    );
    cluster.apply(&source_document(SOURCE, &root, &[]));
    let run = |line: String| ctl(&cluster, &line);
    let back_up = || {
        run(format!("backup run {SOURCE} --wait -o name"))
            .ok()
            .text()
            .trim()
            .to_owned()
    };
    let test = |id: &str| run(format!("verify {SOURCE}@{id} --test-restore --wait")).code;
    let intact = back_up();
    assert_eq!(test(&intact), 0);
    let file = fs::File::options().write(true).open(&database).unwrap();
    file.write_all_at(&[0; 8192], 40_960).unwrap();
    let corrupt = back_up();
    assert_eq!(test(&corrupt), 4);
    let untested = back_up();

    // A test of the intact copy says nothing about the current data.
    let advice = format!("last intact copy: {SOURCE}@{intact}");
    assert_eq!(test(&intact), 0);
    assert_reports(run("status --check".into()), FINDINGS, &advice);

    let target = root.with_file_name("plan");
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: p\nsteps: [{{name: r, restore: {{source: {SOURCE}, agent: web1, to: {target:?}}}}}]\n"
    ));
    let store = cluster.store_dir().display().to_string();
    let recover = format!("recover --kit kit.txt --from {store} {untested} --to offline");
    wait::until("the catalog backup", || {
        run(format!("{recover} --dry-run"))
            .stderr
            .contains(&advice)
            .then_some(())
    });
    for line in [
        format!("restore {SOURCE} --to newest"),
        format!("restore {SOURCE}@{corrupt} --to named"),
        format!(
            "restore {SOURCE}@{untested} --agent web1 --to {}-agent",
            target.display()
        ),
        recover,
        "plan run p --dry-run".into(),
        "status".into(),
    ] {
        let output = run(line);
        let printed = output.text() + &output.stderr;
        assert!(
            printed.contains("app.db") && printed.contains(&advice),
            "{printed}"
        );
    }

    let keep = "keep: {last: 1, at_least: 1, manual: true}";
    let source = source_document(SOURCE, &root, &[]).replace("policy: none\n", "");
    cluster.apply(&format!(
        "kind: Policy\nname: short\n{keep}\n---\n{source}policy: short\n"
    ));
    let is_retained = || {
        run(format!("retention plan {SOURCE}"))
            .ok()
            .text()
            .contains("last intact copy")
    };
    assert!(is_retained());

    let repair = run(format!(
        "restore {SOURCE}@{intact} --in-place --to {0} --strip-prefix {0}",
        root.display()
    ))
    .ok();
    assert!(!repair.stderr.contains("findings"), "{repair:?}");
    assert_eq!(sql(&database, "PRAGMA integrity_check"), "ok\n");
    assert_eq!(test(&back_up()), 0);
    assert!(!is_retained());
    let _ = run("status --check".into()).ok();
}

#[test]
fn an_inconsistent_copy_is_named_without_a_controller() {
    let (cluster, root) = setup();
    cluster.apply(&source_document(SOURCE, &root, &["*.acknowledged"]));
    let bank = Bank::start(&cluster, root.join("app.db"), "wal", "keep");
    bank.process.suspend();
    let _ = cluster.backup(SOURCE).ok();
    for suffix in ["-wal", "-shm"] {
        fs::remove_file(root.join(format!("app.db{suffix}"))).unwrap();
    }
    let _ = cluster.backup(SOURCE).expect_code(PARTIAL);
    let (ids, store) = (cluster.snapshots(SOURCE), cluster.store_dir());
    let advice = format!("app.db (last intact copy: {SOURCE}@{})", ids[1]);
    assert_reports(
        ctl(&cluster, &format!("restore {SOURCE} --to online")),
        PARTIAL,
        &advice,
    );
    let recover = format!(
        "recover --kit kit.txt --from {} {} --to offline --dry-run",
        store.display(),
        ids[0]
    );
    wait::until("the catalog backup", || {
        ctl(&cluster, &recover)
            .expect_code(PARTIAL)
            .stderr
            .contains(&advice)
            .then_some(())
    });
}

#[test]
fn a_database_without_its_header_fails_the_test() {
    let (cluster, root) = setup();
    cluster.apply(&source_document(SOURCE, &root, &[]));
    let database = root.join("app.db");
    sql(&database, "CREATE TABLE t AS SELECT 1");
    let file = fs::File::options().write(true).open(&database).unwrap();
    file.write_all_at(&[0; 4096], 0).unwrap();
    let mut encrypted = vec![0; 1 << 20];
    seed::Rng::new(seed::of_run("headerless")).fill(&mut encrypted);
    fs::write(root.join("encrypted.db"), encrypted).unwrap();
    let _ = cluster.backup(SOURCE).ok();
    let finding = format!(
        "{}: this SQLite database failed `integrity_check`",
        database.display()
    );
    assert_reports(
        ctl(&cluster, &format!("verify {SOURCE} --test-restore --wait")),
        FINDINGS,
        &finding,
    );
}
