//! The commands `store` and `snapshot protect`, and the store operations of `apply`, `get` and `delete`.

pub(crate) mod add;
pub(crate) mod gc;
pub(crate) mod loss;
pub(crate) mod migrate;
pub(crate) mod takeover;
pub(crate) mod test;
pub(crate) mod usage;
pub(crate) mod verify;

use super::apply::BucketCredentials;
use crate::{
    cli::{ProtectArgs, StoreCommand},
    cluster::{Cluster, Control, bytes_of, request_id},
    output::{self, Format, bytes, count_of},
    rows::StoreRow,
    selector::resolve_id,
};
use holdfast_core::{Name, Result, SnapshotId, fault::invalid, shell};
use holdfast_net::status::from_status;
use holdfast_policy::{STORED_CREDENTIALS, StoreDocument};
use holdfast_proto::v1;
use serde::Serialize;

#[derive(Serialize)]
struct PruneResult<'a> {
    store: &'a Name,
    deleted: bool,
    roots: u64,
    packs: u64,
    bytes: u64,
    listed: &'a [String],
}

pub(crate) async fn run(cluster: &Cluster, command: StoreCommand) -> Result<()> {
    match command {
        StoreCommand::Add(args) => add::add(cluster, &args).await,
        StoreCommand::Test(args) => test::run(&args).await,
        StoreCommand::Credentials(args) => add::replace_credentials(cluster, &args).await,
        StoreCommand::Migrate(args) => migrate::run(cluster, &args).await,
        StoreCommand::Usage { name, output } => usage::run(cluster, name.as_ref(), output.output).await,
        StoreCommand::Claim { name, output } => claim(cluster, &name, output.output).await,
        StoreCommand::Prune {
            name,
            yes,
            make_room,
            output,
        } => prune(cluster, &name, yes, make_room, output.output).await,
    }
}

async fn claim(cluster: &Cluster, name: &Name, format: Format) -> Result<()> {
    let request = v1::ClaimStoreRequest {
        name: name.to_string(),
    };
    let claimed = cluster
        .control()
        .claim_store(request)
        .await
        .map_err(from_status)?
        .into_inner();
    let report = serde_json::json!({ "store": name, "has_unknown_snapshots": claimed.has_unknown_roots });
    output::report_as(&report, format, || {
        let mut text = format!("store {name}: claimed by this cluster\n");
        if claimed.has_unknown_roots {
            let credentials = match claimed.credentials.as_str() {
                "" => String::new(),
                STORED_CREDENTIALS => " --credentials FILE".to_owned(),
                file => format!(" --credentials {}", shell::word(file)),
            };
            text.push_str(&format!(
                "The store has backups or settings that are not in the catalog. To import them:\n  \
                 holdfastctl takeover --from {}{credentials} --kit OLD_KIT\n",
                shell::word(&claimed.location)
            ));
        }
        text
    })
}

async fn prune(
    cluster: &Cluster,
    name: &Name,
    is_confirmed: bool,
    make_room: bool,
    format: Format,
) -> Result<()> {
    let request = v1::PruneStoreRequest {
        name: name.to_string(),
        confirmed: is_confirmed,
        make_room,
    };
    let response = cluster
        .control()
        .prune_store(request)
        .await
        .map_err(from_status)?
        .into_inner();
    let pruned = PruneResult {
        store: name,
        deleted: is_confirmed,
        roots: response.roots,
        packs: response.packs,
        bytes: response.bytes,
        listed: &response.listed,
    };
    output::report_as(&pruned, format, || {
        let listed: String = response.listed.iter().map(|line| format!("{line}\n")).collect();
        let amount = format!(
            "{} snapshots or WAL pages and {} ({})",
            response.roots,
            count_of(response.packs, "pack"),
            bytes(response.bytes)
        );
        match (response.roots + response.packs, is_confirmed) {
            (0, _) => format!("store {name}: nothing to delete\n"),
            (_, true) => format!("{listed}store {name}: deleted {amount}\n"),
            (_, false) => format!(
                "{listed}store {name}: would delete {amount}\nTo delete them, run: holdfastctl store prune {name} --yes\n"
            ),
        }
    })
}

#[derive(Serialize)]
struct ProtectResult<'a> {
    snapshot: SnapshotId,
    until: Option<String>,
    stores: &'a [String],
    bytes: u64,
}

pub(crate) async fn protect(cluster: &Cluster, args: &ProtectArgs) -> Result<()> {
    let (snapshot, until) = (
        resolve_id(cluster, &args.snapshot).await?.1,
        super::backup::snapshot::parse_time_option("--until", &args.until)?,
    );
    let request = v1::ProtectSnapshotRequest {
        snapshot: bytes_of(snapshot.as_bytes()),
        until,
        confirmed: args.yes,
    };
    let response = cluster
        .control()
        .protect_snapshot(request)
        .await
        .map_err(from_status)?
        .into_inner();
    let lock_summary = format!(
        "{} in {} until {}",
        bytes(response.bytes),
        response.stores.join(", "),
        output::short_time(until)
    );
    if !args.yes {
        return Err(
            invalid(format!("this would lock {lock_summary}, which cannot be undone"))
                .with_hint("add --yes to confirm"),
        );
    }
    let protected = ProtectResult {
        snapshot,
        until: output::time(until),
        stores: &response.stores,
        bytes: response.bytes,
    };
    output::report_as(&protected, args.output.output, || {
        format!("snapshot {snapshot}: protected; locked {lock_summary}\n")
    })
}

/// Creates or updates a store. Returns `(created, changed)`, and the warnings of the admission test.
pub(super) async fn put(
    cluster: &Cluster,
    store: &StoreDocument,
    credentials: Option<&BucketCredentials>,
) -> Result<((bool, bool), Vec<String>)> {
    let answer = cluster
        .call(Control::put_store, &put_request(store, credentials)?)
        .await?;
    Ok(((answer.created, answer.changed), answer.warnings))
}

pub(super) fn put_request(
    store: &StoreDocument,
    credentials: Option<&BucketCredentials>,
) -> Result<v1::PutStoreRequest> {
    let credentials = credentials.map(|credentials| credentials.to_toml(&store.location));
    Ok(v1::PutStoreRequest {
        request_id: request_id(),
        document: serde_json::to_string(store).map_err(invalid)?,
        credentials: credentials.transpose()?.unwrap_or_default(),
    })
}

pub(super) async fn delete(cluster: &Cluster, name: &Name) -> Result<()> {
    let request = v1::DeleteStoreRequest {
        request_id: request_id(),
        name: name.to_string(),
    };
    cluster.call(Control::delete_store, &request).await?;
    Ok(())
}

pub(crate) async fn list(cluster: &Cluster) -> Result<Vec<StoreRow>> {
    Ok(super::status::fetch(cluster).await?.copies)
}
