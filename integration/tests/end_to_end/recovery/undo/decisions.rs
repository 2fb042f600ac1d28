//! Corrections of a selection, the cases that need a decision, and the application's locks.

use super::{DATABASE, Shop, code};
use holdfast_core::ErrorKind::{Conflict, Unsupported};
use holdfast_integration::harness::{Output, Process, archiving::SOURCE};
use std::path::Path;

const ACCOUNTS: &str = "CREATE TABLE accounts (id int PRIMARY KEY, plan text, balance int DEFAULT 0);
    INSERT INTO accounts SELECT n, 'paid' FROM generate_series(2000, 1, -1) n; ANALYZE accounts;";

#[test]
fn a_widened_selection_undoes_each_transaction_once() {
    let shop = Shop::start(ACCOUNTS);
    shop.sql(
        "DO $$ BEGIN FOR n IN 0..11 LOOP DELETE FROM accounts WHERE (id - 1) / 100 = n; COMMIT;
        DELETE FROM accounts WHERE id = 1500 + n; COMMIT; END LOOP; END $$",
    );
    let items = shop.events(&["--all"]);
    let (event, excluded) = (items[0]["id"].as_str().unwrap(), items[2]["id"].as_str().unwrap());
    let count = || shop.sql("SELECT count(*) FROM accounts");
    let first = shop
        .undo(event, &["--yes", "--exclude", excluded, "-o", "json"])
        .ok();
    assert_eq!(
        (count().as_str(), first.stderr.matches("undo-advance").count()),
        ("1888", 1)
    );

    shop.sql("DELETE FROM accounts WHERE id = 1");
    let cluster = &shop.world.cluster;
    for others in first.json()["left_out"].as_array().unwrap() {
        let mut shell = cluster.command(Path::new("/bin/sh"));
        shell
            .args([
                "-c",
                &(others["command"]
                    .as_str()
                    .unwrap()
                    .replace("holdfastctl ", "\"$0\" ")
                    + " --yes"),
            ])
            .arg(cluster.binaries().ctl());
        let _ = Output::of(shell).ok();
    }
    assert_eq!(shop.sql("SELECT count(*), min(id) FROM accounts"), "1999|2");
    assert!(
        shop.undo(event, &["--yes"])
            .ok()
            .text()
            .contains("already undone")
    );
}

#[test]
fn doubtful_cases_stop_until_the_user_decides() {
    let shop = Shop::start(&format!(
        "{ACCOUNTS} CREATE TABLE audit (id int); CREATE RULE keep AS ON DELETE TO audit DO INSTEAD NOTHING;
        CREATE TABLE types (id int PRIMARY KEY, name text UNIQUE, owner int REFERENCES accounts);
        INSERT INTO types VALUES (1, 'page', 1), (2, 'form', 1), (5, 'image', 9)"
    ));
    let refused = |event: &str, kind, text: &str| {
        let output = shop.undo(event, &["--yes"]).expect_code(code(kind));
        assert!(output.stderr.contains(text), "{output:?}");
    };
    let (types, event) = (shop.rows(&["types"]), &shop.accident("TRUNCATE types"));
    shop.sql(
        "INSERT INTO types VALUES (1, 'form'), (2, 'page'), (3, 'image'); DELETE FROM accounts WHERE id = 9",
    );
    refused(event, Conflict, "--prefer-old");
    // The later row must stay while the earlier one cannot return.
    let _ = shop
        .undo(event, &["--yes", "--prefer-old=types", "--skip-conflicts"])
        .ok();
    assert_eq!(
        shop.sql("SELECT id, name FROM types ORDER BY 1"),
        "1|page\n2|form\n3|image"
    );
    shop.sql("INSERT INTO accounts VALUES (9, 'paid')");
    let _ = shop
        .undo(
            event,
            &["--yes", "--prefer-old", "--again", "--conflicts", "saved"],
        )
        .ok();
    assert_eq!(shop.rows(&["types"]), types);
    assert!(
        std::fs::read_to_string(shop.world.cluster.dir().join("saved"))
            .unwrap()
            .contains("image")
    );

    let event = &shop.accident("UPDATE accounts SET plan = 'free'; INSERT INTO audit VALUES (1)");
    shop.sql(
        "ALTER TABLE accounts RENAME plan TO retired; ALTER TABLE accounts ADD plan text DEFAULT 'free'",
    );
    refused(event, Unsupported, "--successor public.accounts.plan=NEW");
    shop.sql("ALTER TABLE accounts DROP plan; ALTER TABLE accounts RENAME retired TO plan");
    refused(event, Unsupported, "--remove-from public.audit");
    let _ = shop.undo(event, &["--yes", "--skip-table", "audit"]).ok();
    // The second undo covers only the table that the first one skipped.
    shop.sql("UPDATE accounts SET plan = 'free' WHERE id = 1");
    let _ = shop.undo(event, &["--yes", "--remove-from", "public.audit"]).ok();
    assert_eq!(
        shop.sql("SELECT id, EXISTS (TABLE audit) FROM accounts WHERE plan <> 'paid'"),
        "1|f"
    );
}

#[test]
fn a_preview_locks_no_row_and_the_undo_gives_way() {
    let shop = Shop::start(&format!(
        "{ACCOUNTS} CREATE TABLE notes AS SELECT 1 AS id; CREATE TABLE unrelated (id serial)"
    ));
    let (event, drop) = (
        &shop.accident("UPDATE accounts SET plan = 'free'"),
        &shop.accident("DROP TABLE notes"),
    );
    let (cluster, server) = (&shop.world.cluster, &shop.world.server);
    let _holder = server.hold(
        DATABASE,
        "LOCK unrelated; SELECT FROM accounts WHERE id = 1500 FOR UPDATE",
    );
    server.wait_for_session("application_name = 'held' AND wait_event = 'PgSleep'");
    let preview = shop.undo(event, &[drop, "--dry-run", "-o", "json"]).ok().json();
    assert!(
        preview["items"][0]["reverted"] == 2000 && preview["items"][1]["restored"] == 1,
        "{preview}"
    );
    assert_eq!(
        shop.sql("SELECT count(*) FROM accounts WHERE xmax::text <> '0'"),
        "1"
    );
    let _ = shop.undo(drop, &["--yes"]).ok();

    let mut command = cluster.command(&cluster.binaries().ctl());
    command.args([
        "undo",
        SOURCE,
        event,
        "--into",
        &shop.url(),
        "--yes",
        "--lock-timeout",
        "10m",
    ]);
    let undo = Process::start("undo", command, None);
    undo.wait_for_phase(0, "undo-yield");
    // The undo locks this row before the one that it waits for.
    shop.sql("UPDATE accounts SET balance = 7 WHERE id = 1");
    server.end_held_sessions();
    assert!(
        holdfast_integration::wait::until("the undo", || undo.exited()).success(),
        "{}",
        undo.tail(20)
    );
    assert_eq!(
        shop.sql("SELECT plan, sum(balance) FROM accounts GROUP BY 1"),
        "paid|7"
    );
}

#[test]
fn skipped_conflicts_outlast_the_undo_of_a_skipped_table() {
    let shop = Shop::start(&format!(
        "{ACCOUNTS} CREATE TABLE notes (id int PRIMARY KEY); INSERT INTO notes VALUES (1)"
    ));
    let event = &shop.accident("DELETE FROM accounts; DELETE FROM notes");
    shop.sql("INSERT INTO accounts VALUES (1, 'later')");
    let _ = shop
        .undo(event, &["--yes", "--skip-table", "notes", "--skip-conflicts"])
        .ok();
    shop.world.archive_all();
    let _ = shop.undo(event, &["--yes"]).ok();
    assert_eq!(shop.sql("TABLE notes"), "1");
    assert!(shop.events(&[])[0]["partly_undone_at"].is_string());

    shop.sql("DELETE FROM accounts WHERE id = 1");
    let cluster = &shop.world.cluster;
    let advice = cluster.ctl(["events", SOURCE]).ok().stderr;
    let command = advice
        .lines()
        .find_map(|line| line.strip_prefix("next: holdfastctl "));
    let url = shop.url();
    let words = command.expect(&advice).split(' ');
    let words = words.map(|word| if word == "URL" { url.as_str() } else { word });
    let _ = cluster.ctl(words.chain(["--yes"])).ok();
    assert_eq!(shop.sql("SELECT plan FROM accounts WHERE id = 1"), "paid");
    assert!(shop.events(&[])[0]["undone_at"].is_string());
}

#[test]
fn the_conflicts_of_two_undos_in_one_table_each_need_their_retry() {
    let shop = Shop::start(ACCOUNTS);
    shop.sql(
        "BEGIN; DELETE FROM accounts WHERE id > 1000; COMMIT;
        BEGIN; DELETE FROM accounts; COMMIT",
    );
    let items = shop.events(&[]);
    let event = items[0]["id"].as_str().unwrap();
    let second = items[1]["id"].as_str().unwrap();
    shop.sql("INSERT INTO accounts VALUES (1, 'later'), (2000, 'later')");
    let _ = shop
        .undo(event, &["--yes", "--skip-conflicts", "--exclude", second])
        .ok();
    let _ = shop.undo(event, &["--yes", "--skip-conflicts"]).ok();
    shop.sql("DELETE FROM accounts WHERE plan = 'later'");
    for file in [format!("undo-{event}.jsonl"), format!("undo-{event}-2.jsonl")] {
        assert!(shop.events(&[])[0]["partly_undone_at"].is_string());
        let advice = shop.world.cluster.ctl(["events", SOURCE]).ok().stderr;
        assert!(advice.contains(&format!("--retry {file}")), "{advice}");
        let _ = shop.undo(event, &["--yes", "--retry", &file]).ok();
    }
    assert_eq!(shop.sql("SELECT count(*) FROM accounts"), "2000");
    assert!(shop.events(&[])[0]["undone_at"].is_string());
}
