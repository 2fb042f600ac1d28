//! Tests the admission of locations as secondary stores and as the primary store, and the findings that it keeps.

use super::{buckets::bucket_document, *};
use holdfast_core::{ClusterId, StoreId, VaultId};
use holdfast_integration::{
    harness::{
        ObjectServer,
        exit_code::FINDINGS,
        http_mock::{Request, response, serve},
    },
    seed::Rng,
};
use holdfast_store::{Area, BucketStore, Claim, ObjectName, Store as _};
use std::sync::{Arc, Mutex};
use tokio::runtime::Runtime;

const RULE: &str = "<LifecycleConfiguration><Rule><ID>thirty-days</ID><Status>Enabled</Status>\
    <Expiration><Days>30</Days></Expiration></Rule></LifecycleConfiguration>";
const ANNOUNCEMENT: &str =
    "\r\nx-amz-expiration: expiry-date=\"Fri, 01 Jan 2100 00:00:00 GMT\", rule-id=\"thirty-days\"\r\n";
const DENIED: &str = "<Error><Code>AccessDenied</Code></Error>";
const TO_DIRECTORY: [&str; 5] = ["store", "migrate", "--to", "directory", "--wait"];
const OTHER_CLUSTER: ClusterId = ClusterId([7; 16]);

/// The behaviour of a proxy in front of the S3 server.
#[derive(Debug, Clone, Default)]
struct Habits {
    is_down: bool,
    is_full: bool,
    /// Whether root objects cannot be uploaded, so that no store catches up.
    refuses_roots: bool,
    body_max: Option<usize>,
    expires: bool,
    /// Whether a lifecycle rule shows only in the headers of packs.
    hides_rules: bool,
}

impl Habits {
    fn answer(&self, request: &Request, port: u16) -> Vec<u8> {
        let (target, len) = (request.target(), request.body.len());
        let asks_for_rules = target.contains("?lifecycle");
        // Keys that sign for the region `limited` cannot read the prefix `p`.
        let is_beyond_prefix = request.head.contains("/limited/s3/") && target.contains("/p/");
        if self.is_down {
            response(503, "")
        } else if self.is_full && len > 1000 {
            response(400, "<Error><Code>QuotaExceeded</Code></Error>")
        } else if self.body_max.is_some_and(|max| len > max) {
            response(413, "")
        } else if (asks_for_rules && self.hides_rules)
            || is_beyond_prefix
            || (self.refuses_roots && len > 0 && target.contains("/roots/"))
        {
            response(403, DENIED)
        } else if asks_for_rules && self.expires {
            response(200, RULE)
        } else if self.expires && request.method() != "GET" && target.contains("/packs/") {
            let answer = request.forward(port);
            String::from_utf8_lossy(&answer)
                .replacen("\r\n", ANNOUNCEMENT, 1)
                .into()
        } else {
            request.forward(port)
        }
    }
}

/// A cluster, and an S3 server that it reaches through a proxy.
struct World {
    scenario: Scenario,
    habits: Arc<Mutex<Habits>>,
    credentials: PathBuf,
    direct: PathBuf,
    runtime: Runtime,
    _server: ObjectServer,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Role {
    Primary,
    Secondary,
}

impl World {
    fn start(name: &str) -> Self {
        let (server, habits) = (ObjectServer::s3(), Arc::new(Mutex::new(Habits::default())));
        let (shared, port) = (Arc::clone(&habits), server.port);
        let proxy = serve(move |request| {
            let habits = shared.lock().unwrap().clone();
            habits.answer(&request, port)
        });
        Self {
            scenario: scenario(name),
            habits,
            credentials: server.credentials(proxy, ObjectServer::SECRET),
            direct: server.credentials(port, ObjectServer::SECRET),
            runtime: Runtime::new().unwrap(),
            _server: server,
        }
    }

    fn set(&self, habits: Habits) {
        *self.habits.lock().unwrap() = habits;
    }

    fn backup(&mut self) -> String {
        self.scenario.change();
        self.scenario.backup()
    }

    /// Runs the command that gives a location this role. A migration is awaited.
    fn assign(&self, role: Role, location: &str) -> Output {
        let (cluster, file) = (&self.scenario.cluster, self.credentials.to_str().unwrap());
        match role {
            Role::Primary => cluster.ctl([
                "store",
                "migrate",
                "--to",
                location,
                "--credentials",
                file,
                "--wait",
            ]),
            Role::Secondary => try_apply(cluster, &bucket_document(location, &self.credentials)),
        }
    }

    /// Waits until the store with this role has all backups.
    fn wait_until_filled(&self, role: Role) {
        if role == Role::Secondary {
            set_policy(&self.scenario, "sites: [standby]");
            wait_for_state(&self.scenario.cluster, "cloud", "ok");
        }
    }

    fn create(&self, location: &str, id: StoreId) -> BucketStore {
        let store = BucketStore::open_or_create(location, &self.direct, id, false);
        self.runtime.block_on(store).unwrap()
    }

    /// Copies a store's marker and backups, as a mirroring tool would.
    fn mirror(&self, from: &str, to: &str) -> BucketStore {
        let from = self
            .runtime
            .block_on(BucketStore::open(from, &self.direct))
            .unwrap();
        let to = self.create(to, from.id());
        self.runtime.block_on(async {
            for area in Area::ALL {
                for listed in from.list(area, None, usize::MAX).await.unwrap() {
                    // Catalog backups are superseded meanwhile.
                    if let Ok(bytes) = from.get(&listed.name, usize::MAX).await {
                        to.put(&listed.name, bytes).await.unwrap();
                    }
                }
            }
        });
        to
    }

    fn assert_recovers(&self, location: &str, id: &str) {
        let from = [location, "--credentials", self.direct.to_str().unwrap()];
        assert_recovers(&self.scenario, &from, id);
    }

    fn assert_refused(&self, role: Role, location: &str, reason: &str) -> String {
        let output = self.assign(role, location);
        assert!(output.code != 0 && output.stderr.contains(reason), "{output:?}");
        output.stderr
    }
}

/// What is wrong with a location, apart from the habits of its service.
#[derive(Debug)]
struct Case {
    role: Role,
    /// Whether the location is a copy of a store that already has the role.
    is_mirror: bool,
    is_stale: bool,
    is_foreign: bool,
    is_nested: bool,
    habits: Habits,
}

impl Case {
    fn draw(rng: &mut Rng, role: Role, chance: f64) -> Self {
        let is_stale = rng.chance(chance);
        Self {
            role,
            is_mirror: is_stale || rng.chance(chance),
            is_stale,
            is_foreign: rng.chance(chance),
            is_nested: rng.chance(chance),
            habits: Habits {
                is_full: rng.chance(chance),
                body_max: rng.chance(chance * 2.0).then(|| (1 + rng.index(40)) << 20),
                expires: rng.chance(chance),
                hides_rules: rng.chance(chance),
                ..Habits::default()
            },
        }
    }

    /// Whether a backup there would fail or could be lost. The source has a pack of 16 MiB.
    fn is_harmful(&self) -> bool {
        let is_limited = self.habits.body_max.is_some_and(|max| max <= 16 << 20);
        self.is_stale
            || self.is_foreign
            || self.is_nested
            || self.habits.is_full
            || self.habits.expires
            || is_limited
    }

    /// Prepares the location, and returns it.
    fn prepare(&self, world: &mut World, number: usize) -> String {
        let location = format!("s3://case{number}/outer/store");
        if self.is_nested {
            // A new store refuses a prefix with objects, so the outer one comes first.
            world.create(&format!("s3://case{number}/outer"), StoreId::generate());
        }
        let mut store = None;
        if self.is_mirror {
            let origin = format!("s3://origin{number}/store");
            let _ = world.assign(self.role, &origin).ok();
            world.wait_until_filled(self.role);
            store = Some(world.mirror(&origin, &location));
        }
        if self.is_stale {
            world.backup();
            world.wait_until_filled(self.role);
        }
        if self.is_foreign {
            let store = store.unwrap_or_else(|| world.create(&location, StoreId::generate()));
            let key = ObjectName::key(&VaultId::generate(), 0);
            let claim = Claim {
                counter: 99,
                generation: 1,
                tenure: 0,
                at: 0,
                cluster: OTHER_CLUSTER,
            };
            // The other cluster has backups there, or has only just made it its primary or secondary store.
            world.runtime.block_on(async {
                match (number / 2 % 3, self.is_mirror) {
                    (0, false) => drop(store.put(&key, "key".into()).await.unwrap()),
                    (1, false) => store.set_owner(OTHER_CLUSTER).await.unwrap(),
                    _ => store.put_claim(claim).await.unwrap(),
                }
            });
        }
        location
    }
}

#[test]
fn a_store_that_is_admitted_without_a_finding_restores_alone() {
    let (mut world, mut rng) = (
        World::start("admission"),
        Rng::new(seed::of_run("admission cases")),
    );
    world.scenario.rewrite_blob(17 << 20);
    world.scenario.backup();
    let (cases, mut clean) = (seed::count(5, 42), 0);
    for number in 0..cases {
        let role = [Role::Secondary, Role::Primary][number % 2];
        // The first location of each role is healthy.
        let case = Case::draw(&mut rng, role, if number < 2 { 0.0 } else { 0.17 });
        println!("{number}: {case:?}");
        let location = case.prepare(&mut world, number);
        world.set(case.habits.clone());
        let output = world.assign(role, &location);
        // `apply` warns of every change of a location.
        let notes = ["not tested: ", "at its present location"];
        let is_finding =
            |line: &str| line.starts_with("warning:") && !notes.iter().any(|note| line.contains(note));
        if output.code == 0 && !output.stderr.lines().any(is_finding) {
            assert!(!case.is_harmful(), "{output:?}");
            let id = world.backup();
            world.wait_until_filled(role);
            world.assert_recovers(&location, &id);
            clean += 1;
        } else {
            // The test object is somewhat larger than this source's packs.
            let is_tight = case.habits.body_max.is_some_and(|max| max < 32 << 20);
            assert!(case.is_harmful() || is_tight, "{output:?}");
        }
        world.set(Habits::default());
        let cluster = &world.scenario.cluster;
        let _ = cluster.ctl(TO_DIRECTORY).ok();
        let _ = cluster.ctl(["delete", "store", "cloud"]);
    }
    println!("{clean} of {cases} locations were admitted without a finding");
}

#[test]
fn outdated_copies_and_former_stores_are_not_relied_on() {
    let mut world = World::start("outdated");
    let _ = world.assign(Role::Secondary, "s3://far/p").ok();
    world.backup();
    world.wait_until_filled(Role::Secondary);
    world.mirror("s3://far/p", "s3://near/p");
    let newest = world.backup();
    world.wait_until_filled(Role::Secondary);

    // A secondary store that is offline right after its move is not assumed to have what the former address had.
    world.set(Habits {
        refuses_roots: true,
        ..Habits::default()
    });
    let moved = world.assign(Role::Secondary, "s3://near/p").ok();
    assert!(moved.stderr.contains("outdated copy"), "{moved:?}");
    world.set(Habits {
        is_down: true,
        ..Habits::default()
    });
    restart(&mut world.scenario.cluster);
    let row = wait_for_state(&world.scenario.cluster, "cloud", "away");
    assert_ne!(row["missing_objects"], 0, "{row}");
    world.set(Habits::default());
    world.wait_until_filled(Role::Secondary);
    world.assert_recovers("s3://near/p", &newest);

    // A store may move together with another one below it, but not into another one.
    world.create("s3://outer/p", StoreId::generate());
    world.mirror("s3://near/p", "s3://outer/p/inner");
    world.assert_refused(Role::Secondary, "s3://outer/p/inner", "is inside");
    world.mirror("s3://near/p", "s3://third/p");
    world.create("s3://third/p/archive", StoreId::generate());
    let moved = world.assign(Role::Secondary, "s3://third/p").ok();
    assert!(moved.stderr.contains("contains the store"), "{moved:?}");
    let _ = world.scenario.cluster.ctl(["delete", "store", "cloud"]).ok();

    let _ = world.assign(Role::Primary, "s3://first/p").ok();
    world.mirror("s3://first/p", "s3://second/p");
    world.backup();
    // Each remedy in the refusal works.
    let advice = world.assert_refused(Role::Primary, "s3://second/p", "outdated copy");
    assert!(advice.contains(&TO_DIRECTORY.join(" ")), "{advice}");
    world.mirror("s3://first/p", "s3://second/p");
    let _ = world.assign(Role::Primary, "s3://second/p").ok();
    let newest = world.backup();
    world.assert_recovers("s3://second/p", &newest);

    // The endpoint alone shows that a bucket is shared.
    let limited = world.credentials.with_file_name("limited.toml");
    fs::copy(&world.credentials, &limited).unwrap();
    let keys = fs::read_to_string(&limited).unwrap();
    fs::write(&limited, format!("{keys}region = 'limited'\n")).unwrap();
    let cluster = &world.scenario.cluster;
    let refused = try_apply(cluster, &bucket_document("s3://second/q", &limited));
    assert!(
        refused.code != 0 && refused.stderr.contains("own bucket"),
        "{refused:?}"
    );
    let refused = try_apply(cluster, &store_document("b", &cluster.store_dir()));
    assert!(
        refused.code != 0 && refused.stderr.contains("primary store"),
        "{refused:?}"
    );

    let _ = cluster.ctl(TO_DIRECTORY).ok();
    world.assert_refused(Role::Primary, "s3://second/p", "needs an empty prefix");
    world.assert_refused(Role::Secondary, "s3://second/p", "was a primary store");
}

#[test]
fn an_expiry_rule_outlasts_a_restart_and_an_outage_until_it_is_removed() {
    let mut world = World::start("expiry");
    let habits = |expires, is_down| Habits {
        expires,
        is_down,
        ..Habits::default()
    };
    world.set(habits(true, false));
    world.assert_refused(Role::Primary, "s3://main/p", "thirty-days");
    let added = world.assign(Role::Secondary, "s3://far/p").ok();
    assert!(added.stderr.contains("thirty-days"), "{added:?}");
    set_policy(&world.scenario, "sites: [standby]");
    let id = world.backup();
    let cluster = &world.scenario.cluster;
    wait::until("the copy", || {
        let row = wait_for_state(cluster, "cloud", "expiring");
        (row["missing_objects"] == 0).then_some(())
    });
    let report = cluster
        .ctl(["status", "--check", "-o", "json"])
        .expect_code(FINDINGS)
        .text();
    assert!(
        report.contains("thirty-days") && report.contains("no working store"),
        "{report}"
    );

    world.set(habits(false, true));
    restart(&mut world.scenario.cluster);
    let cluster = &world.scenario.cluster;
    let has_failed = |line: &str| line.contains("cannot examine a store");
    assert!(
        cluster
            .controller()
            .wait_for_line(0, wait::TIMEOUT, has_failed)
            .is_some()
    );
    assert!(status(cluster).contains("thirty-days"));
    world.set(habits(false, false));
    assert_eq!(
        wait_for_state(cluster, "cloud", "ok")["findings"],
        serde_json::json!([])
    );

    // A full store accepts other credentials, with which its backups can still be read.
    world.set(Habits {
        is_full: true,
        ..Habits::default()
    });
    let other = world.credentials.with_file_name("other.toml");
    fs::copy(&world.credentials, &other).unwrap();
    let changed = try_apply(cluster, &bucket_document("s3://far/p", &other)).ok();
    assert!(
        changed.stderr.contains("may not accept new backups"),
        "{changed:?}"
    );
    world.assert_recovers("s3://far/p", &id);
}
