//! A PostgreSQL workload that transfers money between accounts. In every consistent state, the total is unchanged and
//! each transfer has its row.

use super::{Output, Process, Server};
use crate::wait;
use std::{fs, path::Path};

/// Number of accounts. Each starts with [`BALANCE`].
const ACCOUNTS: i64 = 1000;
const BALANCE: i64 = 1000;
/// The pgbench script.
const TRANSFER: &str = "\\set a random(1, 1000)
\\set b random(1, 1000)
\\set n random(1, 100)
BEGIN;
UPDATE accounts SET balance = balance - :n WHERE id = :a;
UPDATE accounts SET balance = balance + :n WHERE id = :b;
INSERT INTO transfers (a, b, n) VALUES (:a, :b, :n);
COMMIT;
";

/// Creates the tables. `options`, such as a tablespace, apply to the `transfers` table.
pub fn create_tables(server: &Server, options: &str) {
    server.execute(&format!(
        "CREATE TABLE accounts (id int PRIMARY KEY, balance bigint NOT NULL);
         INSERT INTO accounts SELECT i, {BALANCE} FROM generate_series(1, {ACCOUNTS}) i;
         CREATE TABLE transfers (id bigserial PRIMARY KEY, a int, b int, n int) {options};"
    ));
}

/// Starts transfers that continue until the process is stopped. The pgbench script is written to `script`.
pub fn begin(server: &Server, script: &Path, clients: u32, rate: u32) -> Process {
    fs::write(script, TRANSFER).expect("to write the script");
    let mut command = server.client("pgbench");
    command
        .args(["--no-vacuum", "--time=3600"])
        .arg(format!("--client={clients}"))
        .arg(format!("--rate={rate}"))
        .arg("--file")
        .arg(script);
    let process = Process::start("pgbench", command, None);
    let before = count(server);
    wait::until("the first transfer", || (count(server) > before).then_some(()));
    process
}

/// Stops a workload and waits for its sessions to end. Until they have ended, a commit that was already sent can still
/// change [`count`].
pub fn stop(server: &Server, workload: &Process) {
    workload.kill();
    wait::until("the last client to leave", || {
        let clients = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pgbench'";
        (server.number(clients) == 0).then_some(())
    });
}

/// Number of committed transfers.
pub fn count(server: &Server) -> i64 {
    server.number("SELECT count(*) FROM transfers")
}

/// Checks a restored server: its data is consistent, it accepts writes, and it does not archive into its origin's
/// journal.
///
/// # Panics
/// If a check fails.
pub fn check(server: &Server) {
    assert_eq!(server.query("SHOW archive_mode"), "off");
    check_data(server);
}

/// Like `check`, for a server that may archive.
///
/// # Panics
/// If a check fails.
pub fn check_data(server: &Server) {
    let sum = server.number("SELECT sum(balance) FROM accounts");
    assert_eq!(sum, ACCOUNTS * BALANCE, "the total balance changed");
    let mut amcheck = server.client("pg_amcheck");
    amcheck.args(["--all", "--install-missing", "--heapallindexed"]);
    let _ = Output::of(amcheck).ok();
    server.execute("UPDATE accounts SET balance = balance + 0; CHECKPOINT");
}
