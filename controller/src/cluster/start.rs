//! Opens the state of a single controller or a cluster member, and runs the tasks that outlive tenures.
//!
//! A *tenure* is one period in which this controller is the serving leader. The *member file* records the controller's
//! node ID, its store and its peers; a controller that has never been part of a cluster has none.

use super::{
    bucket,
    leadership::{
        clocks, log_disk, outage, rollback,
        supervisor::{Supervisor, check_not_retired},
        tenure::Services,
    },
    member::LocalMember,
    membership::{
        addresses::refuse_if_running,
        credentials::Credentials,
        directory::{MemberFile, PEER_KEY_FILE},
        settings_keys, witness,
    },
    mirror::{catch_up, leftovers, local_copy::LocalCopy, scrub, stream_copy},
    network::{listener, peers::Peers, transport::Transport},
    watch,
};
use crate::{
    catalog::{
        Queries as _,
        model::{AdminKey, CLUSTER_LEVEL, Meta},
    },
    config::Config,
    error::{Error, Result, from_net_error},
    index::{ChunkIndex, IndexOptions},
    raft::{Node, NodeOptions, node::SNAPSHOT_LOG_BYTES},
    secrets::{ChannelSource, SettingsKeys},
    startup::{
        bucket_file,
        check::identity,
        moved::refuse_if_moved,
        open_store::{create_replacement, is_replacement, open_store},
    },
    stream_tail::StreamTails,
};
use futures::FutureExt as _;
use holdfast_core::{Clock, ErrorKind, StoreId, UnixMillis};
use holdfast_net::{
    address::with_port,
    health,
    metrics::Metrics,
    notify,
    pki::{Fingerprint, TlsIdentity, peer, verify::Authorizer},
    seed::ControllerIdentity,
    server::{self, Acceptor, ServerHandle},
};
use holdfast_store::{Area, DirStore, Store};
use std::sync::Arc;
use tokio::{net::TcpListener, task::JoinSet};
use tokio_util::sync::CancellationToken;

/// Starts the Raft node, binds the port, and opens the store and the index. The caller holds the lock on the data
/// directory. A simulation passes its own clock, and a store that replaces the configured one.
pub(crate) async fn open(
    config: &Config,
    clock: Arc<dyn Clock>,
    simulated_store: Option<Arc<dyn Store>>,
) -> Result<(Node, TcpListener, Arc<LocalMember>)> {
    let dir = &config.identity_dir;
    let (mut member_file, initial_meta, identity) = load_membership(config, clock.wall())?;
    let key_file = dir.join(PEER_KEY_FILE);
    let key = match &initial_meta {
        // The key is saved only when the first other controller joins.
        Some(meta) if !key_file.exists() => peer::generate(meta.cluster),
        _ => TlsIdentity::load(&key_file),
    };
    let peers = Peers::new(
        member_file.id,
        key.map_err(from_net_error)?,
        member_file.directory.clone(),
    );
    refuse_if_running(&peers, &member_file.name).await?;
    let credentials = Credentials::new(dir.clone(), identity)?;

    // Start Raft, which provides the catalog.
    let options = NodeOptions {
        id: member_file.id,
        address: config.address().into(),
        snapshot_log_bytes: snapshot_log_bytes(),
        clock,
    };
    let node = Node::start_with(
        &config.data_dir,
        options,
        initial_meta,
        Transport::new(Arc::clone(&peers)),
    )
    .await?;
    let catalog = node.catalog().clone();
    if !peers.is_clustered() {
        refuse_if_moved(config, &catalog.view(), &credentials.server_tls()?).await?;
    }
    let listener = server::bind(&with_port(&config.node.listen).map_err(from_net_error)?)
        .await
        .map_err(from_net_error)?;

    // Open the store, the chunk index and the stream tails.
    let store: Arc<dyn Store> = match member_file.store {
        _ if config.node.witness => Arc::new(witness::open(config, &node, &mut member_file).await?),
        Some(id) if id == witness::NO_STORE => {
            return Err(Error::Config(format!(
                "controller {} joined as a witness and cannot have a store; set `node.witness = true`, or replace the member",
                member_file.name
            )));
        }
        Some(id) => Arc::new(reopen_member_store(config, &node, &member_file, id)?),
        None if peers.is_clustered() => Arc::new(create_member_store(config, &node, &mut member_file).await?),
        None => {
            bucket_file::adopt(&catalog, dir).await?;
            match simulated_store {
                Some(store) => store,
                None => open_store(&catalog, config.served_store()?).await?,
            }
        }
    };
    let index = Arc::new(ChunkIndex::open(
        &config.data_dir.join("index"),
        IndexOptions::default(),
    )?);
    let reserve = config
        .store
        .first()
        .and_then(|store| store.reserve)
        .map(|size| size.0);
    // A witness has no store directory, and never receives a stream tail, so the data directory is used instead.
    let tails = StreamTails::load(store.directory().unwrap_or(&config.data_dir), &config.data_dir)?;
    let settings_keys = Arc::new(SettingsKeys::load(dir)?);
    let channels = ChannelSource::from(Arc::new(config.notify.clone()))
        .with_stored(catalog.view(), Arc::clone(&settings_keys));
    let member = Arc::new(LocalMember {
        name: member_file.name,
        config: config.clone(),
        log: node.log().clone(),
        machine: node.machine().clone(),
        copy: Arc::new(LocalCopy::new(
            catalog.view(),
            store,
            index,
            Arc::clone(&peers),
            tails,
            reserve,
            super::mirror::refill::Refill::new(&config.node),
        )),
        catalog,
        peers,
        credentials,
        settings_keys,
        channels,
        state: Default::default(),
        saved_version: member_file.directory.version.into(),
        clients: Default::default(),
        leader_address: Default::default(),
        reconfiguring: Default::default(),
        stream_mirror: Default::default(),
    });
    member.load_forked();
    member.refresh()?;
    check_not_retired(&member)?;
    Ok((node, listener, member))
}

/// Returns the member file, the metadata with which a single controller initialises a new catalog, and the identity
/// (certificates and keys), if this controller has one.
fn load_membership(
    config: &Config,
    now: UnixMillis,
) -> Result<(MemberFile, Option<Meta>, Option<ControllerIdentity>)> {
    let dir = &config.identity_dir;
    Ok(match MemberFile::load(dir)? {
        Some(member_file) => (
            member_file,
            None,
            ControllerIdentity::exists(dir)
                .then(|| identity(config))
                .transpose()?,
        ),
        None if config.node.witness => {
            return Err(Error::Config(
                "`node.witness` is set, but this controller has not joined a cluster; run `holdfast-controller join --witness`".into(),
            ));
        }
        // Without a member file, this is a single controller.
        None => {
            let identity = identity(config)?;
            let member_file = MemberFile {
                id: config.node.id,
                name: identity.tls.identity().name.clone(),
                store: None,
                directory: Default::default(),
            };
            (member_file, Some(meta_of(&identity, now)), Some(identity))
        }
    })
}

/// Creates the store at the first start after `join`.
async fn create_member_store(config: &Config, node: &Node, file: &mut MemberFile) -> Result<DirStore> {
    let path = &config.served_store()?.path;
    let store = if DirStore::is_unused(path)? {
        DirStore::create(path, StoreId::generate())?
    } else {
        DirStore::open(path)?
    };
    let has_log = node
        .catalog()
        .raft()
        .is_initialized()
        .await
        .map_err(|error| Error::Internal(error.to_string()))?;
    if has_log || !store.list(Area::Packs, None, 1).await?.is_empty() {
        let used = if has_log { &config.data_dir } else { path };
        return Err(Error::conflict(format!(
            "{} holds another controller's data; a new member needs empty directories",
            used.display()
        )));
    }
    node.log().raise_level(CLUSTER_LEVEL)?;
    file.store = Some(store.id());
    file.save(&config.identity_dir)?;
    Ok(store)
}

/// Opens an existing member's store, and fails if its log or store is missing. A member that has lost either must not
/// vote or count as a copy again, so it has to be replaced. The only voter cannot be replaced; it follows the
/// procedures of a single controller instead.
fn reopen_member_store(
    config: &Config,
    node: &Node,
    file: &MemberFile,
    store_id: StoreId,
) -> Result<DirStore> {
    let (path, name) = (&config.served_store()?.path, &file.name);
    let missing = |component: &str, path: &std::path::Path, remedy: &str| {
        let text = format!(
            "the {component} of member {name} is not in {}; mount its disk. If it is lost, {remedy}",
            path.display()
        );
        Error::refused(ErrorKind::Unavailable, text)
    };
    let mut remedy = format!(
        "replace the member: run `holdfastctl cluster remove {name}`, move its identity, data and store directories away, \
         and join again"
    );
    // The first start raises the log's level, so level 0 means that the log is gone.
    if node.log().level() == 0 {
        if file.directory.peers.iter().all(|peer| peer.id == file.id) {
            remedy = format!(
                "move {} away, start the controller again, and import its store with `holdfastctl takeover`",
                config.identity_dir.join(crate::config::MEMBER_FILE).display()
            );
        }
        return Err(missing("Raft log", &config.data_dir, &remedy));
    }
    let roster = node.catalog().view().roster()?;
    if roster.is_some_and(|roster| roster.voters() == [file.id].into()) {
        if is_replacement(path) {
            create_replacement(path, Some(store_id))?;
        }
        remedy = format!(
            "mount an empty disk there, run `holdfast-controller replace-store {}`, and start the controller again",
            path.display()
        );
    } else if is_replacement(path) {
        remedy = format!("{remedy}. `replace-store` does not apply while there are other voters");
        return Err(missing("store", path, &remedy));
    }
    let store = (!DirStore::is_unused(path)?)
        .then(|| DirStore::open(path))
        .transpose()?;
    store
        .filter(|store| store.id() == store_id)
        .ok_or_else(|| missing("store", path, &remedy))
}

/// Serves until `stop`. `services` is called once, with the handle of the client-facing server.
pub(crate) async fn run(
    member: Arc<LocalMember>,
    listener: TcpListener,
    authorizer: Arc<dyn Authorizer>,
    services: impl FnOnce(ServerHandle) -> Services,
    metrics: Metrics,
    stop: CancellationToken,
) -> Result<()> {
    member.reset_metrics(&metrics);
    let mut tasks = JoinSet::new();
    tasks.spawn(listener::listen(Arc::clone(&member), listener));
    tasks.spawn(member_tasks(Arc::clone(&member)));
    tasks.spawn(bucket::watch(Arc::clone(&member)));
    tasks.spawn(stream_copy::keep_trimmed(Arc::clone(&member.copy)));
    if member.is_clustered() {
        tracing::info!(name = %member.name, listen = %member.config.node.listen, "the cluster member has started");
        notify::ready();
        // Readiness does not wait for a quorum, because an orchestrator may start the next member only afterwards.
        health::set_ready(true);
    }
    if member.credentials.get().is_err() && !member.is_witness() {
        tracing::info!("waiting for: holdfastctl cluster add {} --kit FILE", member.name);
    }
    let supervise = async {
        if member.is_witness() {
            return stop
                .run_until_cancelled(witness::supervise(&member))
                .await
                .unwrap_or(Ok(()));
        }
        let Some(certificates) = stop.run_until_cancelled(member.credentials.wait()).await else {
            return Ok(());
        };
        let acceptor =
            Acceptor::new(&member.credentials.server_tls()?, authorizer).map_err(from_net_error)?;
        tokio::spawn(certificates.run_renewal(acceptor.handle(), stop.clone()));
        let services = services(acceptor.handle());
        Supervisor {
            member: Arc::clone(&member),
            acceptor,
            services,
            metrics: metrics.clone(),
            stop: stop.clone(),
        }
        .run()
        .await
    };
    let outcome = tokio::select! {
        outcome = supervise => outcome,
        Some(ended) = tasks.join_next() => ended.map_err(|error| Error::Internal(error.to_string())).flatten(),
    };
    metrics.clear();
    outcome
}

/// Runs the background tasks of a cluster member; idle on a single controller. None of the tasks ends unless it panics
/// or Raft has stopped.
async fn member_tasks(member: Arc<LocalMember>) -> Result<()> {
    member.wait_until_clustered().await;
    let mut tasks = JoinSet::new();
    // The futures are boxed, so that Tokio's task code is not compiled again for each of them.
    tasks.spawn(watch::follow_catalog(Arc::clone(&member)).boxed());
    tasks.spawn(watch::poll_peers(Arc::clone(&member)).boxed());
    tasks.spawn(watch::confirm_leadership(Arc::clone(&member)).boxed());
    tasks.spawn(watch::follow_leader(Arc::clone(&member)).boxed());
    tasks.spawn(rollback::refill_majority(Arc::clone(&member)).boxed());
    tasks.spawn(clocks::watch_clock(Arc::clone(&member)).boxed());
    tasks.spawn(log_disk::probe_log_disk(Arc::clone(&member)).boxed());
    if !member.is_witness() {
        tasks.spawn(leftovers::keep_swept(Arc::clone(&member)).boxed());
        tasks.spawn(settings_keys::keep_shared(Arc::clone(&member)).boxed());
        tasks.spawn(watch::probe_store(Arc::clone(&member)).boxed());
        tasks.spawn(watch::check_secondary_stores(Arc::clone(&member)).boxed());
        tasks.spawn(Arc::clone(&member).follow_migrations().boxed());
        tasks.spawn(catch_up::keep_complete(Arc::clone(&member)).boxed());
        tasks.spawn(scrub::keep_scrubbed(Arc::clone(&member)).boxed());
        tasks.spawn(catch_up::keep_tails_current(Arc::clone(&member)).boxed());
        tasks.spawn(catch_up::keep_recoverable(Arc::clone(&member)).boxed());
    }
    tasks.spawn(outage::notify(member).boxed());
    tasks.join_next().await;
    Err(Error::Internal("a cluster task stopped unexpectedly".into()))
}

/// Bytes of Raft log between snapshots. In debug builds, tests can lower it to get many snapshots.
fn snapshot_log_bytes() -> u64 {
    #[cfg(debug_assertions)]
    if let Ok(text) = std::env::var("HOLDFAST_SNAPSHOT_LOG_BYTES")
        && let Ok(bytes) = text.parse()
    {
        return bytes;
    }
    SNAPSHOT_LOG_BYTES
}

/// The cluster metadata with which a founding controller initialises its catalog.
fn meta_of(identity: &ControllerIdentity, founded_at: UnixMillis) -> Meta {
    let seed = &identity.seed;
    Meta {
        cluster: seed.cluster,
        name: seed.name.to_string(),
        // The controller that replaces a lost one starts a new generation.
        generation: identity.tls.identity().incarnation.into(),
        recovery_recipient: seed.recovery_recipient.to_string(),
        admin_keys: seed
            .admin_public_keys
            .iter()
            .map(|key| AdminKey(key.0.to_vec()))
            .collect(),
        root_ca_fingerprint: Fingerprint::of(identity.root()).0.to_vec(),
        founded_at,
        addresses: Vec::new(),
    }
}
