//! `audit`: shows, exports and verifies the audit log.
//!
//! The records form a hash chain, so a changed or missing record causes a *break*. The *live* log is the one in the
//! cluster, as opposed to an exported file.

mod file;
mod live;

use crate::{
    cli::{AuditArgs, AuditCommand},
    cluster::{Cluster, Control},
    commands::connect,
    error::{Result, fault, invalid, io},
    output::{self, Format, count_of},
    rows::AuditRow,
};
use file::{Export, Header};
use holdfast_core::{ClusterId, ErrorKind, message};
use holdfast_net::audit::{Break, Head, Record};
use holdfast_proto::v1;
use live::LiveLog;
use serde::Serialize;
use std::{
    io::{BufWriter, Write},
    path::{Path, PathBuf},
};

pub(crate) async fn run(config_dir: Option<PathBuf>, args: AuditArgs) -> Result<()> {
    match args.command {
        None => list(&connect(config_dir).await?, args.output.output).await,
        Some(AuditCommand::Export { out }) => export(&connect(config_dir).await?, out.as_deref()).await,
        Some(AuditCommand::Verify {
            file,
            against,
            output,
        }) => {
            let earlier = against.as_deref().map(Export::open).transpose()?;
            let verified = match file {
                Some(file) => verify_file(&file, earlier)?,
                None => verify_live(&connect(config_dir).await?, earlier).await?,
            };
            output::report_as(&verified, output.output, || verified.text())
        }
    }
}

async fn list(cluster: &Cluster, format: Format) -> Result<()> {
    let request = |after| v1::ListRequest { after, limit: 0 };
    let records = cluster
        .list(Control::list_audit, request, |page| (page.records, page.next))
        .await?;
    let rows: Vec<AuditRow> = records.into_iter().map(AuditRow::from).collect();
    output::print(&output::rows(&rows, format)?)
}

async fn export(cluster: &Cluster, out: Option<&Path>) -> Result<()> {
    let (count, first_break) = match out {
        Some(path) => export_to_file(cluster, path).await?,
        None => write_log(cluster, std::io::stdout()).await?,
    };
    message!("Exported {}.", count_of(count, "audit record"));
    match first_break {
        None => Ok(()),
        Some(broken) => Err(fault(ErrorKind::Findings, format!("{LIVE_LOG_NAME}: {broken}"))),
    }
}

/// Exports the log to a file, which appears only when it is complete. Returns the same as [`write_log`].
async fn export_to_file(cluster: &Cluster, path: &Path) -> Result<(u64, Option<Break>)> {
    if path.symlink_metadata().is_ok() {
        return Err(
            fault(ErrorKind::Conflict, format!("{} already exists", path.display()))
                .with_hint("choose another file for --out"),
        );
    }
    let write_error = || io(format!("write {}", path.display()));
    let dir = holdfast_fs::parent_dir(path);
    let file = tempfile::NamedTempFile::new_in(dir).map_err(write_error())?;
    let written = write_log(cluster, file.as_file()).await?;
    file.as_file().sync_all().map_err(write_error())?;
    file.persist_noclobber(path)
        .map_err(|error| write_error()(error.error))?;
    holdfast_fs::sync_dir(dir).map_err(write_error())?;
    Ok(written)
}

/// Writes the cluster's audit log to `out`. Returns the number of records and the first break in their hash chain. A
/// broken log is still exported, as evidence.
async fn write_log(cluster: &Cluster, out: impl Write) -> Result<(u64, Option<Break>)> {
    let (mut log, mut out) = (LiveLog::open(cluster).await?, BufWriter::new(out));
    let write_error = || io("write the export");
    file::write_header(&mut out, &Header::new(cluster.context.cluster, log.head)).map_err(write_error())?;
    let (mut head, mut first_break, mut count) = (Head::default(), None, 0);
    while let Some(record) = log.next_record().await? {
        file::write_record(&mut out, &record).map_err(write_error())?;
        first_break = first_break.or_else(|| head.push(&record).err());
        count += 1;
    }
    out.flush().map_err(write_error())?;
    Ok((count, first_break))
}

fn verify_file(path: &Path, earlier: Option<Export>) -> Result<VerificationReport> {
    let mut export = Export::open(path)?;
    let mut verifier = ChainVerifier::new(export.name.clone(), export.cluster(), earlier)?;
    while let Some(record) = export.next_record()? {
        verifier.push(&record)?;
    }
    verifier.finish()
}

async fn verify_live(cluster: &Cluster, earlier: Option<Export>) -> Result<VerificationReport> {
    let mut verifier = ChainVerifier::new(LIVE_LOG_NAME.into(), cluster.context.cluster, earlier)?;
    let mut log = LiveLog::open(cluster).await?;
    while let Some(record) = log.next_record().await? {
        verifier.push(&record)?;
    }
    verifier.finish()
}

/// The name of the cluster's log in messages.
const LIVE_LOG_NAME: &str = "the cluster's audit log";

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
            .map_err(|broken| fault(ErrorKind::Findings, format!("{name}: {broken}")))?;
        if let Some(earlier) = &mut self.earlier
            && let Some(expected) = earlier.next_record()?
        {
            if expected != *record {
                let text = format!(
                    "the history was rewritten: record {} differs between {name} and {}",
                    record.sequence, earlier.name
                );
                return Err(fault(ErrorKind::Findings, text));
            }
            self.compared += 1;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<VerificationReport> {
        let name = &self.name;
        if self.head.sequence == 0 {
            // Every log starts with the record of `init`.
            return Err(fault(ErrorKind::Findings, format!("{name} contains no records")));
        }
        if let Some(earlier) = &mut self.earlier
            && earlier.next_record()?.is_some()
        {
            let text = format!(
                "{name} ends at record {}, but {} has later records: the log was truncated or rolled back, or is the \
                 older of the two",
                self.head.sequence, earlier.name
            );
            return Err(fault(ErrorKind::Findings, text));
        }
        Ok(VerificationReport {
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
        format!(
            "The hash chain of {} is intact. Last hash: {}\n{comparison}\n",
            count_of(self.records, "record"),
            self.last_hash
        )
    }
}
