//! Undos that depend on columns: loops among the application's updates, and migrations.

use super::Shop;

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
