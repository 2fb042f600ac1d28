//! `takeover`: imports the backups that an earlier controller left in its store into a new controller.
//!
//! The old recovery kit and the plaintext vault keys stay on this machine. The controller receives the re-encrypted
//! keys and the old catalog's records.

mod access;

use crate::{
    cli::TakeoverArgs,
    cluster::{Cluster, bytes_of},
    commands::{
        access::audit::StoredAudit,
        get,
        recover::{self, findings},
    },
    output::{self, count_of},
    rows::VaultRow,
};
use holdfast_core::{
    ErrorKind, Fault, Name, Result, StoreId, escape,
    fault::{invalid, not_found},
    limits, message,
};
use holdfast_net::{kit::RecoveryKit, status::from_status};
use holdfast_proto::v1;
use holdfast_restore::{Cause, OfflineRepository, RecoveredVault};
use serde::Serialize;
use std::{
    convert::Infallible,
    time::{Duration, Instant},
};
use tonic::codegen::tokio_stream::{self, StreamExt as _, wrappers::ReceiverStream};

/// The shortest time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of bytes of the old catalog in one request message.
const PART_BYTES: usize = limits::MESSAGE_MAX / 2;
/// Maximum number of root objects in one request message.
const PART_ROOTS: usize = PART_BYTES / limits::ROOT_MAX;
/// The import of more audit records than this is announced, because it takes noticeable time.
const LONG_AUDIT_RECORDS: u64 = 50_000;

#[derive(Serialize)]
struct Report<'a> {
    snapshots: u64,
    journal_pages: u64,
    /// Snapshots and WAL pages that were not imported.
    left: u64,
    /// Snapshots and WAL pages in the catalog that lack data in every connected store.
    incomplete: u64,
    /// Holds and policies that protected more than the result. They pause retention.
    differences: &'a [String],
    /// Agents whose hosts must join the cluster again.
    agents_to_join: &'a [String],
    /// Agents without sources. They are not imported, so their hosts join as new ones.
    idle_agents: &'a [String],
    /// Sources whose documents are missing from the store.
    sources_to_apply: &'a [String],
    /// Imported secondary stores, which the operator may have to claim.
    stores: &'a [String],
    /// Commands for the stored channels and credentials, which are not imported.
    settings_to_enter: &'a [String],
    /// How many of `snapshots` and `journal_pages` were already in the catalog.
    known_snapshots: u64,
    known_journal_pages: u64,
    #[serde(flatten)]
    access: access::Report,
}

pub(crate) async fn run(cluster: &Cluster, args: &TakeoverArgs) -> Result<()> {
    let kit = RecoveryKit::load(&args.kit)?;
    let (repository, store_id) = recover::open(&args.from, args.credentials.as_deref(), &kit).await?;
    let is_primary = check_store(cluster, store_id).await?;
    // Objects that this cluster wrote do not count, because the old kit is not expected to open them.
    let refused: Vec<_> = repository
        .refused()
        .iter()
        .filter(|refused| refused.cause != Cause::OtherKit)
        .cloned()
        .collect();
    let gaps = if repository.is_export() {
        repository.gaps().await?
    } else {
        repository.missing_roots()
    };
    if repository.vaults().next().is_none() {
        findings::require_complete_store(repository.refused(), &gaps)?;
        return Err(not_found("the store has no keys, so there is nothing to import"));
    }
    // The original of an export can usually be copied again.
    if repository.is_export() && !args.accept_loss {
        findings::require_complete_store(&refused, &gaps).map_err(|fault| {
            fault.with_hint("nothing was imported; copy the export again, or add --accept-loss")
        })?;
    }
    if !is_primary || args.credentials.is_some() {
        check_exported_streams(&repository, args.accept_loss)?;
    }

    let vaults_before = get::vaults(cluster).await?;
    let store = recover::open_location(&args.from, args.credentials.as_deref(), false, &kit).await?;
    let Submitted {
        response: imported,
        skipped,
        audit,
    } = submit(cluster, &kit, &repository, store).await?;
    report_new_epochs(&repository, &vaults_before);
    if imported.deleted > 0 {
        message!(
            "note: {} had been deleted; `holdfastctl get snapshots --include-deleted` lists them, and `snapshot undelete` works for 7 days",
            count_of(imported.deleted, "snapshot")
        );
    }
    let report = Report {
        snapshots: imported.snapshots,
        journal_pages: imported.pages,
        left: imported.left + skipped,
        incomplete: imported.incomplete,
        differences: &imported.differences,
        // Within the same cluster, the agents' certificates remain valid.
        agents_to_join: if kit.cluster == cluster.context.cluster {
            &[]
        } else {
            &imported.agents
        },
        idle_agents: &imported.idle_agents,
        sources_to_apply: &imported.bare_sources,
        stores: &imported.stores,
        settings_to_enter: &imported.settings_to_enter,
        known_snapshots: imported.known_snapshots,
        known_journal_pages: imported.known_pages,
        access: access::Report::new(imported.access.clone(), audit.is_empty()),
    };
    output::report_as(&report, args.output.output, || {
        report.text() + &report.access.text()
    })?;

    // Fail if anything was not imported.
    findings::require_complete_store(&refused, &gaps)?;
    match report.left {
        0 if report.incomplete > 0 => Err(Fault::new(
            ErrorKind::Findings,
            format!(
                "snapshots or WAL pages that lack some of their data: {}",
                report.incomplete
            ),
        )
        .with_hint(
            "connect the other stores, from which they are repaired; `holdfastctl status` names the sources",
        )),
        0 => audit.require_intact().and(report.access.require_complete()),
        left => Err(Fault::new(
            ErrorKind::Findings,
            format!("snapshots or WAL pages that were not imported: {left}"),
        )
        .with_hint("they remain in the store; keep the old kit to restore them with `holdfastctl recover`")),
    }
}

fn report_protection(imported: &v1::TakeOverResponse) {
    for snapshot in &imported.holds {
        message!("imported the hold of snapshot {}", escape(snapshot));
    }
    for difference in &imported.differences {
        message!("retention is paused: {}", escape(difference));
    }
    if !imported.differences.is_empty() {
        message!(
            "Restore those holds and policies, or accept the difference with: holdfastctl retention resume"
        );
    }
}

/// The result of submitting a store to the controller.
pub(crate) struct Submitted {
    pub response: v1::TakeOverResponse,
    /// The number of root objects that were not submitted.
    pub skipped: u64,
    audit: StoredAudit,
}

/// Has the controller merge `store`, which `repository` has opened, and prints its warnings.
pub(crate) async fn submit(
    cluster: &Cluster,
    kit: &RecoveryKit,
    repository: &OfflineRepository,
    store: std::sync::Arc<dyn holdfast_store::Store>,
) -> Result<Submitted> {
    let (mut parts, skipped) = request_messages(cluster, repository, kit).await?;
    let store_id = store.id();
    let audit = StoredAudit::open(store, kit.clone()).await?;
    parts.extend(
        audit
            .encode_settings()?
            .chunks(PART_BYTES)
            .map(|part| v1::TakeOverRequest {
                audit_part: bytes_of(part),
                ..v1::TakeOverRequest::default()
            }),
    );
    parts.push(v1::TakeOverRequest {
        store: bytes_of(store_id.as_bytes()),
        // Even without audit objects, the final newline shows the controller that this client reads them.
        audit_part: bytes_of(b"\n"),
        segments_follow: true,
        ..v1::TakeOverRequest::default()
    });
    if audit.records() > LONG_AUDIT_RECORDS {
        message!(
            "The backups are imported first, and can be restored while {} follow.",
            count_of(audit.records(), "audit record")
        );
    }
    let (sender, receiver) = tokio::sync::mpsc::channel::<Vec<u8>>(1);
    let segments = ReceiverStream::new(receiver).map(|part| v1::TakeOverRequest {
        audit_part: part.into(),
        ..v1::TakeOverRequest::default()
    });
    let mut failure = None;
    let send = async {
        failure = audit.send_segments(sender, PART_BYTES).await.err();
        std::future::pending::<Infallible>().await
    };
    let mut control = cluster.control();
    let response = tokio::select! {
        response = control.take_over(tokio_stream::iter(parts).chain(segments)) => response,
        never = send => match never {},
        never = print_progress(cluster) => match never {},
    };
    let mut imported = response
        .map_err(|status| add_retry_hint(from_status(&status)))?
        .into_inner();
    if let Some(fault) = failure {
        imported
            .access
            .get_or_insert_default()
            .skipped
            .push(fault.to_string());
    }

    for reason in &imported.reasons {
        message!("warning: {reason}");
    }
    report_protection(&imported);
    Ok(Submitted {
        response: imported,
        skipped,
        audit,
    })
}

/// Prints the controller's progress whenever it has changed.
async fn print_progress(cluster: &Cluster) -> Infallible {
    let mut printed = String::new();
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        // The takeover itself reports a failure of the connection.
        let Ok(response) = cluster.control().list_tasks(v1::ListTasksRequest {}).await else {
            continue;
        };
        let task = response
            .into_inner()
            .tasks
            .into_iter()
            .find(|task| task.name == "takeover");
        let progress = task.map_or_else(|| "waiting for the controller".into(), |task| escape(&task.done));
        if progress != printed {
            message!("{progress}");
            printed = progress;
        }
    }
}

/// Fails if an export has streamed data in its tails, which a controller loads only from its own directory.
fn check_exported_streams(repository: &OfflineRepository, accepts_loss: bool) -> Result<()> {
    for source in repository.exported_streams() {
        let text = format!("the newest streamed data of {source} cannot be imported from this location");
        if !accepts_loss {
            return Err(Fault::new(ErrorKind::Findings, text).with_hint(
                "nothing was imported; create the controller from this export with `holdfastctl recover --rebuild`, or use --accept-loss",
            ));
        }
        message!("warning: {text}");
    }
    Ok(())
}

/// Advises repeating an interrupted takeover, unless the controller refused it.
fn add_retry_hint(mut fault: Fault) -> Fault {
    let is_refusal = matches!(
        fault.kind,
        ErrorKind::Invalid | ErrorKind::Denied | ErrorKind::TooLarge
    );
    if fault.hint.is_none() && !is_refusal {
        fault.hint = Some(
            "the takeover may be incomplete; fix the cause, then repeat the same command to finish it".into(),
        );
    } else if let (Some(hint), ErrorKind::Unavailable) = (&fault.hint, fault.kind) {
        fault.hint = Some(format!(
            "{hint}. Then repeat the same command to finish the takeover"
        ));
    }
    fault
}

/// Reports each existing vault for which the takeover imported a newer key epoch, which its agents do not have yet.
fn report_new_epochs(repository: &OfflineRepository, vaults_before: &[VaultRow]) {
    for vault in repository.vaults() {
        let (id, epoch) = (vault.keys.vault(), vault.keys.current_epoch());
        if let Some(known) = vaults_before
            .iter()
            .find(|known| known.id == id && known.epoch() < epoch)
        {
            let name = &known.name;
            message!(
                "imported key epoch {epoch} of vault {name}; send it to the agents with: holdfastctl key distribute {name}"
            );
        }
    }
}

/// Fails unless `id` is one of the controller's stores. Returns whether it is the primary store.
async fn check_store(cluster: &Cluster, id: StoreId) -> Result<bool> {
    let status = cluster
        .control()
        .status(v1::StatusRequest {})
        .await
        .map_err(from_status)?
        .into_inner();
    let is_primary = status.stores.iter().any(|store| store.id == id.as_bytes()[..]);
    if is_primary || status.copies.iter().any(|store| store.id == id.as_bytes()[..]) {
        return Ok(is_primary);
    }
    Err(invalid("this is not one of the controller's stores").with_hint(
        "if this controller already has backups, add the store with `holdfastctl store add NAME LOCATION`, and repeat this command. Otherwise start with the old primary store: use `holdfastctl replace-controller`",
    ))
}

/// Builds the messages of the takeover request: the old catalog, then each vault's keys and root objects. Also returns
/// the number of root objects that were skipped because their vault's name is taken.
pub(crate) async fn request_messages(
    cluster: &Cluster,
    repository: &OfflineRepository,
    kit: &RecoveryKit,
) -> Result<(Vec<v1::TakeOverRequest>, u64)> {
    let context = &cluster.context;
    let known_vaults = get::vaults(cluster).await?;
    let known_agents = get::agents(cluster).await?;
    let empty = v1::TakeOverRequest::default;
    let records = repository.catalog_records(kit).await?;
    let mut parts: Vec<_> = records
        .chunks(PART_BYTES)
        .map(|part| v1::TakeOverRequest {
            catalog_part: bytes_of(part),
            ..empty()
        })
        .collect();
    let mut skipped = 0;
    let (total, mut printed_at) = (repository.vaults().count(), Instant::now());
    for (count, vault) in repository.vaults().enumerate() {
        if printed_at.elapsed() >= PROGRESS_INTERVAL {
            message!("read {count} of {total} vaults");
            printed_at = Instant::now();
        }
        let (id, name) = (vault.keys.vault(), name_of(vault)?);
        let roots = repository.found_roots(&vault.keys).await?;
        if known_vaults
            .iter()
            .any(|known| known.id != id && known.name == name.as_str())
        {
            message!(
                "warning: skipping the old vault {name}, because this cluster has another vault with that name"
            );
            skipped += roots.len() as u64;
            continue;
        }
        let existing_keys = known_vaults
            .iter()
            .find(|known| known.id == id)
            .and_then(|known| context.newest_keys(known));
        // Within one cluster, a new key object is not needed, and other administrators might not trust its signer.
        let existing_keys = existing_keys.or_else(|| {
            let stored = holdfast_net::sealed::newest_keys(&vault.objects, &context.admin_public_keys, id);
            stored.filter(|_| kit.cluster == context.cluster)
        });
        let key_object = match existing_keys {
            // Keep this cluster's key object if it already has the newest epoch. Otherwise seal the imported keys.
            Some((.., object)) if holdfast_net::sealed::epoch(object) >= vault.keys.current_epoch() => {
                if context.keys(id)?.is_none_or(|kept| vault.keys.extends(&kept)) {
                    context.keep_keys(&vault.keys)?;
                }
                object.to_vec()
            }
            existing_keys => {
                let latest_number = vault
                    .number
                    .max(existing_keys.map_or(0, |(header, ..)| header.number));
                context.keep_keys(&vault.keys)?;
                context.seal_keys(&vault.keys, &name, latest_number.saturating_add(1))?
            }
        };
        for agent in repository.agents(id) {
            let is_new = known_agents.iter().all(|known| known.name != agent.as_str());
            context.note_vault(id, &name, is_new.then_some(agent))?;
        }
        let vaults = vec![v1::Vault {
            id: bytes_of(id.as_bytes()),
            name: name.to_string(),
            key_object: key_object.into(),
            key_objects: vault.objects.iter().map(|object| bytes_of(object)).collect(),
        }];
        parts.push(v1::TakeOverRequest { vaults, ..empty() });
        parts.extend(roots.chunks(PART_ROOTS).map(|roots| v1::TakeOverRequest {
            roots: roots.to_vec(),
            ..empty()
        }));
    }
    Ok((parts, skipped))
}

/// Returns the vault's name, or a name derived from its ID if the name is lost.
fn name_of(vault: &RecoveredVault) -> Result<Name> {
    match &vault.name {
        Some(name) => Ok(name.clone()),
        None => format!("vault-{}", vault.keys.vault())
            .to_lowercase()
            .parse()
            .map_err(invalid),
    }
}

impl Report<'_> {
    fn text(&self) -> String {
        let mut text = format!(
            "imported {} and {} of archived WAL; this cluster's recovery kit opens them\n",
            count_of(self.snapshots.saturating_sub(self.known_snapshots), "snapshot"),
            count_of(
                self.journal_pages.saturating_sub(self.known_journal_pages),
                "page"
            )
        );
        if self.known_snapshots > 0 || self.known_journal_pages > 0 {
            text.push_str(&format!(
                "already in the catalog: {} and {}\n",
                count_of(self.known_snapshots, "snapshot"),
                count_of(self.known_journal_pages, "page")
            ));
        }
        if !self.agents_to_join.is_empty() {
            text.push_str("Next, move each agent's state directory aside and join its host again:\n");
        }
        for agent in self.agents_to_join {
            text.push_str(&format!(
                "  holdfastctl token create {agent} --replace --out {agent}.token\n"
            ));
        }
        if !self.idle_agents.is_empty() {
            text.push_str(&format!(
                "These hosts have no sources, and must join as new ones, with the vaults that they had: {}\n",
                escape(&self.idle_agents.join(", "))
            ));
        }
        if !self.agents_to_join.is_empty() && std::env::var_os(holdfast_restore::CONTAINER_VARIABLE).is_some()
        {
            text.push_str("With Compose, run the image's command `enroll AGENT --replace` instead.\n");
        }
        if !self.settings_to_enter.is_empty() {
            text.push_str("Stores contain no bucket credentials or channel secrets. Enter them again:\n");
        }
        for command in self.settings_to_enter {
            text.push_str(&format!("  {command}\n"));
        }
        if !self.stores.is_empty() {
            text.push_str("Before any backup runs, check `holdfastctl get stores`. Unless this is a drill, claim the `foreign` stores:\n");
        }
        for store in self.stores {
            text.push_str(&format!("  holdfastctl store claim {store}\n"));
        }
        if !self.sources_to_apply.is_empty() {
            text.push_str(&format!("Apply these sources and their policies again, because the store has no copy of their documents: {}\n", self.sources_to_apply.join(", ")));
        }
        text
    }
}
