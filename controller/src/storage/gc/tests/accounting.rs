//! The measured sizes add up to the stored data, and a preview of retention equals what is then deleted.

use super::*;
use crate::{
    catalog::model::PolicyChange,
    data::fixture::{name, source},
    duties::Retention,
    duty::{Board, run_step},
    retention::preview::{Changes, preview},
};
use holdfast_core::{ChunkId, SourceRef};
use holdfast_policy::Policy;
use proptest::prelude::*;

const HOUR: Duration = Duration::from_secs(3600);
/// The number of directories from which the snapshots choose.
const DIRECTORIES: usize = 6;

/// The chunks that a snapshot or a journal page reaches.
type Chunks = HashSet<ChunkId>;

/// The snapshots of web1/data, and one journal page of web1/db in the same vault.
struct Stored {
    world: World,
    snapshots: HashMap<SnapshotId, Chunks>,
    page: Chunks,
}

impl Stored {
    /// Each backup has the hours since the previous one, and a bit mask of its directories.
    async fn new(backups: &[(u32, u8)], page_directory: usize) -> Self {
        let world = World::new().await;
        let mut packer = Packer::new(VAULT);
        let files: Vec<Link> = (0..=DIRECTORIES)
            .map(|n| packer.data(&format!("shared {n}"), 1000 + 100 * n))
            .collect();
        // A directory, followed by its files. Neighbouring directories share a file.
        let directories: Vec<[Link; 3]> = (0..DIRECTORIES)
            .map(|n| [packer.node(&files[n..n + 2]), files[n], files[n + 1]])
            .collect();
        let mut snapshots = HashMap::new();
        for (number, (hours, mask)) in backups.iter().enumerate() {
            world.clock.advance(HOUR * *hours);
            let mut links = vec![packer.data(&format!("own {number}"), 2000)];
            let mut chunks = Chunks::from([links[0].id]);
            for n in (0..DIRECTORIES).filter(|n| (mask >> n) & 1 == 1) {
                links.push(directories[n][0]);
                chunks.extend(directories[n].map(|link| link.id));
            }
            let top = packer.node(&links);
            chunks.insert(top.id);
            snapshots.insert(world.back_up(&[packer.take()], &[top.id]).await, chunks);
        }
        world.clock.advance(HOUR);
        let page = directories[page_directory].map(|link| link.id);
        let (opened, session) = world.open_journal().await;
        let root = world.page(&session, &opened, &page[..1]);
        world.append(&session, root, "000000010000000000000001").await;
        Self {
            world,
            snapshots,
            page: page.into(),
        }
    }

    fn chunks_of(&self, is_selected: impl Fn(&SnapshotId) -> bool) -> Chunks {
        let selected = self.snapshots.iter().filter(|(id, _)| is_selected(id));
        selected.flat_map(|(_, chunks)| chunks).copied().collect()
    }

    fn bytes(&self, chunks: &Chunks) -> u64 {
        let ids: Vec<ChunkId> = chunks.iter().copied().collect();
        let located = self.world.index.locate(VAULT, &ids).unwrap();
        located.iter().map(|locations| u64::from(locations[0].len)).sum()
    }

    async fn check_usage(&self) {
        let usage = self.world.gc.usage(&[VAULT]).await.unwrap();
        let database: SourceRef = "web1/db".parse().unwrap();
        let (files, database) = (usage[&source()], usage[&database]);
        let chunks = self.chunks_of(|_| true);
        assert_eq!(files.exclusive_bytes, self.bytes(&(&chunks - &self.page)));
        assert_eq!(database.exclusive_bytes, self.bytes(&(&self.page - &chunks)));
        assert_eq!((files.journal_bytes, database.snapshot_bytes), (0, 0));
        assert_eq!(database.recent_bytes, database.journal_bytes);

        // The rest of the store consists of unused blobs and the packs' own overhead.
        let used = &chunks | &self.page;
        assert_eq!(files.total_bytes() + database.total_bytes(), self.bytes(&used));
        let on_disk = |id: &PackId| self.world.pack_file(id).metadata().unwrap().len();
        let store_bytes: u64 = self.world.pack_ids().iter().map(on_disk).sum();
        assert_eq!(
            self.world.catalog.view().vault_use(VAULT).unwrap().bytes,
            store_bytes
        );
        assert!(self.bytes(&used) < store_bytes);
    }

    async fn check_preview(&self, keep: &str) {
        let world = &self.world;
        let view = world.catalog.view();
        let document = format!(r#"{{"kind":"Policy","name":"p","schedule":"@daily","keep":{keep}}}"#);
        let changes = Changes {
            policies: vec![Policy::from_json(&document).unwrap()],
            assignments: vec![(source(), PolicyChange::Is(name("p")))],
            groups: Vec::new(),
        };
        let affected = preview(&view, changes, world.catalog.both_clocks().unwrap()).unwrap();
        assert_eq!(affected.len(), 1);
        assert!(
            view.policy(&name("p")).unwrap().is_none(),
            "a preview changes nothing"
        );
        let previewed: HashSet<SnapshotId> = affected[&source()].roots().collect();
        let freed = world.gc.freed_bytes(previewed.clone()).await.unwrap();
        let freed: u64 = freed.values().sum();

        let put_policy = Command::PutPolicy {
            name: name("p"),
            document,
            time_zone: crate::policies::default_zone(&view).unwrap(),
        };
        world.propose(put_policy).await;
        let record = view.source(&source()).unwrap().unwrap();
        let assign = Command::put_source(&record, PolicyChange::Is(name("p")));
        world.propose(assign).await;
        world.clock.advance(2 * HOUR);
        let mut duty = Retention::default();
        for _ in 0..self.snapshots.len() {
            let step = run_step(&mut duty, &world.catalog, &Board::default()).await;
            step.unwrap().unwrap();
        }

        let is_deleted =
            |id: &SnapshotId| view.snapshot(*id).unwrap().unwrap().state == SnapshotState::Deleted;
        let deleted: HashSet<SnapshotId> = self.snapshots.keys().copied().filter(is_deleted).collect();
        assert_eq!(previewed, deleted);
        let retained = (self.snapshots.len() - deleted.len()) as u64;
        assert_eq!(affected[&source()].after.snapshots, retained);
        let needed = &self.chunks_of(|id| !deleted.contains(id)) | &self.page;
        assert_eq!(freed, self.bytes(&(&self.chunks_of(|_| true) - &needed)));
        let usage = world.gc.usage(&[VAULT]).await.unwrap();
        assert_eq!(usage[&source()].deleted_bytes, freed);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 8, max_shrink_iters: 32, ..ProptestConfig::default() })]

    #[test]
    fn the_preview_equals_what_is_deleted_and_the_sizes_add_up(
        backups in proptest::collection::vec((1..40_u32, any::<u8>()), 4..12),
        page_directory in 0..DIRECTORIES,
        (last, daily, at_least) in (1..4_u32, 0..4_u32, 1..4_u32),
    ) {
        let keep = format!(r#"{{"last":{last},"daily":{daily},"at_least":{at_least},"manual":true}}"#);
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let stored = Stored::new(&backups, page_directory).await;
            stored.check_usage().await;
            stored.check_preview(&keep).await;
            stored.check_usage().await;
        });
    }
}
