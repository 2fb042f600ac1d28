//! `get` and `describe`: list and show the cluster's resources.
//!
//! A source's *journal* is its archived change log. It holds PostgreSQL WAL files, or ranges of continuously read
//! *streams* such as Redis commands, and the two are shown differently.

use super::{apply, period::Period};
use crate::{
    address::{Address, At},
    cli::{DescribeArgs, GetArgs, Kind},
    cluster::{Cluster, Control, wire_source},
    output::{self, Format, Row},
    rows::{
        AgentRow, JobRow, JournalDescription, MemberRow, PolicyRow, ScheduleRow, SnapshotRow,
        StreamDescription, TaskRow, TimelineRow, VaultRow,
    },
    selector::resolve_id,
};
pub(super) use holdfast_client::journal::{Journal, journal, journal_summary};
use holdfast_core::{
    ErrorKind, Fault, Generation, Result, SourceRef,
    fault::{invalid, not_found},
    is_range_entry, message,
};
use holdfast_driver_postgres::restore::contents;
use holdfast_net::status::from_status;
use holdfast_proto::v1;
use serde::Serialize;
use std::{io::IsTerminal as _, time::Duration};

/// Polling interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// The escape sequence that clears a terminal and moves the cursor to the top left.
const CLEAR_SCREEN: &str = "\x1b[2J\x1b[H";

pub(crate) async fn get(cluster: &Cluster, args: &GetArgs) -> Result<()> {
    let period = Period::parse(&args.period)?;
    if period != Period::default() && args.kind != Kind::Jobs {
        return Err(invalid("--since and --until apply only to `get jobs`"));
    }
    if period != Period::default() && args.name.is_some() {
        return Err(invalid("specify either a job or a period"));
    }
    let query = Query {
        name: args.name.as_deref(),
        include_deleted: args.include_deleted,
        period,
    };
    let mut last_output = query.render(cluster, args.kind, args.output).await?;
    output::print(&last_output)?;
    if !args.watch {
        return Ok(());
    }
    loop {
        tokio::select! {
            _ = tokio::signal::ctrl_c() => return Err(Fault::new(ErrorKind::Interrupted, "stopped watching")),
            () = tokio::time::sleep(WATCH_INTERVAL) => {}
        }
        let latest = match query.render(cluster, args.kind, args.output).await {
            Err(fault) if fault.kind.is_transient() => {
                message!("warning: {fault}; retrying");
                continue;
            }
            other => other?,
        };
        if latest != last_output {
            let clear = if std::io::stdout().is_terminal() {
                CLEAR_SCREEN
            } else {
                ""
            };
            output::print(&format!("{clear}{latest}"))?;
            last_output = latest;
        }
    }
}

pub(crate) async fn describe(cluster: &Cluster, args: &DescribeArgs) -> Result<()> {
    if !matches!(args.output, Format::Yaml | Format::Json) {
        return Err(invalid("describe supports only yaml and json output")
            .with_hint("for tables, use holdfastctl get"));
    }
    let query = Query {
        name: args.name.as_deref(),
        include_deleted: true,
        period: Period::default(),
    };
    if args.kind == Kind::Journal {
        // A journal has many files, so show its ranges and gaps instead.
        return output::print(&query.describe_journal(cluster, args.output).await?);
    }
    output::print(&query.render(cluster, args.kind, args.output).await?)
}

/// The description of a journal, merged with the description of its streams.
#[derive(Serialize)]
struct WithStreams<T> {
    #[serde(flatten)]
    journal: T,
    #[serde(flatten)]
    streams: Option<StreamDescription>,
}

/// The selection that the arguments of `get` or `describe` make.
struct Query<'a> {
    name: Option<&'a str>,
    include_deleted: bool,
    /// When the listed jobs were created.
    period: Period,
}

impl Query<'_> {
    /// Fetches the selected resources of `kind`, and formats them.
    async fn render(&self, cluster: &Cluster, kind: Kind, format: Format) -> Result<String> {
        match kind {
            Kind::Snapshots => self.snapshots(cluster, format).await,
            Kind::Sources => self.format_matching(apply::sources(cluster).await?, "source", format),
            Kind::Agents => self.format_matching(agents(cluster).await?, "agent", format),
            Kind::Jobs => self.format_matching(jobs(cluster, self.period).await?, "job", format),
            Kind::Members => self.format_matching(
                cluster
                    .members()
                    .await?
                    .into_iter()
                    .map(MemberRow::from)
                    .collect(),
                "member",
                format,
            ),
            Kind::Vaults => self.format_matching(vaults(cluster).await?, "vault", format),
            Kind::Policies => self.format_matching(apply::policies(cluster).await?, "policy", format),
            Kind::Stores => self.format_matching(super::stores::list(cluster).await?, "store", format),
            Kind::Plans => self.format_matching(crate::recovery::plans(cluster).await?, "plan", format),
            Kind::Groups => self.format_matching(super::backup::group::list(cluster).await?, "group", format),
            Kind::GroupRuns => output::rows(
                &super::backup::group::runs(cluster, self.name, self.include_deleted).await?,
                format,
            ),
            Kind::Schedule => self.schedule(cluster, format).await,
            Kind::Tasks => {
                let response = cluster
                    .control()
                    .list_tasks(v1::ListTasksRequest {})
                    .await
                    .map_err(from_status)?;
                let tasks = response.into_inner().tasks.into_iter().map(TaskRow::from);
                self.format_matching(tasks.collect(), "task", format)
            }
            Kind::Journal => self.list_journal(cluster, format).await,
        }
    }

    async fn snapshots(&self, cluster: &Cluster, format: Format) -> Result<String> {
        let rows: Vec<SnapshotRow> = match self.name {
            None => cluster.snapshots(None, self.include_deleted).await?,
            Some(name) => match name.parse::<SourceRef>() {
                Ok(source) => {
                    let found = cluster.snapshots(Some(&source), self.include_deleted).await?;
                    if found.is_empty() {
                        check_exists(cluster, &source).await?;
                    }
                    found
                }
                // Not a source name, so it must identify one snapshot.
                Err(_) => {
                    let (_, id) = resolve_id(cluster, name).await?;
                    vec![cluster.snapshot(id).await?]
                }
            },
        };
        output::rows(&rows, format)
    }

    async fn schedule(&self, cluster: &Cluster, format: Format) -> Result<String> {
        let source = self.name.map(str::parse::<SourceRef>).transpose();
        let source = source.map_err(invalid)?;
        let mut rows = schedule_rows(cluster, source.as_ref()).await?;
        if matches!(format, Format::Table | Format::Wide) {
            let policies = apply::policies(cluster).await?;
            // The state of a source without a next run explains what it waits for.
            for row in rows.iter_mut().filter(|row| row.next_millis > 0) {
                let policy = policies
                    .iter()
                    .find(|policy| row.policy.as_ref() == Some(&policy.name));
                row.in_words = policy.map(PolicyRow::schedule_in_words);
            }
        }
        output::rows(&rows, format)
    }

    /// Formats the content of a journal: its files for WAL, and otherwise the periods that its streams cover.
    async fn list_journal(&self, cluster: &Cluster, format: Format) -> Result<String> {
        if let Some(streams) = self.streams(cluster).await?.filter(|streams| !streams.is_wal()) {
            return output::rows(&streams.periods, format);
        }
        let mut files = self.fetch_journal(cluster).await?.files;
        // Omit the journal files that hold ranges of a stream.
        files.retain(|file| !is_range_entry(&file.name));
        output::rows(&files, format)
    }

    /// The streams of the source's current journal.
    async fn streams(&self, cluster: &Cluster) -> Result<Option<StreamDescription>> {
        let address = self.journal_address()?;
        let streams = StreamDescription::of(&journal_summary(cluster, &address.source).await?);
        // `SOURCE@SNAPSHOT` may select an earlier journal of a PostgreSQL source, which the current streams do not
        // describe.
        Ok(streams.filter(|streams| address.at == At::Latest || !streams.is_wal()))
    }

    /// Formats the ranges and gaps of a journal: by timeline for WAL, and otherwise by stream.
    async fn describe_journal(&self, cluster: &Cluster, format: Format) -> Result<String> {
        let streams = self.streams(cluster).await?;
        if streams.as_ref().is_some_and(|streams| !streams.is_wal()) {
            let journal = serde_json::json!({"kind": "StreamJournal"});
            return output::value(&WithStreams { journal, streams }, format);
        }
        let journal = self.fetch_journal(cluster).await?;
        let files = journal.files.iter().map(|file| (file.name.as_str(), file.bytes));
        let deleted = journal
            .deleted
            .iter()
            .map(|(first, last)| (first.as_str(), last.as_str()));
        let timelines = contents(files, deleted).map_err(invalid)?;
        let rows: Vec<TimelineRow> = timelines.into_iter().map(TimelineRow::from).collect();
        // `tails` lists the agents' spools, which may hold WAL that is not archived yet.
        let description = WithStreams {
            journal: JournalDescription::new(&rows, &journal.tails),
            streams,
        };
        output::value(&description, format)
    }

    fn journal_address(&self) -> Result<Address> {
        let name = self.name.ok_or_else(|| {
            invalid("a source name is required to show a journal")
                .with_hint("holdfastctl get journal AGENT/SOURCE")
        })?;
        name.parse()
    }

    /// Returns a source's current journal or, for `SOURCE@SNAPSHOT`, the journal that is replayed after that snapshot.
    async fn fetch_journal(&self, cluster: &Cluster) -> Result<Journal> {
        let address = self.journal_address()?;
        let generation = match address.at {
            At::Latest => None,
            _ => Some(Generation::of_snapshot(cluster.resolve(&address).await?.sequence)),
        };
        journal(cluster, &address.source, generation).await
    }

    /// Formats the row with the requested name, or all rows if no name was given.
    fn format_matching<R: Row>(&self, mut rows: Vec<R>, noun: &str, format: Format) -> Result<String> {
        if let Some(name) = self.name {
            rows.retain(|row| row.name() == name);
            if rows.is_empty() {
                let plural = noun
                    .strip_suffix('y')
                    .map_or_else(|| format!("{noun}s"), |stem| format!("{stem}ies"));
                return Err(not_found(format!("{noun} {name:?} does not exist"))
                    .with_hint(format!("holdfastctl get {plural}")));
            }
        }
        output::rows(&rows, format)
    }
}

/// Fails if the source does not exist. Otherwise the output would be the same as for a source without snapshots.
async fn check_exists(cluster: &Cluster, source: &SourceRef) -> Result<()> {
    let all = apply::sources(cluster).await?;
    if all.iter().any(|row| row.name() == source.to_string()) {
        return Ok(());
    }
    Err(not_found(format!("source {source} does not exist")).with_hint("holdfastctl get sources"))
}

pub(crate) async fn agents(cluster: &Cluster) -> Result<Vec<AgentRow>> {
    let request = |after| v1::ListRequest { after, limit: 0 };
    let found = cluster
        .list(Control::list_agents, request, |page| (page.agents, page.next))
        .await?;
    found.into_iter().map(AgentRow::try_from).collect()
}

/// The upcoming backups of one source, or of all.
pub(super) async fn schedule_rows(cluster: &Cluster, source: Option<&SourceRef>) -> Result<Vec<ScheduleRow>> {
    let request = |after| v1::ListScheduleRequest {
        source: source.map(wire_source),
        runs: 0,
        after,
    };
    let found = cluster
        .list(Control::list_schedule, request, |page| (page.sources, page.next))
        .await?;
    found.into_iter().map(ScheduleRow::try_from).collect()
}

pub(super) async fn vaults(cluster: &Cluster) -> Result<Vec<VaultRow>> {
    let response = cluster
        .control()
        .list_vaults(v1::ListVaultsRequest {})
        .await
        .map_err(from_status)?
        .into_inner();
    response.vaults.into_iter().map(VaultRow::try_from).collect()
}

async fn jobs(cluster: &Cluster, period: Period) -> Result<Vec<JobRow>> {
    let request = |after| v1::ListRequest { after, limit: 0 };
    let found = cluster
        .list(Control::list_jobs, request, |page| (page.jobs, page.next))
        .await?;
    let selected = found.into_iter().filter(|job| period.contains(job.created_at));
    selected.map(JobRow::try_from).collect()
}
