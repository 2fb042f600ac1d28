//! `audit`: shows, exports and verifies the audit log.
//!
//! The records form a hash chain, so a changed or missing record causes a *break*. The *live* log is the one in the
//! cluster, as opposed to an exported file or the copy in a store.

mod file;
mod live;
mod report;
mod source;
mod stored;
mod summary;

pub(crate) use stored::StoredAudit;

use crate::{
    cli::{AuditArgs, AuditCommand, RestoreArgs},
    cluster::{Cluster, Control},
    commands::{connect, period::Period},
    output::{self, Format, count_of},
    rows::AuditRow,
};
use file::{Export, Header};
use holdfast_client::data::{Delivery, audited};
use holdfast_core::{
    ClusterId, Result,
    fault::{conflict, findings, invalid, io, unsupported},
    message,
};
use holdfast_net::{
    audit::{Break, Head, Record},
    audit_copy, durable, pem,
    pki::Fingerprint,
};
use holdfast_proto::v1;
use serde::Serialize;
use source::{Reader, Source};
use std::{
    io::{BufWriter, Write},
    path::{Path, PathBuf},
};

/// Maximum size of the file with a root certificate.
const CA_FILE_MAX: usize = 64 * 1024;

pub(crate) async fn run(config_dir: Option<PathBuf>, args: AuditArgs) -> Result<()> {
    match args.command {
        None => {
            let period = Period::parse(&args.period)?;
            list(
                &connect(config_dir).await?,
                args.log,
                period,
                args.all,
                args.output.output,
            )
            .await
        }
        Some(AuditCommand::Report { period, format, out }) => {
            let period = Period::parse(&period)?;
            report::run(&connect(config_dir).await?, period, format, out.as_deref()).await
        }
        Some(AuditCommand::Logs { store, output }) => {
            let source = Source::open(config_dir, &store).await?;
            output::print(&output::rows(&source.logs().await?, output.output)?)?;
            source.require_intact()
        }
        Some(AuditCommand::Export {
            out,
            signed,
            log,
            store,
        }) => {
            export(
                &Source::open(config_dir, &store).await?,
                log,
                signed,
                out.as_deref(),
            )
            .await
        }
        Some(AuditCommand::Verify {
            file,
            ca,
            log,
            store,
            against,
            output,
        }) => {
            let earlier = against.as_deref().map(Export::open).transpose()?;
            let verified = match file {
                Some(file) => verify_file(&file, ca.as_deref(), earlier)?,
                None => verify_log(&Source::open(config_dir, &store).await?, log, earlier).await?,
            };
            output::report_as(&verified, output.output, || verified.text())
        }
    }
}

/// How a restore on this machine appears in the audit log. A restore on an agent is recorded with its job.
pub(crate) struct RestoreRecord {
    /// `None` if the restore is not recorded.
    description: Option<String>,
    directory: Option<PathBuf>,
    delivery: Delivery,
}

impl RestoreRecord {
    pub(crate) fn of(args: &RestoreArgs) -> Self {
        // `--into` is omitted, because it is not validated yet and may contain a password.
        let mut words = vec![args.source.as_str()];
        let dump = &args.dump;
        words.extend(args.server.database.iter().flat_map(|name| ["--database", name]));
        words.extend(dump.table.iter().flat_map(|name| ["--table", name]));
        words.extend(
            dump.into_database
                .iter()
                .flat_map(|name| ["--into-database", name]),
        );
        words.extend(dump.rename.iter().flat_map(|name| ["--as", name]));
        words.extend(args.server.replace.then_some("--replace"));
        words.extend(dump.mask.is_some().then_some("--mask"));
        // A proposal of rules restores nothing. The controller records its reads.
        let restores = !args.files.dry_run && !dump.propose_rules;
        Self {
            delivery: if dump.mask.is_some() {
                Delivery::MaskedCopy
            } else {
                Delivery::Original
            },
            description: (args.agent.is_none() && restores).then(|| words.join(" ")),
            directory: args.to.clone(),
        }
    }

    /// Runs the restore, and records its start and its outcome.
    pub(crate) async fn around<T>(
        self,
        cluster: &Cluster,
        restore: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        match &self.description {
            Some(description) => {
                audited(
                    cluster,
                    self.delivery,
                    description,
                    self.directory.as_deref(),
                    restore,
                )
                .await
            }
            None => restore.await,
        }
    }
}

async fn list(cluster: &Cluster, log: u32, period: Period, all: bool, format: Format) -> Result<()> {
    let (_, first_page) = live::locate(cluster, log).await?;
    let request = |after: String| v1::SearchAuditRequest {
        after: if after.is_empty() {
            first_page.clone()
        } else {
            after
        },
        limit: 0,
        since: period.since,
        until: period.until,
        omit_routine: !all && matches!(format, Format::Table | Format::Wide),
    };
    let records = cluster
        .list(Control::search_audit, request, |page| (page.records, page.next))
        .await?;
    let rows: Vec<AuditRow> = records.into_iter().map(AuditRow::from).collect();
    output::print(&output::rows(&rows, format)?)?;
    note_other_logs(log, live::logs(cluster).await?.len());
    Ok(())
}

/// Points out that the current log is not the whole history.
fn note_other_logs(selected: u32, count: usize) {
    if selected == 0 && count > 1 {
        message!(
            "note: this is one of {count} audit logs; list them with `holdfastctl audit logs`, and select one with --log"
        );
    }
}

async fn export(source: &Source, number: u32, is_signed: bool, out: Option<&Path>) -> Result<()> {
    let (summary, log) = source.read(number).await?;
    if is_signed && summary.signature.is_none() {
        let text = "the controller did not sign the audit log";
        return Err(unsupported(text).with_hint("upgrade the controller, or omit --signed"));
    }
    let header = Header::new(
        summary.cluster,
        summary.head,
        summary.signature.filter(|_| is_signed),
    );
    let (count, first_break) = match out {
        Some(path) => export_to_file(&header, log, path).await?,
        None => write_log(&header, log, std::io::stdout()).await?,
    };
    message!("Exported {}.", count_of(count, "audit record"));
    note_other_logs(number, source.logs().await?.len());
    match first_break {
        None => source.require_intact(),
        Some(broken) => Err(findings(format!("{}: {broken}", summary.name))),
    }
}

/// Exports the log to a file, which appears only when it is complete. Returns the same as [`write_log`].
async fn export_to_file(header: &Header, log: Reader<'_>, path: &Path) -> Result<(u64, Option<Break>)> {
    if path.symlink_metadata().is_ok() {
        return Err(
            conflict(format!("{} already exists", path.display())).with_hint("choose another file for --out")
        );
    }
    let write_error = || io(format!("write {}", path.display()));
    let dir = holdfast_fs::parent_dir(path);
    let file = tempfile::NamedTempFile::new_in(dir).map_err(write_error())?;
    let written = write_log(header, log, file.as_file()).await?;
    file.as_file().sync_all().map_err(write_error())?;
    file.persist_noclobber(path)
        .map_err(|error| write_error()(error.error))?;
    holdfast_fs::sync_dir(dir).map_err(write_error())?;
    Ok(written)
}

/// Writes an audit log to `out`. Returns the number of records and the first break in their hash chain. A
/// broken log is still exported, as evidence.
async fn write_log(header: &Header, mut log: Reader<'_>, out: impl Write) -> Result<(u64, Option<Break>)> {
    let mut out = BufWriter::new(out);
    let write_error = || io("write the export");
    file::write_header(&mut out, header).map_err(write_error())?;
    let (mut head, mut first_break, mut count) = (Head::default(), None, 0);
    while let Some(record) = log.next_record().await? {
        file::write_record(&mut out, &record).map_err(write_error())?;
        first_break = first_break.or_else(|| head.push(&record).err());
        count += 1;
    }
    out.flush().map_err(write_error())?;
    Ok((count, first_break))
}

fn verify_file(path: &Path, ca: Option<&Path>, earlier: Option<Export>) -> Result<VerificationReport> {
    let mut export = Export::open(path)?;
    let mut verifier = ChainVerifier::new(export.name.clone(), export.cluster(), earlier)?;
    while let Some(record) = export.next_record()? {
        verifier.push(&record)?;
    }
    let Some(ca) = ca else {
        if export.signature().is_some() {
            message!(
                "note: the export's signature was not checked; add --ca with the cluster's root certificate"
            );
        }
        return verifier.finish(None);
    };
    let roots = pem::certificates(&durable::read_text(ca, CA_FILE_MAX)?)?;
    let root = roots
        .first()
        .ok_or_else(|| invalid(format!("{} contains no certificate", ca.display())))?;
    let signature = export
        .signature()
        .ok_or_else(|| findings(format!("{} is not signed", export.name)))?;
    verifier.finish(Some((signature, Fingerprint::of(root))))
}

async fn verify_log(source: &Source, number: u32, earlier: Option<Export>) -> Result<VerificationReport> {
    source.require_intact()?;
    let (summary, mut log) = source.read(number).await?;
    let mut verifier = ChainVerifier::new(summary.name, summary.cluster, earlier)?;
    while let Some(record) = log.next_record().await? {
        verifier.push(&record)?;
    }
    note_other_logs(number, source.logs().await?.len());
    verifier.finish(
        summary
            .signature
            .as_deref()
            .map(|signature| (signature, source.root())),
    )
}

/// Verifies a log one record at a time, and compares it with an earlier export.
struct ChainVerifier {
    /// The name of the log in messages.
    name: String,
    cluster: ClusterId,
    /// The last record that was verified.
    head: Head,
    earlier: Option<Export>,
    /// Number of records that matched the earlier export.
    compared: u64,
}

impl ChainVerifier {
    fn new(name: String, cluster: ClusterId, earlier: Option<Export>) -> Result<Self> {
        if let Some(earlier) = earlier.as_ref().filter(|earlier| earlier.cluster() != cluster) {
            return Err(invalid(format!(
                "{} was exported from cluster {}, but {name} belongs to cluster {cluster}",
                earlier.name,
                earlier.cluster()
            )));
        }
        Ok(Self {
            name,
            cluster,
            head: Head::default(),
            earlier,
            compared: 0,
        })
    }

    fn push(&mut self, record: &Record) -> Result<()> {
        let name = &self.name;
        self.head
            .push(record)
            .map_err(|broken| findings(format!("{name}: {broken}")))?;
        if let Some(earlier) = &mut self.earlier
            && let Some(expected) = earlier.next_record()?
        {
            if expected != *record {
                return Err(findings(format!(
                    "the history was rewritten: record {} differs between {name} and {}",
                    record.sequence, earlier.name
                )));
            }
            self.compared += 1;
        }
        Ok(())
    }

    /// Checks the end of the log and, if one is given, its signature against a root certificate.
    fn finish(mut self, signature: Option<(&str, Fingerprint)>) -> Result<VerificationReport> {
        let name = &self.name;
        if self.head.sequence == 0 {
            // Every log starts with the record of `init`.
            return Err(findings(format!("{name} contains no records")));
        }
        if let Some(earlier) = &mut self.earlier
            && earlier.next_record()?.is_some()
        {
            return Err(findings(format!(
                "{name} ends at record {}, but {} has later records: the log was truncated or rolled back, or is the \
                 older of the two",
                self.head.sequence, earlier.name
            )));
        }
        let signed_by = signature
            .map(|(signature, root)| audit_copy::verify_head(signature, root, self.cluster, self.head))
            .transpose()
            .map_err(|error| findings(format!("{name} has an invalid signature: {error}")))?;
        Ok(VerificationReport {
            signed_by,
            cluster: self.cluster,
            records: self.head.sequence,
            last_hash: hex::encode(self.head.hash),
            compared_records: self.compared,
        })
    }
}

#[derive(Serialize)]
struct VerificationReport {
    cluster: ClusterId,
    records: u64,
    last_hash: String,
    /// Number of records that were found to be identical in the earlier export.
    compared_records: u64,
    /// The controller whose signature was verified.
    signed_by: Option<String>,
}

impl VerificationReport {
    fn text(&self) -> String {
        let comparison = match self.compared_records {
            0 => "To detect a rewritten history, add --against with an earlier export.".to_owned(),
            count => format!(
                "The log starts with the earlier export's {}.",
                count_of(count, "record")
            ),
        };
        let signature = self
            .signed_by
            .as_ref()
            .map(|signer| format!("The signature of {signer} is valid.\n"));
        let signature = signature.unwrap_or_default();
        format!(
            "The hash chain of {} is intact. Last hash: {}\n{signature}{comparison}\n",
            count_of(self.records, "record"),
            self.last_hash
        )
    }
}
