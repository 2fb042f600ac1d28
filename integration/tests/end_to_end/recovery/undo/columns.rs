//! Undos that depend on columns: loops among the application's updates, and migrations.

use super::{Shop, code};
use holdfast_core::ErrorKind::{Conflict, Unsupported};
use holdfast_integration::harness::archiving::SOURCE;

const USERS: &str = "CREATE TABLE users (id int PRIMARY KEY, name text, price int);
    INSERT INTO users SELECT n, 'Name', 1 FROM generate_series(1, 3000) n; ANALYZE users;";

#[test]
fn a_table_swap_is_an_event_only_if_it_loses_most_rows() {
    let shop = Shop::start(USERS);
    for (rows, events) in [(2900, 0), (10, 1)] {
        shop.sql(&format!(
            "CREATE TABLE fresh AS SELECT * FROM users LIMIT {rows}; DROP TABLE users; ALTER TABLE fresh RENAME TO users"
        ));
        shop.sql("ANALYZE users");
        assert_eq!(shop.events(&[]).len(), events);
    }
}

/// Asserts that an undo stops with this text, and leaves the table `users` unchanged.
fn assert_stops(shop: &Shop, event: &str, text: &str) {
    let rows = shop.rows(&["users"]);
    let output = shop.undo(event, &["--yes"]).expect_code(code(Unsupported));
    assert!(output.stderr.contains(text), "{output:?}");
    assert!(shop.rows(&["users"]) == rows);
}

#[test]
fn a_loop_is_reverted_without_the_updates_of_the_application() {
    let shop = Shop::start(USERS);
    shop.sql(
        "DO $$ BEGIN FOR n IN 1..1500 LOOP UPDATE users SET name = 'name' WHERE id = n; COMMIT;
        IF n % 5 = 0 THEN UPDATE users SET price = 2 WHERE id = 1 + n * 7919 % 3000; COMMIT; END IF; END LOOP; END $$",
    );
    let items = shop.events(&["--all"]);
    let _ = shop.undo(items[0]["incident"].as_str().unwrap(), &["--yes"]).ok();
    assert_eq!(
        shop.sql("SELECT name, sum(price) FROM users GROUP BY 1"),
        "Name|3300"
    );
    assert!(shop.events(&["--all"])[0]["partly_undone_at"].is_string());
}

#[test]
fn batches_with_several_sets_of_columns_are_undone_by_column() {
    let shop = Shop::start(USERS);
    shop.sql(
        "BEGIN; UPDATE users SET name = 'name' WHERE id <= 1500; COMMIT;
        BEGIN; UPDATE users SET price = 2 WHERE id > 2000; COMMIT",
    );
    let items = shop.events(&[]);
    let event = items[0]["id"].as_str().unwrap();
    assert_stops(&shop, event, "name in 1500 rows; price in 1000 rows");
    let _ = shop.undo(event, &["--yes", "--column", "users.name"]).ok();
    assert_eq!(
        shop.sql("SELECT name, sum(price) FROM users GROUP BY 1"),
        "Name|4000"
    );
    let listed = &shop.events(&[])[0];
    assert!(
        listed["undone_at"].is_null() && listed["partly_undone_at"].is_string(),
        "{listed}"
    );
    let _ = shop
        .undo(event, &["--yes", "--column", "name", "--column", "price"])
        .ok();
    assert_eq!(shop.sql("SELECT sum(price) FROM users"), "3000");
    assert!(shop.events(&[])[0]["undone_at"].is_string());
}

#[test]
fn a_loss_after_a_partial_undo_is_undone_before_the_retry() {
    let shop = Shop::start(USERS);
    let first = &shop.accident("TRUNCATE users");
    shop.sql("INSERT INTO users VALUES (1, 'Later', 2)");
    let file = shop.world.cluster.dir().join("conflicts.jsonl");
    let file = file.to_str().unwrap();
    let _ = shop
        .undo(first, &["--yes", "--skip-conflicts", "--conflicts", file])
        .ok();
    let second = &shop.accident("TRUNCATE users");
    let advice = shop.world.cluster.ctl(["events", SOURCE]).ok().stderr;
    assert!(
        advice.contains(&format!("next: holdfastctl undo {SOURCE} {second}")),
        "{advice}"
    );
    let retry = shop
        .undo(first, &["--yes", "--retry", file])
        .expect_code(code(Unsupported));
    assert!(retry.stderr.contains("lost again"), "{retry:?}");
    assert_eq!(shop.sql("SELECT count(*) FROM users"), "0");
}

#[test]
fn a_selected_column_leaves_a_large_dropped_one_out() {
    let shop = Shop::start(&format!(
        "{USERS} INSERT INTO users SELECT n, 'Name', 1 FROM generate_series(3001, 6000) n"
    ));
    let event = &shop.accident("UPDATE users SET price = 0; ALTER TABLE users DROP name");
    let _ = shop.undo(event, &["--yes", "--column", "price"]).ok();
    assert_eq!(shop.sql("SELECT * FROM users WHERE id = 6000"), "6000|1");
}

#[test]
fn a_replaced_or_retyped_column_needs_a_decision() {
    let shop = Shop::start(USERS);
    let event = &shop.accident("DELETE FROM users WHERE id > 1500");
    shop.sql("ALTER TABLE users DROP price, ADD price int DEFAULT 100, ADD dollars numeric(5, 2)");
    assert_stops(&shop, event, "--successor public.users.price=NEW");
    let successor = ["--yes", "--successor", "users.price=dollars"];
    let refusal = shop.undo(event, &successor).expect_code(code(Unsupported));
    assert!(
        refusal.stderr.contains("--convert public.users.price"),
        "{refusal:?}"
    );
    let _ = shop
        .undo(event, &[&successor[..], &["--convert", "price"]].concat())
        .ok();
    assert_eq!(
        shop.sql("SELECT price, dollars FROM users WHERE id = 3000"),
        "100|1.00"
    );

    let event = &shop.accident("ALTER TABLE users ALTER price TYPE real USING 0");
    assert_stops(&shop, event, "--convert public.users.price");
    let _ = shop.undo(event, &["--yes", "--convert", "price"]).ok();
    assert_eq!(shop.sql("SELECT DISTINCT price FROM users"), "100");
}

#[test]
fn a_later_rewrite_of_a_column_needs_a_decision() {
    let shop = Shop::start(USERS);
    let event = &shop.accident("UPDATE users SET price = 0");
    for new_type in ["int", "bigint"] {
        shop.sql(&format!(
            "ALTER TABLE users ALTER price TYPE {new_type} USING price * 100"
        ));
        assert_stops(&shop, event, "--convert public.users.price");
    }
}

#[test]
fn the_other_rows_show_whether_a_column_was_converted() {
    let shop = Shop::start(&format!("{USERS} UPDATE users SET price = id, name = 1 + id % 3"));
    let event = &shop.accident("DELETE FROM users WHERE id > 1500");
    shop.sql("UPDATE users SET name = 'one' WHERE name = '1'");
    assert_stops(&shop, event, "--convert public.users.name");
    shop.sql("UPDATE users SET name = '1' WHERE name = 'one'");
    shop.sql("UPDATE users SET price = price * 100");
    assert_stops(&shop, event, "--convert public.users.price");
    shop.sql("ALTER TABLE users ALTER price TYPE bigint USING price / 100");
    let _ = shop.undo(event, &["--yes"]).ok();
    assert_eq!(shop.sql("SELECT count(*) FROM users WHERE price = id"), "3000");
}

#[test]
fn an_update_of_all_new_rows_of_an_emptied_table_needs_a_decision() {
    for statement in ["DELETE FROM users", "TRUNCATE users"] {
        let shop = Shop::start(USERS);
        let event = &shop.accident(statement);
        shop.sql("INSERT INTO users SELECT n, 'New', 2 FROM generate_series(4001, 4020) n");
        shop.sql("UPDATE users SET price = 3 WHERE id = 4001");
        shop.world.archive_all();
        let _ = shop.undo(event, &["--dry-run"]).ok();
        shop.sql("UPDATE users SET price = price * 100");
        shop.world.archive_all();
        assert_stops(&shop, event, "--convert public.users.price");
        let _ = shop
            .undo(event, &["--yes", "--convert", "name", "--convert", "price"])
            .ok();
        assert_eq!(shop.sql("SELECT count(*) FROM users WHERE price = 1"), "3000");
    }
}

#[test]
fn a_migration_keeps_its_record_while_its_objects_stay() {
    let shop = Shop::start(&format!("{USERS} CREATE TABLE applied (number int PRIMARY KEY)"));
    let event =
        &shop.accident("ALTER TABLE users ADD config jsonb, DROP name; INSERT INTO applied VALUES (2)");
    assert_stops(&shop, event, "--skip-table public.applied");
    shop.sql("ALTER TABLE users DROP config");
    let _ = shop.undo(event, &["--yes"]).ok();
    assert_eq!(
        shop.sql("SELECT count(name), EXISTS (TABLE applied) FROM users"),
        "3000|f"
    );
}

#[test]
fn a_migration_keeps_its_record_while_its_enum_value_stays() {
    let shop = Shop::start(&format!(
        "{USERS} CREATE TABLE applied (number int PRIMARY KEY); CREATE TYPE plan AS ENUM ('free')"
    ));
    let event = &shop.accident(
        "ALTER TYPE plan ADD VALUE 'paid'; UPDATE users SET name = NULL; INSERT INTO applied VALUES (2)",
    );
    assert_stops(&shop, event, "--skip-table public.applied");
}

#[test]
fn a_large_column_is_filled_in_batches_that_a_repetition_continues() {
    let shop = Shop::start(
        "CREATE TABLE phones (phone text PRIMARY KEY);
        INSERT INTO phones SELECT generate_series(0, 6000);
        CREATE TABLE users (id int PRIMARY KEY, phone text NOT NULL UNIQUE CHECK (phone <> '') REFERENCES phones);
        CREATE INDEX ON users (lower(phone));
        INSERT INTO users SELECT n, n FROM generate_series(1, 6000) n",
    );
    let definitions = || {
        shop.sql(
            "SELECT conname, pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = 'users'::regclass
            UNION SELECT indexname, indexdef FROM pg_indexes WHERE tablename = 'users' ORDER BY 1, 2",
        )
    };
    let earlier = definitions();
    let event = &shop.accident("ALTER TABLE users DROP phone");
    shop.sql("INSERT INTO users VALUES (0)");
    let preview = shop.undo(event, &["--dry-run", "-o", "json"]).ok().text();
    assert!(preview.contains("continue while it is filled"), "{preview}");
    let stopped = shop.undo(event, &["--yes"]).expect_code(code(Conflict));
    assert!(
        stopped.stderr.contains("not null public.users.phone"),
        "{stopped:?}"
    );
    assert!(
        stopped.stderr.contains("continues the undo") && !stopped.stderr.contains("holdfastctl restore"),
        "{stopped:?}"
    );
    assert!(shop.events(&[])[0]["partly_undone_at"].is_string());

    // The other constraints were committed one by one.
    assert_eq!(definitions(), earlier);

    shop.sql("ALTER TABLE users RENAME phone TO mobile");
    assert_stops(&shop, event, "rename it back");
    shop.sql("ALTER TABLE users RENAME mobile TO phone");

    // The repetition would take this row for an unfilled one.
    shop.sql(
        "DO $$ BEGIN UPDATE users SET phone = NULL WHERE id = 1; RAISE 'the update succeeded';
        EXCEPTION WHEN object_in_use THEN END $$",
    );
    shop.sql("UPDATE users SET phone = '0' WHERE id = 0");
    let _ = shop.undo(event, &["--yes"]).ok();
    assert_eq!(
        shop.sql("SELECT count(*) FROM users WHERE phone = id::text"),
        "6001"
    );
    assert_eq!(
        shop.sql("SELECT count(*) FROM pg_proc WHERE proname LIKE 'holdfast_undo%'"),
        "0"
    );
    assert_eq!(definitions(), earlier);
    let events = shop.events(&[]);
    assert!(
        events.len() == 1 && events[0]["undone_at"].is_string(),
        "{events:?}"
    );
}

#[test]
fn a_new_row_with_a_key_that_an_update_freed_is_a_conflict() {
    let shop = Shop::start(USERS);
    let event = &shop.accident("UPDATE users SET price = 0");
    shop.sql("BEGIN; SAVEPOINT s; UPDATE users SET id = 7000 WHERE id = 70; COMMIT");
    shop.sql("UPDATE users SET name = 'Moved' WHERE id = 7000");
    shop.sql("INSERT INTO users VALUES (70, 'New', 0)");
    // In WAL, this update resembles one of the key.
    shop.sql("BEGIN; SELECT FROM users WHERE id = 80 FOR UPDATE; UPDATE users SET name = 'Edited' WHERE id = 80; COMMIT");
    shop.world.archive_all();
    let _ = shop.undo(event, &["--yes"]).expect_code(code(Conflict));
    let _ = shop.undo(event, &["--yes", "--skip-conflicts"]).ok();
    assert_eq!(
        shop.sql("SELECT * FROM users WHERE price <> 1 AND id <> 7000"),
        "70|New|0"
    );
}

#[test]
fn a_new_row_with_the_key_of_a_deleted_one_is_a_conflict() {
    let shop = Shop::start(USERS);
    let event = &shop.accident("UPDATE users SET price = 0");
    shop.sql("UPDATE users SET name = 'Edited' WHERE id IN (70, 80)");
    shop.sql("DELETE FROM users WHERE id IN (70, 90)");
    shop.sql("INSERT INTO users VALUES (70, 'New', 0)");
    shop.world.archive_all();
    let _ = shop.undo(event, &["--yes"]).expect_code(code(Conflict));
    let _ = shop.undo(event, &["--yes", "--skip-conflicts"]).ok();
    assert_eq!(shop.sql("SELECT * FROM users WHERE price <> 1"), "70|New|0");
}

#[test]
fn a_conversion_in_batches_of_a_renamed_and_emptied_table_needs_a_decision() {
    let shop = Shop::start(USERS);
    let event = &shop.accident("TRUNCATE users");
    shop.sql("INSERT INTO users SELECT n, 'New', 2 FROM generate_series(4001, 4004) n");
    shop.sql("ALTER TABLE users RENAME TO people");
    for half in 0..2 {
        shop.sql(&format!(
            "UPDATE people SET price = price * 100 WHERE id % 2 = {half}"
        ));
    }
    shop.world.archive_all();
    let refusal = shop.undo(event, &["--yes"]).expect_code(code(Unsupported));
    assert!(
        refusal.stderr.contains("--convert public.users.price"),
        "{refusal:?}"
    );
    assert_eq!(shop.sql("SELECT count(*) FROM people"), "4");
}

#[test]
fn a_last_batch_whose_only_row_moved_before_the_backup_needs_a_decision() {
    let shop = Shop::start(&format!(
        "{USERS} UPDATE users SET name = 'Moved' WHERE id = 2001"
    ));
    shop.sql(
        "BEGIN; UPDATE users SET price = 0 WHERE id <= 1000; COMMIT;
        BEGIN; UPDATE users SET price = 0 WHERE id BETWEEN 1001 AND 2000; COMMIT;
        BEGIN; UPDATE users SET price = 0 WHERE id = 2001; COMMIT",
    );
    let items = shop.events(&["--all"]);
    let event = items[0]["id"].as_str().unwrap();
    let last = items[2]["id"].as_str().unwrap();
    assert_stops(&shop, event, &format!("--include {last}"));
    let _ = shop.undo(event, &["--yes", "--include", last]).ok();
    assert_eq!(shop.sql("SELECT DISTINCT price FROM users"), "1");
}

/// Runs three batches, and asserts that the undo of the first two asks for the third.
fn assert_asks_for_last_batch(shop: &Shop, batches: [&str; 3]) {
    let rows = shop.rows(&["users"]);
    shop.sql(&batches.map(|batch| format!("BEGIN; {batch}; COMMIT;")).concat());
    let items = shop.events(&["--all"]);
    let event = items[0]["id"].as_str().unwrap();
    let last = items[2]["id"].as_str().unwrap();
    assert_stops(shop, event, &format!("--include {last}"));
    let _ = shop.undo(event, &["--yes", "--include", last]).ok();
    assert!(shop.rows(&["users"]) == rows);
}

#[test]
fn a_last_batch_with_scattered_keys_needs_a_decision() {
    assert_asks_for_last_batch(
        &Shop::start(USERS),
        [
            "DELETE FROM users WHERE id <= 1000",
            "DELETE FROM users WHERE id BETWEEN 1001 AND 2000",
            "DELETE FROM users WHERE id IN (2500, 2700, 2900)",
        ],
    );
}

#[test]
fn a_last_batch_of_one_row_with_a_key_named_place_needs_a_decision() {
    let shop = Shop::start(&format!(
        "{USERS} UPDATE users SET name = 'Moved' WHERE id = 2001; ALTER TABLE users RENAME id TO place"
    ));
    assert_asks_for_last_batch(
        &shop,
        [
            "UPDATE users SET price = 0 WHERE place <= 1000",
            "UPDATE users SET price = 0 WHERE place BETWEEN 1001 AND 2000",
            "UPDATE users SET price = 0 WHERE place = 2001",
        ],
    );
}

#[test]
fn a_last_batch_of_one_row_with_a_key_of_a_domain_needs_a_decision() {
    let shop = Shop::start(&format!(
        "CREATE DOMAIN user_id AS int; {} UPDATE users SET name = 'Moved' WHERE id = 2001",
        USERS.replace("id int", "id user_id")
    ));
    assert_asks_for_last_batch(
        &shop,
        [
            "UPDATE users SET price = 0 WHERE id <= 1000",
            "UPDATE users SET price = 0 WHERE id BETWEEN 1001 AND 2000",
            "UPDATE users SET price = 0 WHERE id = 2001",
        ],
    );
}
