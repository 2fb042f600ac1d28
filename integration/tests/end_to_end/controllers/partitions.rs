//! Partitions and pauses while garbage collection runs: the catalog stays linearizable, and a deposed leader deletes nothing.
//! Needs root, because each controller runs in its own network namespace.

use super::{
    DAY, admin_tls, assert_nothing_was_repaired, assert_verifies,
    network::{self, set_link},
    objects,
};
use holdfast_integration::{
    scenario::{AGENT, Scenario},
    seed, wait,
};
use holdfast_net::client::{ClientTls, ConnectOptions, connect};
use holdfast_proto::v1::{self, control_service_client::ControlServiceClient};
use porcupine_rs::{CheckResult, Model, Operation};
use std::{
    collections::HashSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_INTERVAL: Duration = Duration::from_millis(100);
/// The source that serves as a read/write register for the linearizability check. Its root directory `/N` encodes the
/// value N, and the value is 0 until the source exists.
const REGISTER: &str = "register";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Access {
    Read(u64),
    Write(u64),
}

#[derive(Debug, Clone)]
struct Register;

impl Model for Register {
    type State = u64;
    type Op = Access;
    type Metadata = ();

    fn init() -> u64 {
        0
    }

    fn step(state: &u64, access: &Access) -> (bool, u64) {
        match *access {
            Access::Read(value) => (value == *state, *state),
            Access::Write(value) => (true, value),
        }
    }
}

/// The operations of all clients, with their call and return times.
struct History {
    started: Instant,
    last_value: AtomicU64,
    /// The highest value whose write was acknowledged.
    acknowledged: AtomicU64,
    operations: Mutex<Vec<Operation<Register>>>,
}

impl History {
    fn now(&self) -> i64 {
        self.started.elapsed().as_micros() as i64
    }

    fn record(&self, op: Access, call_time: i64, return_time: i64) -> usize {
        let mut operations = self.operations.lock().unwrap();
        operations.push(Operation {
            client_id: None,
            call_time,
            return_time,
            op,
            metadata: None,
        });
        operations.len() - 1
    }

    /// Loops forever, either writing or reading the register. It connects only to the member at `address`, even while
    /// that member is cut off.
    async fn run_client(self: Arc<Self>, address: String, tls: ClientTls, is_writer: bool) {
        let options = ConnectOptions {
            call_timeout: Some(CALL_TIMEOUT),
            ..ConnectOptions::default()
        };
        let mut control = ControlServiceClient::new(connect(&[address], &tls, &options).await.unwrap());
        let register = Some(v1::SourceRef {
            agent: AGENT.into(),
            source: REGISTER.into(),
        });
        loop {
            tokio::time::sleep(CALL_INTERVAL * if is_writer { 3 } else { 1 }).await;
            let called = self.now();
            if is_writer {
                let value = self.last_value.fetch_add(1, Ordering::SeqCst) + 1;
                // A write that gets no response may take effect at any later time.
                let index = self.record(Access::Write(value), called, i64::MAX);
                let files = Some(v1::FilesSpec {
                    roots: vec![format!("/{value}")],
                    ..Default::default()
                });
                let request = v1::PutSourceRequest {
                    r#ref: register.clone(),
                    document: "{}".into(),
                    files,
                    policy: "none".into(),
                    ..Default::default()
                };
                if control.put_source(request).await.is_ok() {
                    self.operations.lock().unwrap()[index].return_time = self.now();
                    self.acknowledged.fetch_max(value, Ordering::SeqCst);
                }
            } else if let Ok(answer) = control.list_sources(v1::ListRequest::default()).await {
                let found = answer
                    .into_inner()
                    .sources
                    .into_iter()
                    .find(|source| source.r#ref == register);
                self.record(
                    Access::Read(
                        found.map_or(0, |source| source.files.unwrap().roots[0][1..].parse().unwrap()),
                    ),
                    called,
                    self.now(),
                );
            }
        }
    }

    /// Waits until a write that started after this call is acknowledged.
    fn wait_for_writes(&self) {
        let wanted = self.last_value.load(Ordering::SeqCst) + 5;
        wait::until("the majority to accept writes", || {
            (self.acknowledged.load(Ordering::SeqCst) > wanted).then_some(())
        });
    }

    fn assert_linearizable(&self) {
        let mut operations = self.operations.lock().unwrap().clone();
        // An unanswered write that nobody read constrains nothing, and only slows the search down.
        let seen: HashSet<Access> = operations.iter().map(|operation| operation.op).collect();
        operations.retain(|operation| match operation.op {
            Access::Write(value) if operation.return_time == i64::MAX => seen.contains(&Access::Read(value)),
            _ => true,
        });
        println!("checking {} operations", operations.len());
        assert!(
            seen.iter()
                .filter(|access| matches!(access, Access::Read(_)))
                .count()
                > 5
        );
        assert_eq!(
            porcupine_rs::check_operations_timeout(&operations, wait::TIMEOUT),
            CheckResult::Ok,
            "not linearizable"
        );
    }
}

#[test]
fn the_catalog_is_linearizable_and_a_deposed_leader_deletes_nothing() {
    if network::reran_in_namespace("controllers::partitions::") {
        return;
    }
    let (cluster, members) = network::start(|_| {});
    let mut scenario = Scenario::on(cluster, seed::of_run("partitions"), 200);
    let history = Arc::new(History {
        started: Instant::now(),
        last_value: 0.into(),
        acknowledged: 0.into(),
        operations: Mutex::default(),
    });
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for member in members.all.values() {
        for is_writer in [false, true] {
            runtime.spawn(Arc::clone(&history).run_client(
                member.address.clone(),
                admin_tls(&scenario.cluster),
                is_writer,
            ));
        }
    }
    scenario.backup();
    for round in 0..seed::kill_rounds(2, 4, 16) as u64 {
        scenario.rewrite_blob(2 << 20);
        let garbage = scenario.backup();
        scenario.forget(&garbage);
        let cluster = &scenario.cluster;
        let _ = cluster.ctl(["snapshot", "delete", &garbage]).ok();
        cluster.set_clock_ahead((round + 1) * 2 * DAY);
        // A new leader postpones automatic garbage collection, which would compete with the run below.
        wait::until("a handover", || {
            (cluster.ctl(["cluster", "transfer-leader"]).code == 0).then_some(())
        });

        // The fault begins after garbage collection is authorised, and before it deletes anything.
        let leader = cluster.wait_in_sync();
        let (process, others) = (members.process(&leader), members.except(&leader));
        let objects_of = |name: &String| objects(&members.all[name].store_dir);
        let before = objects_of(&leader);
        let mark = process.mark();
        let gc = cluster.ctl_in_background(&["gc", "--ignore-undo-period"]);
        while !gc.is_finished()
            && process
                .wait_for_line(mark, CALL_INTERVAL, |line| line.contains("gc-mark"))
                .is_none()
        {}
        process.suspend();
        // The links to cut, by round: all links of the leader; none, but the leader stays suspended; the links towards
        // the leader; both directions between the leader and one follower.
        let links = match round % 4 {
            0 => vec![
                (&leader, &others[0]),
                (&leader, &others[1]),
                (&others[0], &leader),
                (&others[1], &leader),
            ],
            1 => Vec::new(),
            2 => vec![(&others[0], &leader), (&others[1], &leader)],
            _ => vec![(&leader, &others[0]), (&others[0], &leader)],
        };
        links.iter().for_each(|(from, to)| set_link(from, to, false));
        if !links.is_empty() {
            process.resume();
        }
        history.wait_for_writes();
        // Followers apply a committed deletion shortly after the leader. An uncommitted one never reaches them.
        let deleted = &before - &objects_of(&leader);
        wait::until("the majority to confirm the old leader's deletions", || {
            (others.iter().any(|name| objects_of(name).is_disjoint(&deleted))).then_some(())
        });
        links.iter().for_each(|(from, to)| set_link(from, to, true));
        process.resume();
        println!(
            "{round}: {} links cut; {} objects deleted; gc exited with {}",
            links.len(),
            deleted.len(),
            gc.join().unwrap().code
        );
        cluster.wait_in_sync();
        assert_nothing_was_repaired(cluster);
    }
    drop(runtime);
    history.assert_linearizable();
    scenario.cluster.wait_equal_catalogs();
    scenario.backup();
    assert_verifies(&scenario.cluster);
    scenario.assert_all_restore();
}
