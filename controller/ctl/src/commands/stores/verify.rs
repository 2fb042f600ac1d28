//! `verify`: the controllers check the contents of the stores without keys, and this machine checks the data of
//! snapshots and journals with keys.

mod streams;
pub(crate) mod test_restore;

use crate::{
    cluster::Cluster,
    commands::{apply, data::Opener, get},
    output::{self, Format, bytes, count_of},
    progress::Ticker,
    rows::{SnapshotRow, id},
};
use holdfast_core::{
    Code, ErrorKind, Fault, Generation, Result, SnapshotId, SourceRef, VaultId,
    fault::{denied, not_found, unavailable},
    is_range_entry, message,
};
use holdfast_net::status::from_status;
use holdfast_proto::v1::{self, verify_stores_response::Body};
use holdfast_restore::{Problem, Progress, Verifier, VerifyReport, shown};
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicBool},
};

/// Maximum number of findings that are listed. Further findings are only counted.
const FINDINGS_LISTED: usize = 10_000;

/// The result of a verification.
#[derive(Debug, Default, Serialize)]
struct Report {
    findings: Vec<Finding>,
    findings_count: u64,
    /// Number of objects that were repaired from another store.
    healed: u64,
    /// Notes on the verification of secondary stores.
    copies: Vec<String>,
    packs: u64,
    pack_bytes: u64,
    objects: u64,
    snapshots: u64,
    /// Sources whose snapshots or journals were not checked, because this user has no keys for them.
    without_keys: BTreeSet<String>,
    /// Number of journal pages checked.
    pages: u64,
    nodes: u64,
    chunks: u64,
    chunk_bytes: u64,
}

/// An object that is damaged, missing or could not be verified, with the snapshots that depend on it.
#[derive(Debug, Serialize)]
struct Finding {
    object: String,
    problem: String,
    snapshots: Vec<SnapshotId>,
    #[serde(skip)]
    code: Option<Code>,
}

impl Finding {
    fn new(object: String, problem: String, snapshots: Vec<SnapshotId>) -> Self {
        Self {
            object,
            problem,
            snapshots,
            code: None,
        }
    }

    fn with_code(self, code: Option<Code>) -> Self {
        Self { code, ..self }
    }
}

impl Report {
    /// Whether every finding is about a missing key epoch. Findings carry their cause only as text.
    fn lacks_only_keys(&self) -> bool {
        let lacks_key = |finding: &Finding| finding.code == Some(Code::UnknownKey);
        self.findings.len() as u64 == self.findings_count && self.findings.iter().all(lacks_key)
    }

    fn add(&mut self, finding: Finding, format: Format) {
        self.findings_count += 1;
        if matches!(format, Format::Table | Format::Wide) {
            message!("FOUND {}: {}", finding.object, finding.problem);
        }
        if self.findings.len() < FINDINGS_LISTED {
            self.findings.push(finding);
        }
    }

    /// Adds the result for one snapshot or journal page. `describe_path` turns a damaged path into a finding's
    /// `object`, and `snapshots` are the affected snapshots.
    fn add_result(
        &mut self,
        result: VerifyReport,
        describe_path: impl Fn(&str) -> String,
        snapshots: &[SnapshotId],
        format: Format,
    ) {
        self.nodes += result.nodes;
        self.chunks += result.chunks;
        self.chunk_bytes += result.bytes;
        let listed = result.findings.listed.len() as u64;
        for Problem {
            path, reason, code, ..
        } in result.findings.listed
        {
            let finding =
                Finding::new(describe_path(&shown(&path)), reason, snapshots.to_vec()).with_code(code);
            self.add(finding, format);
        }
        self.findings_count += result.findings.count.saturating_sub(listed);
    }
}

pub(crate) async fn run(
    cluster: &Cluster,
    source: Option<&SourceRef>,
    read_data: bool,
    format: Format,
) -> Result<()> {
    let mut report = Report::default();
    if source.is_none() {
        verify_stores(cluster, read_data, format, &mut report).await?;
    }
    verify_snapshots(cluster, source, read_data, format, &mut report).await?;
    verify_journals(cluster, source, read_data, format, &mut report).await?;
    output::report_as(&report, format, || text(&report, read_data))?;
    exit_result(&report, source.is_some())
}

/// Returns the command's result: an error if there are findings, or if the requested source could not be verified.
fn exit_result(report: &Report, is_one_source: bool) -> Result<()> {
    // A finding whose object is a controller means that the member could not be verified, not that data is damaged.
    let is_about_controller = |finding: &Finding| finding.object.starts_with("controller ");
    let is_about_unchecked_store =
        |finding: &Finding| finding.object.starts_with("store ") && finding.code == Some(Code::NotVerified);
    match report.findings_count {
        0 if is_one_source && !report.without_keys.is_empty() => Err(denied(
            "the source was not verified, because this user has no keys for its vault",
        )
        .with_hint("`holdfastctl verify` without a source checks the stores and needs no keys")),
        0 => Ok(()),
        count if report.findings.iter().all(is_about_controller) => Err(Fault::new(
            ErrorKind::Findings,
            format!(
                "the leader's store is intact, but {} could not be verified",
                count_of(count, "other controller")
            ),
        )
        .with_hint("holdfastctl cluster members")),
        count if report.findings.iter().all(is_about_unchecked_store) => Err(Fault::new(
            ErrorKind::Findings,
            format!(
                "{} could not be checked or repaired",
                count_of(count, "secondary store")
            ),
        )
        .with_hint("holdfastctl get stores")),
        count if report.lacks_only_keys() => Err(Fault::new(
            ErrorKind::Findings,
            format!(
                "{} could not be verified, because a key is missing",
                count_of(count, "object")
            ),
        )
        .with_hint("run `holdfastctl key status`; if it reports no problem, the data may be damaged")),
        count => Err(Fault::new(
            ErrorKind::Findings,
            format!("{} damaged or missing", count_of(count, "object")),
        )
        .with_hint(
            "restore the affected data from another snapshot or site, then investigate why the store lost it",
        )),
    }
}

fn text(report: &Report, read_data: bool) -> String {
    let depth = if read_data {
        "every byte read"
    } else {
        "structure only; --read-data reads every byte"
    };
    let mut notes: String = report.copies.iter().map(|note| format!("{note}\n")).collect();
    if !report.without_keys.is_empty() {
        notes.push_str(&format!(
            "did not open the backups of {}: this user has no keys for them\n",
            count_of(report.without_keys.len(), "source")
        ));
    }
    if report.healed > 0 {
        notes.push_str(&format!(
            "repaired {} from another store\n",
            count_of(report.healed, "damaged or missing object")
        ));
    }
    format!(
        "{notes}{} ({}), {}, {}, {}: {}, {} ({}); {depth}: {}\n",
        count_of(report.packs, "pack"),
        bytes(report.pack_bytes),
        count_of(report.objects, "other object"),
        count_of(report.snapshots, "snapshot"),
        count_of(report.pages, "journal page"),
        count_of(report.nodes, "node"),
        count_of(report.chunks, "chunk"),
        bytes(report.chunk_bytes),
        count_of(report.findings_count, "finding"),
    )
}

/// Has the controllers check everything in their stores, which needs no keys.
async fn verify_stores(
    cluster: &Cluster,
    read_data: bool,
    format: Format,
    report: &mut Report,
) -> Result<()> {
    let request = v1::VerifyStoresRequest { read_data };
    let mut stream = cluster
        .control()
        .verify_stores(request)
        .await
        .map_err(from_status)?
        .into_inner();
    let mut summary = None;
    while let Some(message) = stream.message().await.map_err(from_status)? {
        match message.body {
            Some(Body::Finding(v1::Finding {
                object,
                is_unverified,
                problem,
                snapshots,
            })) => {
                let snapshots: Vec<SnapshotId> =
                    snapshots.iter().map(|raw| id(raw)).collect::<Result<_>>()?;
                let affected = Vec::from_iter(snapshots.iter().map(ToString::to_string));
                report.add(
                    Finding::new(object, problem, snapshots)
                        .with_code(is_unverified.then_some(Code::NotVerified)),
                    format,
                );
                if !affected.is_empty() && matches!(format, Format::Table | Format::Wide) {
                    message!("  affected snapshots: {}", affected.join(", "));
                }
            }
            Some(Body::Summary(found)) => summary = Some(found),
            None => {}
        }
    }
    // A stream that ends without a summary means that the verification is incomplete.
    let v1::VerifySummary {
        packs,
        pack_bytes,
        objects,
        findings,
        healed,
        notes,
    } = summary.ok_or_else(|| unavailable("the controller ended the verification before it was complete"))?;
    (report.packs, report.pack_bytes, report.objects) = (packs, pack_bytes, objects);
    (report.healed, report.copies) = (healed, notes);
    report.findings_count = report.findings_count.max(findings);
    Ok(())
}

/// Verifies the data of the visible snapshots, using the vault keys. Data that snapshots of one vault share is read
/// once.
async fn verify_snapshots(
    cluster: &Cluster,
    source: Option<&SourceRef>,
    read_data: bool,
    format: Format,
    report: &mut Report,
) -> Result<()> {
    let visible = cluster
        .snapshots(source, false)
        .await?
        .into_iter()
        .filter(|row| row.is_visible());
    let mut vaults: BTreeMap<VaultId, Vec<SnapshotRow>> = BTreeMap::new();
    for row in visible {
        if lacks_keys(cluster, row.vault) {
            report.without_keys.insert(row.source.to_string());
        } else {
            vaults.entry(row.vault).or_default().push(row);
        }
    }
    let opener = Opener::new(cluster).await?;
    let progress = Arc::new(Progress::default());
    let cancel = Arc::new(AtomicBool::new(false));
    let _ticker = Ticker::start("verify", Arc::clone(&progress));
    for rows in vaults.into_values() {
        let verifier = Verifier::new(read_data, Arc::clone(&progress), Arc::clone(&cancel));
        for row in rows {
            let outcome = tokio::select! {
                outcome = verify_snapshot(&opener, &verifier, &row, report, format) => outcome,
                _ = tokio::signal::ctrl_c() => Err(Fault::new(ErrorKind::Interrupted, "interrupted before verification was complete")),
            };
            report.snapshots += 1;
            match outcome {
                Err(fault) if affects_only_one_object(&fault) => {
                    let object = format!("snapshot {} of {}", row.id, row.source);
                    report.add(
                        Finding::new(object, fault.message, vec![row.id]).with_code(fault.code),
                        format,
                    );
                }
                other => other?,
            }
        }
    }
    Ok(())
}

/// Verifies the journals, such as archived WAL: every file that a journal page lists must be stored.
async fn verify_journals(
    cluster: &Cluster,
    source: Option<&SourceRef>,
    read_data: bool,
    format: Format,
    report: &mut Report,
) -> Result<()> {
    let mut sources = apply::sources(cluster).await?;
    sources.retain(|row| row.has_journal() && source.is_none_or(|source| row.name == *source));
    if sources.is_empty() {
        return Ok(());
    }
    let vault_by_agent: BTreeMap<_, _> = get::agents(cluster)
        .await?
        .into_iter()
        .map(|row| (row.name.clone(), row.vault))
        .collect();
    let opener = Opener::new(cluster).await?;
    let progress = Arc::new(Progress::default());
    let _ticker = Ticker::start("verify WAL", Arc::clone(&progress));
    for row in sources {
        let vault = vault_by_agent.get(row.name.agent.as_str()).copied();
        let vault = vault.ok_or_else(|| not_found(format!("agent {} does not exist", row.name.agent)))?;
        if lacks_keys(cluster, vault) {
            report.without_keys.insert(row.name.to_string());
            continue;
        }
        let verifier = Verifier::new(read_data, Arc::clone(&progress), Arc::default());
        // Collect the files of the current journal generation (`None`) and of those that a reset has closed.
        let mut files = get::journal(cluster, &row.name, None).await?.files;
        let summary = get::journal_summary(cluster, &row.name).await?;
        let closed_generations: Vec<Generation> = summary
            .closed
            .iter()
            .map(|closed| Generation(closed.generation))
            .collect();
        for &generation in &closed_generations {
            files.extend(get::journal(cluster, &row.name, Some(generation)).await?.files);
        }
        let pages: BTreeSet<SnapshotId> = files.iter().map(|file| file.page).collect();
        for page_id in pages {
            let verifying = async {
                let page = opener.page(&row.name, vault, page_id).await?;
                verifier.verify(&page).await.map_err(Fault::from)
            };
            let outcome = tokio::select! {
                outcome = verifying => outcome,
                _ = tokio::signal::ctrl_c() => Err(Fault::new(ErrorKind::Interrupted, "interrupted before verification was complete")),
            };
            report.pages += 1;
            let describe_path = |path: &str| {
                let kind = if is_range_entry(path.trim_start_matches('/')) {
                    "journal"
                } else {
                    "WAL"
                };
                format!("{kind} of {} {path}", row.name)
            };
            match outcome {
                Ok(result) => report.add_result(result, describe_path, &[], format),
                // The page itself is unusable, so report all the files in it.
                Err(fault) if affects_only_one_object(&fault) => {
                    let names: Vec<&str> = files
                        .iter()
                        .filter(|file| file.page == page_id)
                        .map(|file| file.name.as_str())
                        .collect();
                    let finding = Finding::new(describe_path(&names.join(" ")), fault.message, Vec::new())
                        .with_code(fault.code);
                    report.add(finding, format);
                }
                Err(fault) => return Err(fault),
            }
        }
        streams::check(
            cluster,
            &row.name,
            vault,
            &closed_generations,
            read_data,
            format,
            report,
        )
        .await?;
    }
    Ok(())
}

/// Whether this is a user who was given no keys for the vault.
fn lacks_keys(cluster: &Cluster, vault: VaultId) -> bool {
    cluster.context.is_user() && matches!(cluster.context.keys(vault), Ok(None))
}

/// Whether the fault affects only the current snapshot or page, so that verification can continue with the others.
fn affects_only_one_object(fault: &Fault) -> bool {
    matches!(
        fault.kind,
        ErrorKind::Corrupt | ErrorKind::NotFound | ErrorKind::Denied | ErrorKind::Unauthenticated
    )
}

async fn verify_snapshot(
    opener: &Opener<'_>,
    verifier: &Verifier,
    row: &SnapshotRow,
    report: &mut Report,
    format: Format,
) -> Result<()> {
    let snapshot = opener.open(row).await?;
    let result = verifier.verify(&snapshot).await?;
    let describe_path = |path: &str| format!("{}@{} {path}", row.source, row.id);
    report.add_result(result, describe_path, &[row.id], format);
    Ok(())
}
