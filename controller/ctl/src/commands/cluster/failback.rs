//! The part of `site failback` that follows a forced failover: imports the former members' stores, or declares the
//! members lost. A *former member* is a controller that the forced failover removed. Either action *resolves* it.
//!
//! An import uploads the packs and root objects that the cluster lacks, then runs a takeover to add them to the
//! catalog. It only reads the old store, and can be repeated.

use super::{forced, former_store, former_tails};
use crate::{
    cli::FormerMemberArgs,
    cluster::{Cluster, bytes_of, retry},
    commands::{recover, stores::takeover},
    output::{self, count_of},
};
use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use holdfast_core::{
    ErrorKind, Fault, Name, Result, SnapshotId,
    fault::{conflict, findings, invalid},
    limits, message,
};
use holdfast_job::stored;
use holdfast_net::{
    client::{Addresses, ClientTls, ConnectOptions, Connection, connect},
    kit::RecoveryKit,
    status::from_status,
};
use holdfast_proto::v1::{self, failover_service_client::FailoverServiceClient};
use holdfast_restore::{Cause, OfflineRepository};
use holdfast_store::{Area, ObjectKind, ObjectName, Store};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Number of concurrent uploads. Each holds one object in memory.
const CONCURRENT_UPLOADS: usize = 2;
/// How long an import waits for running backups to finish.
const IDLE_WAIT_TIMEOUT: Duration = Duration::from_secs(600);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A former member's store whose objects were uploaded.
struct UploadedStore<'a> {
    name: &'a Name,
    path: &'a str,
    store: Arc<dyn Store>,
    /// The IDs of the root objects that the cluster lacked.
    roots: BTreeSet<SnapshotId>,
}

/// The state of the former members after a command.
pub(super) enum Resolved {
    /// There were no former members.
    Nothing,
    /// Some former members are still unresolved.
    Some,
    /// All former members are now resolved.
    All,
}

/// Imports the named former members or declares them lost. Fails if there are former members and the arguments name
/// none of them.
pub(super) async fn resolve_former_members(cluster: &Cluster, args: &FormerMemberArgs) -> Result<Resolved> {
    let before = fetch_former_members(cluster).await?;
    // With --again, members that are already resolved can be imported too.
    let is_eligible = |name: &Name| is_unresolved(&before, name) || (args.again && !args.lost.contains(name));
    let named: Vec<&Name> = args
        .import
        .iter()
        .map(|(name, _)| name)
        .chain(&args.lost)
        .collect();
    if named.iter().collect::<BTreeSet<_>>().len() < named.len() {
        return Err(invalid("a member is named more than once"));
    }
    for name in named.iter().filter(|name| !is_eligible(name)) {
        let advice = if args.lost.contains(name) {
            ""
        } else {
            "; to import it anyway, add --again"
        };
        message!("note: skipping {name}, which is not an unresolved former member{advice}");
    }
    if before.members.is_empty() && !args.again {
        return Ok(Resolved::Nothing);
    }
    if !named.iter().any(|name| is_eligible(name)) {
        return Err(conflict(unresolved_message(&before.members)));
    }
    check_stopped(cluster, &before).await?;
    let lost: Vec<&str> = args
        .lost
        .iter()
        .filter(|name| is_eligible(name))
        .map(Name::as_str)
        .collect();
    if !lost.is_empty() {
        if let Some(bucket) = former_store::primary_bucket(cluster).await? {
            message!(
                "note: their backups are in the bucket, even if their disks are lost. To keep those, use instead: \
                 --import NAME={bucket} --credentials FILE --kit FILE"
            );
        }
        message!(
            "Backups and WAL that exist only on {} are given up, and the data that they need may be deleted.",
            lost.join(", ")
        );
        crate::prompt::require_consent(args.yes, "Declare them lost?").await?;
    }
    let stores: Vec<(&Name, &str)> = args
        .import
        .iter()
        .filter(|(name, _)| is_eligible(name))
        .map(|(name, path)| (name, path.as_str()))
        .collect();
    if !stores.is_empty() {
        import_stores(cluster, args, &stores, &before).await?;
    }
    // An empty store ID declares the member lost.
    for name in lost {
        record_resolution(cluster, name, &[], false).await?;
    }
    let after = fetch_former_members(cluster).await?.members;
    if !after.is_empty() {
        message!("Next: {}.", unresolved_message(&after));
        return Ok(Resolved::Some);
    }
    message!("All former members are resolved. Retention and garbage collection have resumed.");
    Ok(Resolved::All)
}

fn is_unresolved(former: &v1::ListFormerMembersResponse, name: &Name) -> bool {
    former.members.iter().any(|member| member.name == name.as_str())
}

/// Imports `stores`, each given as its member's name and its path, and resolves those members. A member whose policies
/// retained more than the current ones stays unresolved, unless `--accept-policies` is given.
async fn import_stores(
    cluster: &Cluster,
    args: &FormerMemberArgs,
    stores: &[(&Name, &str)],
    former: &v1::ListFormerMembersResponse,
) -> Result<()> {
    let kit = forced::load_kit(&cluster.context, args.kit.as_ref())?;
    // Upload all stores before cataloguing any, because a member that lagged may lack packs that another one has.
    let mut uploaded = Vec::new();
    for &(name, path) in stores {
        let credentials = args.credentials.as_deref();
        let store = former_store::open(cluster, &kit, (name, path), credentials, former.generation).await?;
        // Reopen a member that was already resolved, so that its store can be imported.
        if !is_unresolved(former, name) {
            record_resolution(cluster, name.as_str(), store.id().as_bytes(), true).await?;
        }
        uploaded.push(upload_missing_objects(cluster, store, name, path).await?);
    }
    let mut all_weaker_policies = BTreeSet::new();
    for store in uploaded {
        let weaker_policies = add_to_catalog(cluster, &kit, &store).await?;
        if weaker_policies.is_empty() || args.accept_policies {
            record_resolution(cluster, store.name.as_str(), store.store.id().as_bytes(), false).await?;
        } else {
            all_weaker_policies.extend(weaker_policies);
        }
    }
    check_policies(&all_weaker_policies)
}

fn client(cluster: &Cluster) -> FailoverServiceClient<Connection> {
    FailoverServiceClient::new(cluster.connection.clone())
}

async fn fetch_former_members(cluster: &Cluster) -> Result<v1::ListFormerMembersResponse> {
    let listed = retry(|| async {
        client(cluster)
            .list_former_members(v1::ListFormerMembersRequest {})
            .await
    });
    Ok(listed.await?.into_inner())
}

/// Records that the member's store with ID `store` was imported; an empty ID declares the member lost. With `reopen`,
/// makes the member unresolved again instead.
async fn record_resolution(cluster: &Cluster, name: &str, store: &[u8], reopen: bool) -> Result<()> {
    let request = v1::ResolveFormerMemberRequest {
        name: name.into(),
        store: bytes_of(store),
        reopen,
    };
    client(cluster)
        .resolve_former_member(request)
        .await
        .map_err(from_status)?;
    Ok(())
}

fn unresolved_message(members: &[v1::FormerMember]) -> String {
    let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
    format!(
        "the former members {} must be imported with `--import NAME=STORE --kit FILE`, or declared lost with `--lost NAME`",
        names.join(", ")
    )
}

/// Fails if the current policies retain less than those of the former members, so that retention does not resume
/// unnoticed.
fn check_policies(weaker: &BTreeSet<String>) -> Result<()> {
    if weaker.is_empty() {
        return Ok(());
    }
    for difference in weaker {
        message!("warning: {difference}");
    }
    let text = "the backups were imported, but retention stays paused, because the current policies retain less than those of the former members";
    Err(findings(text)
        .with_hint("apply the former settings and repeat this command, or repeat it with --accept-policies"))
}

/// Fails if a former member is still running, because it could acknowledge more data after its import.
async fn check_stopped(cluster: &Cluster, former: &v1::ListFormerMembersResponse) -> Result<()> {
    let tls = ClientTls::new(&cluster.context.tls, &cluster.context.root)?;
    let tls = &tls;
    let probes = former.members.iter().map(|member| async move {
        let address = Addresses::new(std::slice::from_ref(&member.address)).ok()?;
        let connection = connect(&address, tls, &ConnectOptions::default()).await.ok()?;
        // A new member may have taken over the address. It is recognised by having the current cluster generation and
        // the same list of former members.
        if u64::from(address.generation().get()) == former.generation {
            let mut client = FailoverServiceClient::new(connection);
            let response = client
                .list_former_members(v1::ListFormerMembersRequest {})
                .await
                .ok()?;
            if response.get_ref() == former {
                return None;
            }
        }
        Some(member.name.clone())
    });
    let running: Vec<String> = join_all(probes).await.into_iter().flatten().collect();
    if running.is_empty() {
        return Ok(());
    }
    Err(conflict(format!(
        "former members are still running: {}",
        running.join(", ")
    ))
    .with_hint("stop them (systemctl disable --now holdfast-controller), then repeat the command"))
}

/// Uploads the packs and root objects of `store` that the cluster lacks.
async fn upload_missing_objects<'a>(
    cluster: &Cluster,
    store: Arc<dyn Store>,
    name: &'a Name,
    path: &'a str,
) -> Result<UploadedStore<'a>> {
    let (mut roots, mut bytes_sent) = (BTreeSet::new(), 0);
    for area in [Area::Packs, Area::Roots] {
        let mut after = None;
        loop {
            let page = store.list(area, after.as_ref(), limits::LIST_PAGE).await?;
            let Some(last) = page.last() else { break };
            after = Some(last.name.clone());
            let objects = page.iter().filter(|listed| listed.name.kind().is_some());
            let request = v1::FindMissingObjectsRequest {
                names: objects.map(|listed| listed.name.to_string()).collect(),
            };
            let missing = retry(|| async { client(cluster).find_missing_objects(request.clone()).await });
            let missing: BTreeSet<String> = missing.await?.into_inner().names.into_iter().collect();
            let mut uploads = Vec::new();
            for listed in page
                .iter()
                .filter(|listed| missing.contains(listed.name.as_str()))
            {
                if let Some(ObjectKind::Root(_, id)) = listed.name.kind() {
                    roots.insert(id);
                }
                uploads.push(upload_object(cluster, &*store, &listed.name));
            }
            let sizes: Vec<u64> = stream::iter(uploads)
                .buffer_unordered(CONCURRENT_UPLOADS)
                .try_collect()
                .await?;
            bytes_sent += sizes.iter().sum::<u64>();
        }
    }
    message!("{name}: uploaded {}", output::bytes(bytes_sent));
    Ok(UploadedStore {
        name,
        path,
        store,
        roots,
    })
}

/// Uploads one object and returns the bytes sent. A corrupt object is skipped; the takeover then reports the backups
/// that need it.
async fn upload_object(cluster: &Cluster, store: &dyn Store, name: &ObjectName) -> Result<u64> {
    let bytes = store.get(name, limits::PACK_MAX).await?;
    let parts: Vec<_> = bytes
        .chunks(limits::FRAME_LEN)
        .map(|part| v1::ImportObjectRequest {
            name: name.to_string(),
            data: bytes.slice_ref(part),
        })
        .collect();
    match retry(|| async { client(cluster).import_object(stream::iter(parts.clone())).await }).await {
        Ok(_) => Ok(bytes.len() as u64),
        Err(fault) if fault.kind == ErrorKind::Corrupt || bytes.is_empty() => {
            message!("warning: skipping {name}, which is corrupt");
            Ok(0)
        }
        Err(fault) => Err(fault),
    }
}

/// Adds the uploaded root objects to the catalog, and fails if any of them is not imported. Returns a description of
/// each case in which the current policy retains less than the former member's did.
async fn add_to_catalog(
    cluster: &Cluster,
    kit: &RecoveryKit,
    uploaded: &UploadedStore<'_>,
) -> Result<Vec<String>> {
    let UploadedStore { name, path, .. } = uploaded;
    let repository = OfflineRepository::open(Arc::clone(&uploaded.store), kit).await?;
    let refused = repository.refused();
    // Fail early if objects of the store could not be read.
    if refused.iter().any(|refused| refused.cause == Cause::Unreadable) {
        recover::findings::require_complete_store(refused, &Default::default())?;
    }
    let (mut parts, _) = takeover::request_messages(cluster, &repository, kit).await?;
    for part in &mut parts {
        let is_new = |root: &v1::FoundRoot| {
            SnapshotId::try_from(&root.id[..]).is_ok_and(|id| uploaded.roots.contains(&id))
        };
        part.roots.retain(is_new);
    }
    let divergent_before = count_divergent_wal(cluster).await?;
    let imported = take_over(cluster, parts).await?;
    let newly_divergent = count_divergent_wal(cluster)
        .await?
        .saturating_sub(divergent_before);
    if newly_divergent > 0 {
        message!(
            "warning: {name} has {} whose names exist here with different content. Keep {path}, from which \
             `holdfastctl recover` restores that history",
            count_of(newly_divergent, "WAL file")
        );
    }
    message!(
        "{name}: imported {} and {} of archived WAL, and repaired {}",
        count_of(
            imported.snapshots.saturating_sub(imported.known_snapshots),
            "snapshot"
        ),
        count_of(imported.pages.saturating_sub(imported.known_pages), "page"),
        count_of(imported.repaired, "damaged object")
    );
    for command in &imported.settings_to_enter {
        message!("note: a stored secret of {name} was not imported; if you still need it, run: {command}");
    }
    for snapshot in &imported.holds {
        message!("note: snapshot {snapshot} is now held, as it was on {name}");
    }
    for source in &imported.bare_sources {
        message!("warning: apply source {source} again, because the store has no copy of its document");
    }
    let gaps = repository.missing_roots();
    if !gaps.missing.is_empty() || !gaps.pages.is_empty() {
        message!(
            "warning: the store of {name} lacks backups that its catalog lists; another former member may have them"
        );
    }
    let not_imported = (uploaded.roots.len() as u64).saturating_sub(imported.snapshots + imported.pages);
    if not_imported == 0 {
        former_tails::check(cluster, name, path, &*uploaded.store).await?;
        return Ok(imported.weaker_policies);
    }
    for reason in refused
        .iter()
        .map(|refused| &refused.reason)
        .chain(&imported.reasons)
    {
        message!("warning: {reason}");
    }
    Err(findings(format!("snapshots or WAL pages of {name} that could not be imported: {not_imported}")).with_hint(format!(
        "keep {path}, from which `holdfastctl recover --from {path} --kit FILE` restores them. Import the other former members \
         and try again, or continue without them: holdfastctl site failback --lost {name}"
    )))
}

/// Returns the number of WAL files, across all sources, that were submitted under a name that already had different
/// content.
async fn count_divergent_wal(cluster: &Cluster) -> Result<u64> {
    let sources = cluster.sources().await?;
    Ok(sources
        .iter()
        .filter_map(|source| source.journal.as_ref())
        .map(|journal| journal.divergent)
        .sum())
}

/// Runs a takeover, retrying while backups are running, because the catalog refuses it until they finish.
async fn take_over(cluster: &Cluster, parts: Vec<v1::TakeOverRequest>) -> Result<v1::TakeOverResponse> {
    let (deadline, mut is_waiting) = (Instant::now() + IDLE_WAIT_TIMEOUT, false);
    loop {
        let attempt = retry(|| async { cluster.control().take_over(stream::iter(parts.clone())).await });
        match attempt.await {
            Err(Fault {
                kind: ErrorKind::Conflict,
                message,
                ..
            }) if stored::waits_for_backups(&message) && Instant::now() < deadline => {
                if !is_waiting {
                    is_waiting = true;
                    message!("Waiting for running backups to finish.");
                }
                sleep(IDLE_POLL_INTERVAL).await;
            }
            outcome => return Ok(outcome?.into_inner()),
        }
    }
}
