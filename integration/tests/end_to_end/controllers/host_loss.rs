//! With synchronous streaming, every acknowledged commit survives the loss of the database host, even together with the leader.

mod segment_ends;

use holdfast_integration::{
    harness::{
        Cluster, Members, Output, Server,
        archiving::{self, AGENT, SOURCE},
        entries,
    },
    seed::{self, Rng},
    wait,
};
use std::{collections::BTreeSet, fs, path::Path, process::Command, thread, time::Duration};

const CLIENTS: u64 = 8;
/// More than a client can commit in one round.
const COMMITS_MAX: u64 = 20_000;
const ACCOUNTS: u64 = 1000;

#[test]
fn every_acknowledged_commit_survives_the_loss_of_the_host() {
    let mut rng = Rng::new(seed::of_run("host_loss"));
    let base = Server::base();
    let mut cluster = Cluster::start();
    let mut members = Members::three(&mut cluster);
    // With small WAL segments, a kill often happens while a segment is being archived.
    let programs = Path::new("/usr/lib/postgresql/15/bin");
    let mut server = Server::init_with(base.path(), "main", programs, &["--wal-segsize=1"]);
    server.start();
    create_tables(&server);
    // A restored server has no replication slot until its new agent connects, so it must retain WAL by itself.
    server.execute("ALTER SYSTEM SET wal_keep_size = '256MB'");
    let _ = archiving::attach(&mut cluster, &server, base.path());
    restart_synchronous(&mut server);
    cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true, streaming: sync}}\n"
    ));
    wait_synchronous(&server);
    assert_eq!(server.query("SHOW archive_mode"), "off");
    wait::until("a backup", || (cluster.backup(SOURCE).code == 0).then_some(()));
    let snapshot = cluster.snapshots(SOURCE).remove(0);

    // Each round runs on the server that the previous round restored, whose timeline begins in an unfinished segment.
    let (rounds, mut acknowledged) = (seed::count(2, 30) as u64, BTreeSet::new());
    for round in 0..rounds {
        let leader = cluster.wait_in_sync();
        let lost_leader = (round % 3 == 1).then_some(leader.as_str());
        let (logs, first_id) = (
            base.path().join(format!("pgbench{round}")),
            round * CLIENTS * COMMITS_MAX,
        );
        let load = pgbench(&server, &logs, first_id, &mut rng);
        let before = acknowledged.len();
        thread::scope(|scope| {
            let commits_before = server.number("SELECT count(*) FROM commits");
            scope.spawn(move || Output::of(load));
            wait::until("commits", || {
                (server.number("SELECT count(*) FROM commits") > commits_before + 20).then_some(())
            });
            wait::pause_for(Duration::from_millis(rng.below(1500)));
            // Vary which of the three processes is killed first.
            let first = rng.index(3);
            for victim in (0..3).map(|step| (first + step) % 3) {
                match (victim, lost_leader) {
                    (0, _) => server.kill(),
                    (1, _) => cluster.kill_agent(AGENT),
                    (_, Some(leader)) => members.process(leader).kill(),
                    (_, None) => {}
                }
            }
        });
        acknowledged.extend(logged_commits(&logs, first_id));
        assert!(acknowledged.len() > before, "round {round} acknowledged nothing");
        remove(server.data());
        remove(&cluster.agent(AGENT).state_dir);
        if let Some(leader) = lost_leader {
            remove(&members.all[leader].data_dir);
            remove(&members.all[leader].store_dir);
        }

        // In some rounds, also check an offline restore from the current leader's store.
        if lost_leader.is_some() || round % 5 == 4 {
            let is_leader =
                |row: &serde_json::Value| row["role"] == "leader" && row["name"].as_str() != lost_leader;
            let rows = cluster.wait_for_members("led by a survivor", |rows| rows.iter().any(is_leader));
            let survivor = rows.iter().find(|row| is_leader(row)).unwrap();
            let store = &members.all[survivor["name"].as_str().unwrap()].store_dir;
            let from = store.to_str().unwrap();
            let recover = [
                "recover", "--kit", "kit.txt", "--from", from, &snapshot, "--latest",
            ];
            let copy = start_copy(&cluster, base.path(), "recovered", &recover);
            assert_contains_commits(&copy, &acknowledged, round);
            drop(copy);
            remove(&base.path().join("recovered"));
        }
        let mut restored = start_copy(&cluster, base.path(), "main", &["restore", SOURCE]);
        assert_contains_commits(&restored, &acknowledged, round);
        println!(
            "round {round}: all {} acknowledged commits restored; leader lost: {}",
            acknowledged.len(),
            lost_leader.is_some()
        );
        if round + 1 < rounds {
            if let Some(leader) = lost_leader {
                members.replace(&cluster, leader);
            }
            restored.execute("ALTER SYSTEM RESET holdfast.restored");
            restart_synchronous(&mut restored);
            server = restored;
            join_again(&mut cluster, server.data());
            wait_synchronous(&server);
        }
    }
}

fn create_tables(server: &Server) {
    server.execute(&format!(
        "CREATE TABLE accounts AS SELECT id, 0::bigint AS balance FROM generate_series(1, {ACCOUNTS}) id;
         ALTER TABLE accounts ADD PRIMARY KEY (id);
         CREATE TABLE commits (id bigint PRIMARY KEY, filler text)"
    ));
}

/// A pgbench command whose clients transfer money and insert a numbered row in each transaction. pgbench logs a
/// transaction once it is acknowledged.
fn pgbench(server: &Server, logs: &Path, first_id: u64, rng: &mut Rng) -> Command {
    let script = format!(
        "\\set count :count + 1
         \\set id {first_id} + :client_id * {COMMITS_MAX} + :count
         \\set payer random(1, {ACCOUNTS} - 1)
         \\set payee random(:payer + 1, {ACCOUNTS})
         \\set len random(0, 1800)
         WITH moved AS (UPDATE accounts SET balance = balance + CASE id WHEN :payer THEN -1 ELSE 1 END
             WHERE id IN (:payer, :payee)) INSERT INTO commits VALUES (:id, repeat('x', :len));
         \\if random(1, 500) = 1
         SELECT pg_switch_wal();
         \\endif\n"
    );
    Server::make_dir(logs);
    let path = logs.with_extension("sql");
    fs::write(&path, script).unwrap();
    let mut command = server.client("pgbench");
    command.args(["--no-vacuum", "--log", "--define=count=0"]).args([
        format!("--client={CLIENTS}"),
        format!("--transactions={COMMITS_MAX}"),
        format!("--random-seed={}", rng.below(1 << 31)),
        format!("--log-prefix={}/log", logs.display()),
        format!("--file={}", path.display()),
    ]);
    command
}

/// Returns the IDs of the committed transactions in pgbench's log. A line has the client's number, the transaction's
/// number, and the latency or "failed".
fn logged_commits(logs: &Path, first_id: u64) -> Vec<u64> {
    let text = fs::read_to_string(entries(logs).remove(0)).unwrap();
    let (mut counts, mut ids) = ([0; CLIENTS as usize], Vec::new());
    for line in text.lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        let client: usize = fields[0].parse().unwrap();
        counts[client] += 1;
        if fields[2].parse::<u64>().is_ok() {
            ids.push(first_id + client as u64 * COMMITS_MAX + counts[client]);
        }
    }
    ids
}

fn restart_synchronous(server: &mut Server) {
    server.execute("ALTER SYSTEM SET synchronous_standby_names = 'holdfast_db1_main'");
    server.stop();
    server.start();
}

fn wait_synchronous(server: &Server) {
    let query =
        "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync' AND flush_lsn IS NOT NULL";
    wait::until("synchronous streaming", || {
        (server.number(query) == 1).then_some(())
    });
}

/// Replaces the agent with one that has the same configuration and no state.
fn join_again(cluster: &mut Cluster, data: &Path) {
    let (config, token) = (
        cluster.agent(AGENT).config.clone(),
        cluster.dir().join("again.token"),
    );
    let text = fs::read_to_string(&config).unwrap();
    fs::remove_file(&config).unwrap();
    let _ = fs::remove_file(&token);
    let _ = cluster
        .ctl(["token", "create", AGENT, "--replace", "--out", "again.token"])
        .ok();
    cluster.rejoin_agent(AGENT, &token, &[data]);
    fs::write(&config, text).unwrap();
    cluster.start_agent(AGENT, None);
}

/// Runs the restore `command` into `base/name`, and returns the server that the command has started.
fn start_copy(cluster: &Cluster, base: &Path, name: &str, command: &[&str]) -> Server {
    let copy = Server::at(&base.join(name), &base.join(format!("{name}.socket"))).adopt();
    let (to, options) = (copy.data().to_str().unwrap(), copy.options());
    let _ = cluster
        .ctl([command, &["--to", to, "--start", "--server-options", &options]].concat())
        .ok();
    copy
}

fn assert_contains_commits(server: &Server, acknowledged: &BTreeSet<u64>, round: u64) {
    let ids = server.query("SELECT id FROM commits");
    let restored: BTreeSet<u64> = ids.lines().map(|id| id.parse().unwrap()).collect();
    let lost: Vec<_> = acknowledged.difference(&restored).collect();
    assert!(
        lost.is_empty(),
        "round {round} lost acknowledged commits: {lost:?}"
    );
    assert_eq!(
        server.number("SELECT sum(balance) FROM accounts"),
        0,
        "round {round}"
    );
}

/// Removes a directory, with retries: the children of a killed process may still write to it for a moment.
fn remove(dir: &Path) {
    wait::until("a directory to be removed", || {
        let _ = fs::remove_dir_all(dir);
        (!dir.exists()).then_some(())
    });
}
