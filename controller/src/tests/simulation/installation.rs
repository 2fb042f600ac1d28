//! The disks and stores of a simulated installation, and its controller between a start and a shutdown.

use super::{DAY_MS, store::SimulatedStore};
use crate::{
    catalog::{Actor, CatalogView, Command, Queries as _, Reply, model::ReplicaChange},
    cluster,
    config::Config,
    data::fixture::name,
    duty::run_step,
    raft::Catalog,
    serve::{Components, assemble},
    startup::check::tests::create_identity,
    storage::replicas::Reconciler,
};
use holdfast_core::{Clock as _, ManualClock, SystemClock, UnixMillis};
use holdfast_store::Store;
use serde_json::json;
use std::{sync::Arc, time::Duration};
use tempfile::TempDir;

/// The rules of the policy that every source has.
pub const KEEP_DAILY: usize = 7;
pub const KEEP_MONTHLY: usize = 2;
pub const RECOVERY_DAYS: u64 = 5;
pub const POLICY: &str = "nightly";
/// Work that needs more steps or rounds than this is assumed never to finish.
const STEPS_MAX: usize = 20_000;

/// What survives a shutdown.
pub struct Installation {
    _dir: TempDir,
    pub config: Config,
    pub clock: Arc<ManualClock>,
    /// The primary store, then the secondary ones.
    pub stores: Vec<SimulatedStore>,
}

/// A running controller.
pub struct Controller {
    pub catalog: Catalog,
    pub parts: Components,
    clock: Arc<ManualClock>,
    reconcilers: Vec<(Reconciler, Arc<dyn Store>)>,
}

/// The number of days in which a store is configured to be reread.
pub fn scrub_days(store: &SimulatedStore) -> u64 {
    if store.name == "cloud" { 40 } else { 30 }
}

impl Installation {
    /// The secondary store `cloud` is configured as a bucket, and any other as a directory.
    pub fn new(secondary: &[&'static str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let text = format!(
            "data_dir = '{0}/data'\nidentity_dir = '{0}/identity'\n[node]\nid = 1\nlisten = '127.0.0.1:0'\n[[store]]\npath = '{0}/store'\nreserve = '1MiB'\n",
            dir.path().display()
        );
        let config: Config = toml::from_str(&text).unwrap();
        create_identity(&config.identity_dir);
        std::fs::create_dir(&config.data_dir).unwrap();
        // Certificates and IDs follow the real clock, so the simulation starts near it.
        let clock = Arc::new(ManualClock::new(SystemClock.wall().next_multiple_of(DAY_MS)));
        let names = ["primary"].iter().chain(secondary);
        let stores = names.map(|name| SimulatedStore::new(name, &clock)).collect();
        Self {
            _dir: dir,
            config,
            clock,
            stores,
        }
    }

    pub fn now(&self) -> UnixMillis {
        self.clock.wall()
    }

    /// Starts the controller, runs `work`, and shuts down. Dropping the runtime ends all tasks, as an exit would.
    pub fn run<T>(&self, work: impl AsyncFnOnce(&mut Controller) -> T) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let primary = Arc::new(self.stores[0].clone());
            let (node, _listener, member) = cluster::open(&self.config, self.clock.clone(), Some(primary))
                .await
                .unwrap();
            let catalog = node.catalog().clone();
            if catalog.read().await.unwrap().stores().unwrap().is_empty() {
                for command in self.initial_commands() {
                    catalog.propose(Actor::System, None, command).await.unwrap();
                }
            }
            let (parts, mut reconcilers) = (assemble(&member, &catalog).await.unwrap(), Vec::new());
            tokio::spawn(parts.verify.clone().examine_suspected(Default::default()));
            for store in &self.stores[1..] {
                let store: Arc<dyn Store> = Arc::new(store.clone());
                reconcilers.push((parts.health.sites.reconciler_with(&store).await, store));
            }
            let result = Box::pin(work(&mut Controller {
                catalog,
                parts,
                clock: self.clock.clone(),
                reconcilers,
            }))
            .await;
            node.shutdown().await;
            result
        })
    }

    fn initial_commands(&self) -> Vec<Command> {
        let mut commands = vec![Command::AddStore {
            store: self.stores[0].id(),
            site: name("primary"),
            path: "memory".into(),
        }];
        for store in &self.stores[1..] {
            let path = self.config.data_dir.join(store.name);
            let mut document =
                json!({"kind": "Store", "name": store.name, "site": store.name, "location": path});
            if store.name == "cloud" {
                (document["location"], document["credentials"]) =
                    (json!("s3://simulated/cloud"), json!(path));
                (document["scrub_period"], document["scrub_share"]) = (json!("10d"), json!("25%"));
            }
            commands.push(Command::Replica(ReplicaChange::Put {
                name: name(store.name),
                id: store.id(),
                document: document.to_string(),
            }));
        }
        let sites: Vec<_> = self.stores[1..].iter().map(|store| store.name).collect();
        let keep =
            json!({"daily": KEEP_DAILY, "monthly": KEEP_MONTHLY, "recovery": format!("{RECOVERY_DAYS}d")});
        let policy = json!({"kind": "Policy", "name": POLICY, "schedule": "0 1 * * *", "time_zone": "UTC", "keep": keep, "sites": sites});
        commands.push(Command::PutPolicy {
            name: name(POLICY),
            document: policy.to_string(),
            time_zone: "UTC".into(),
        });
        commands
    }
}

impl Controller {
    pub fn view(&self) -> CatalogView {
        self.catalog.view()
    }

    pub async fn propose(&self, command: Command) -> Reply {
        self.catalog.propose(Actor::System, None, command).await.unwrap()
    }

    pub fn advance(&self, millis: u64) {
        self.clock.advance(Duration::from_millis(millis));
    }

    /// Steps the duties whose names are selected. A scrub continues until it is idle. Failures appear in the health
    /// report.
    pub async fn run_duties(&mut self, is_selected: impl Fn(&str) -> bool) {
        for duty in self
            .parts
            .duties
            .iter_mut()
            .filter(|duty| is_selected(duty.name()))
        {
            let mut steps = 0;
            while let Some(Ok(next)) = run_step(&mut **duty, &self.catalog, &self.parts.health.board).await
                && duty.name().ends_with("scrub")
                && next.pause < Duration::from_secs(1)
            {
                steps += 1;
                assert!(steps < STEPS_MAX, "the duty {} never pauses", duty.name());
            }
        }
    }

    /// Runs the rounds of each reconciler until one fails or does nothing.
    pub async fn reconcile(&mut self) {
        for (reconciler, _) in &mut self.reconcilers {
            for round in 1.. {
                self.clock.advance(Duration::from_millis(1));
                let index = self.catalog.view().applied_index();
                if reconciler.run_round(&self.parts.verify).await.is_err()
                    || (reconciler.is_idle() && index == self.catalog.view().applied_index())
                {
                    break;
                }
                assert!(round < STEPS_MAX, "a reconciler never finishes");
            }
        }
    }
}
