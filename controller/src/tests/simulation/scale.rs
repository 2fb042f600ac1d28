//! Measures the controller's part of a takeover, a collection, a health check and a backup in a large installation.
//!
//! At full size, it has 200 hosts, 50 streams, 250,000 roots and 1.2 million tiny packs.

use super::{
    DAY_MS,
    host::{FILE_LEN, Host, range_entry},
    installation::Installation,
    setting,
    store::SimulatedStore,
};
use crate::{
    catalog::{Actor, Command, NewFile},
    data::fixture::Packer,
    storage::gc::{GenuineRoot, Takeover},
};
use holdfast_repo::{Link, Root, RootClear};
use holdfast_store::{Area, ObjectName};
use std::time::{Duration, Instant};

/// One host in this many has a stream.
const HOSTS_PER_STREAM: usize = 4;

struct Size {
    hosts: usize,
    snapshots_per_host: u64,
    pages_per_stream: u64,
    packs_per_snapshot: u64,
}

/// The numbers of requests.
struct Costs {
    objects: u64,
    takeover: u64,
    idle_collection: u64,
    backup: u64,
}

/// Writes the history of one source to the store, as an earlier controller would have left it.
fn generate(
    installation: &Installation,
    host: &Host,
    source: &str,
    count: u64,
    packs: u64,
) -> Vec<GenuineRoot> {
    let (store, mut roots) = (&installation.stores[0], Vec::<GenuineRoot>::new());
    let mut packer = Packer::new(host.vault);
    let save = |packer: &mut Packer| {
        let (id, bytes) = packer.take();
        store.insert(ObjectName::pack(&id), bytes);
    };
    for sequence in 1..=count {
        let mut files: Vec<Link> = Vec::new();
        for pack in 0..packs {
            if pack > 0 {
                save(&mut packer);
            }
            files.push(packer.data(&format!("{source} {sequence} {pack}"), 16));
        }
        let top = packer.node(&files);
        save(&mut packer);
        let at = installation.now() - (count - sequence) * 60_000;
        let clear = RootClear {
            previous: roots.last().map_or([0; 32], |root| root.hash),
            ..host.header(source, sequence, at)
        };
        let file = clear.is_journal.then(|| NewFile {
            name: range_entry(sequence, at),
            len: FILE_LEN as u64,
            content: top.id.0,
            written_at: at,
        });
        let (id, bytes) = (clear.snapshot, host.sign(clear, top));
        roots.push(GenuineRoot {
            vault: host.vault,
            id,
            hash: Root::hash(&bytes),
            is_postgres: false,
            kind: None,
            paths: Vec::new(),
            files: Vec::from_iter(file),
        });
        store.insert(ObjectName::root(&host.vault, &id), bytes);
    }
    roots
}

/// A figure of `/proc/self/status`, in MiB.
fn memory(field: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with(field)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1024
}

async fn measure<T>(store: &SimulatedStore, name: &str, work: impl Future<Output = T>) -> (T, u64) {
    let started = Instant::now();
    let (result, requests) = store.count(work).await;
    println!(
        "{name}: {:.2?}, {requests} requests, peak memory {} MiB",
        started.elapsed(),
        memory("VmHWM")
    );
    (result, requests)
}

fn run(size: &Size, latency: Duration) -> Costs {
    let installation = Installation::new(&[]);
    let (store, mut takeover, mut oldest) = (&installation.stores[0], Takeover::default(), Vec::new());
    let mut hosts: Vec<_> = (0..size.hosts)
        .map(|number| Host::new(number, number.is_multiple_of(HOSTS_PER_STREAM)))
        .collect();
    for host in &hosts {
        let snapshots = generate(
            &installation,
            host,
            "files",
            size.snapshots_per_host,
            size.packs_per_snapshot,
        );
        oldest.extend(
            snapshots[..snapshots.len().div_ceil(100)]
                .iter()
                .map(|root| root.id),
        );
        takeover.roots.extend(snapshots);
        if host.has_logs {
            takeover
                .roots
                .extend(generate(&installation, host, "logs", size.pages_per_stream, 1));
        }
    }
    let (roots, packs) = (
        takeover.roots.len() as u64,
        store.state().area(Area::Packs).len() as u64,
    );
    println!(
        "{roots} roots and {packs} packs; {} MiB of memory before the controller starts",
        memory("VmRSS")
    );
    store.state().latency = latency;
    installation.run(async |controller| {
        for host in &mut hosts {
            host.join(controller).await;
        }
        let health = &controller.parts.health;
        let (imported, takeover) = measure(
            store,
            "takeover",
            health.maintenance.take_over(Actor::System, takeover),
        )
        .await;
        let imported = imported.unwrap();
        assert_eq!(
            imported.snapshots + imported.pages,
            roots,
            "{:?}",
            imported.reasons
        );
        for name in ["first status", "status"] {
            measure(store, name, health.look()).await.0.unwrap();
        }
        // A real collection would merge the tiny packs, and leave a small store. A dry run marks and plans as it does.
        let dry_run = holdfast_proto::v1::GcRequest {
            dry_run: true,
            ..Default::default()
        };
        let plan = || health.maintenance.gc(Actor::System, None, &dry_run);
        measure(store, "first plan of a collection", plan())
            .await
            .0
            .unwrap();
        let (_, idle_collection) = measure(store, "plan without a change", plan()).await;
        for snapshot in &oldest {
            controller
                .propose(Command::DeleteSnapshot {
                    snapshot: *snapshot,
                    undo_ms: 0,
                })
                .await;
        }
        controller.advance(DAY_MS);
        let (planned, _) = measure(store, "plan after a change of 1%", plan()).await;
        assert_eq!(
            planned.unwrap().packs_deleted,
            oldest.len() as u64 * size.packs_per_snapshot
        );
        let mut backup = 0;
        // The first few backups each cause a catalog backup.
        for _ in 0..6 {
            let work = async {
                hosts[0].back_up(controller).await;
                controller.parts.catalog_backups.update(false).await.unwrap();
            };
            backup = measure(store, "backup", work).await.1;
        }
        Costs {
            objects: roots + packs,
            takeover,
            idle_collection,
            backup,
        }
    })
}

#[test]
fn maintenance_makes_few_requests_for_each_object() {
    let costs = run(
        &Size {
            hosts: 2,
            snapshots_per_host: 30,
            pages_per_stream: 40,
            packs_per_snapshot: 10,
        },
        Duration::ZERO,
    );
    assert!(costs.takeover < 2 * costs.objects);
    assert!(costs.idle_collection < costs.objects / 20);
    assert!(costs.backup <= 15);
}

/// `HOLDFAST_BENCH_HOSTS=200` selects the full size.
#[test]
#[ignore = "a benchmark"]
fn maintenance_of_a_large_bucket_is_timed() {
    let hosts = setting("HOLDFAST_BENCH_HOSTS").unwrap_or(20) as usize;
    run(
        &Size {
            hosts,
            snapshots_per_host: 250,
            pages_per_stream: 4000,
            packs_per_snapshot: 20,
        },
        Duration::from_millis(30),
    );
}
