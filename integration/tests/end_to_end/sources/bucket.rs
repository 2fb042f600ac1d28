//! Bucket sources, against S3 and Azure servers.

mod changes;
mod providers;
mod restores;

use crate::sources::{commands::random_bytes, redis::assert_reports};
use holdfast_integration::{
    harness::{Cluster, LockstepProxy, ObjectServer, Output, exit_code::PARTIAL, http_mock},
    seed,
};
use holdfast_store::{
    BucketStore,
    objects::{ObjectBucket, ObjectMetadata, RANGE_LEN},
};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};
use tokio::{runtime::Runtime, task::JoinSet};

pub(super) const SOURCE: &str = "web1/media";
/// The prefix of the source's objects in the server's bucket.
const PREFIX: &str = "media";

/// The content's hash and the metadata of each object, by key.
type Contents = BTreeMap<String, (blake3::Hash, ObjectMetadata)>;

/// An object server, and an agent that may back up [`PREFIX`] and restore into the prefix `copy`.
pub(super) struct Media {
    pub server: ObjectServer,
    runtime: Runtime,
    /// The credentials file of the agent.
    credentials: PathBuf,
    /// A credentials file that never uses a proxy.
    direct: PathBuf,
}

impl Media {
    pub fn start(cluster: &mut Cluster, server: ObjectServer) -> Self {
        let media = Self {
            direct: server.credentials(server.port, ObjectServer::SECRET),
            server,
            runtime: Runtime::new().unwrap(),
            credentials: cluster.dir().join("media.toml"),
        };
        // Creating a store creates the bucket. Its marker is outside the source's prefix.
        let (location, id) = (
            media.server.location("media-other"),
            holdfast_core::StoreId::generate(),
        );
        let create = BucketStore::open_or_create(&location, &media.direct, id, false);
        media.runtime.block_on(create).unwrap();
        media.connect_through(media.server.port);
        let section = |name: &str| {
            let (location, file) = (media.server.location(name), &media.credentials);
            format!("[bucket.{name}]\nlocation = {location:?}\ncredentials = {file:?}\n")
        };
        let sections = format!("{}{}allow_restore = true", section(PREFIX), section("copy"));
        cluster.add_agent_with("web1", None, &sections);
        media
    }

    /// Makes the agent's next jobs use this port.
    pub fn connect_through(&self, port: u16) {
        fs::copy(
            self.server.credentials(port, ObjectServer::SECRET),
            &self.credentials,
        )
        .unwrap();
    }

    /// Routes the agent's requests through `handler`, which also receives the server's port.
    pub fn intercept(&self, handler: impl Fn(&http_mock::Request, u16) -> Vec<u8> + Send + Sync + 'static) {
        let port = self.server.port;
        self.connect_through(http_mock::serve(move |request| handler(&request, port)));
    }

    /// Counts the agent's requests for objects, as opposed to listings.
    fn count_downloads(&self) -> Arc<AtomicUsize> {
        let count = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&count);
        self.intercept(move |request, port| {
            counter.fetch_add(usize::from(!is_listing(request)), Ordering::SeqCst);
            request.forward(port)
        });
        count
    }

    fn bucket(&self, prefix: &str) -> ObjectBucket {
        let location = self.server.location(prefix);
        self.runtime
            .block_on(ObjectBucket::new(&location, &self.direct))
            .unwrap()
    }

    pub fn put(&self, key: &str, content: impl Into<Vec<u8>>) {
        self.put_in(PREFIX, key, content, &ObjectMetadata::default());
    }

    fn put_in(&self, prefix: &str, key: &str, content: impl Into<Vec<u8>>, metadata: &ObjectMetadata) {
        let bucket = self.bucket(prefix);
        let put = bucket.put(key, metadata, content.into().into(), true);
        self.runtime.block_on(put).unwrap();
    }

    fn contents(&self, prefix: &str) -> Contents {
        let bucket = self.bucket(prefix);
        self.runtime.block_on(async {
            let (mut listing, mut contents) = (bucket.list(""), Contents::new());
            while let Some(page) = listing.next_page().await.unwrap() {
                for object in page {
                    let (download, mut hash) =
                        (bucket.download(&object).await.unwrap(), blake3::Hasher::new());
                    hash.update(&download.first);
                    for offset in (0..object.size).step_by(RANGE_LEN).skip(1) {
                        let range = bucket.download_range(&object.key, &download.info, offset);
                        hash.update(&range.await.unwrap());
                    }
                    contents.insert(object.key, (hash.finalize(), download.info.metadata));
                }
            }
            contents
        })
    }

    /// Restores the newest snapshot into a prefix, from this machine.
    fn restore_into(&self, cluster: &Cluster, prefix: &str, options: &[&str]) -> Output {
        let (location, file) = (self.server.location(prefix), self.direct.to_str().unwrap());
        let restore = ["restore", SOURCE, "--into", &location, "--into-credentials", file];
        cluster.ctl([&restore, options].concat())
    }
}

pub(super) fn setup(server: ObjectServer) -> (Cluster, Media) {
    let mut cluster = Cluster::start();
    let media = Media::start(&mut cluster, server);
    apply(&cluster, "{}");
    (cluster, media)
}

fn apply(cluster: &Cluster, settings: &str) {
    cluster.apply(&format!("kind: Source\nname: {SOURCE}\nbucket: {settings}\n"));
}

pub(super) fn is_listing(request: &http_mock::Request) -> bool {
    request.target().contains("prefix=")
}

/// Restores the newest snapshot to a new directory, and returns that.
fn restore_files(cluster: &Cluster, name: &str) -> PathBuf {
    let dir = cluster.dir().join(name);
    let newest = format!("{SOURCE}@{}", cluster.snapshots(SOURCE)[0]);
    let _ = cluster.restore(&newest, &dir).ok();
    dir.join("bucket")
}

fn names_in(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut names: Vec<_> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

fn metadata(owner: &str) -> ObjectMetadata {
    let map = |pairs: &[(&str, &str)]| pairs.iter().map(|(a, b)| ((*a).into(), (*b).into())).collect();
    ObjectMetadata {
        headers: map(&[
            ("content-type", "image/png"),
            ("content-encoding", "gzip"),
            ("content-language", "de"),
            ("cache-control", "max-age=60"),
            ("content-disposition", "attachment; filename=\"a  b.png\""),
        ]),
        metadata: map(&[("owner", owner), ("a1", "x"), ("a_b", "y")]),
    }
}

#[test]
fn unchanged_objects_are_not_downloaded() {
    let (cluster, media) = setup(ObjectServer::s3());
    // More than one page of a listing. With the long count, the listing is sorted on disk.
    let count = seed::count(1100, 100_000);
    let key = |number: usize| format!("{}/{number}", ["a", "a.b", "a/b"][number % 3]);
    let bucket = media.bucket(PREFIX);
    media.runtime.block_on(async {
        let mut uploads = JoinSet::new();
        for number in 0..count {
            let bucket = bucket.clone();
            uploads.spawn(async move {
                let (key, metadata) = (key(number), ObjectMetadata::default());
                bucket
                    .put(&key, &metadata, key.clone().into(), true)
                    .await
                    .unwrap();
            });
            if uploads.len() == 8 {
                uploads.join_next().await.unwrap().unwrap();
            }
        }
        uploads.join_all().await;
    });
    let back_up = || {
        let job = cluster.start_backup(SOURCE);
        let _ = cluster.ctl(["job", "watch", &job]).ok();
        cluster.job(&job)["stats"].clone()
    };
    assert_eq!(back_up()["files"], count);

    let downloads = media.count_downloads();
    let stats = back_up();
    println!("{count} unchanged objects: {downloads:?} downloads, {stats}");
    assert_eq!(downloads.load(Ordering::SeqCst), 0);
    assert_eq!(stats["files_unchanged"], count);

    // New content of the same size, new metadata with the same content, and a new object.
    media.put(&key(0), "new");
    media.put_in(PREFIX, &key(1), key(1), &metadata("ann"));
    media.put("new", "new");
    assert_eq!(back_up()["files"], count + 1);
    assert_eq!(downloads.load(Ordering::SeqCst), 3);
    let dir = restore_files(&cluster, "restored");
    assert_eq!(fs::read(dir.join(key(0))).unwrap(), b"new");
    for key in (1..count).map(key) {
        assert_eq!(fs::read_to_string(dir.join(&key)).unwrap(), key);
    }
}

#[test]
fn small_objects_are_backed_up_and_restored_in_few_round_trips() {
    let (cluster, media) = setup(ObjectServer::s3());
    // The objects need five rounds of 128 requests.
    for number in 0..640 {
        media.put(&format!("object-{number}"), number.to_string());
    }
    let proxy = LockstepProxy::to(media.server.port);
    media.connect_through(proxy.port);

    let _ = cluster.backup(SOURCE).ok();
    let backup = proxy.round_trips();
    assert!(backup <= 20, "{backup} round trips");

    let _ = cluster
        .ctl(["restore", SOURCE, "--agent", "web1", "--into", "copy"])
        .ok();
    let restore = proxy.round_trips() - backup;
    assert!(restore <= 20, "{restore} round trips");
    assert_eq!(media.contents("copy"), media.contents(PREFIX));
}

#[test]
fn a_location_without_objects_is_not_reported_as_protected() {
    let (cluster, media) = setup(ObjectServer::s3());
    let assert_refused = |text: &str| {
        for output in [cluster.ctl(["check", SOURCE]), cluster.backup(SOURCE)] {
            assert!(output.code != 0 && output.code != PARTIAL, "{output:?}");
            assert!((output.text() + &output.stderr).contains(text), "{output:?}");
        }
    };
    media.put("folder/", "");
    assert_refused("has no objects to back up");
    media.put("avatars/1", random_bytes(1, 10));
    apply(&cluster, "{prefixes: [avatars/, avatrs/]}");
    assert_refused("media/avatrs/ has no objects");
    apply(&cluster, "{exclude_prefixes: [ava]}");
    assert_refused("has no objects to back up");

    // Credentials that may list but not read.
    apply(&cluster, "{}");
    media.intercept(|request, port| match is_listing(request) {
        true => request.forward(port),
        false => http_mock::response(403, ""),
    });
    assert_refused("403");
    assert_eq!(cluster.snapshots(SOURCE).len(), 0);

    apply(&cluster, "{prefixes: [later/], allow_empty: true}");
    assert_reports(cluster.ctl(["check", SOURCE]), 0, "no problems found");
    let _ = cluster.backup(SOURCE).ok();
}
