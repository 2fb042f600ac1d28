//! `status`: prints an overview of the cluster: whether each source is protected, and the state of the controllers,
//! stores and agents. `doctor` and the console use the same [`Status`].

mod alerts;
mod discovery;
pub(super) mod next_steps;
mod proof;
mod recovery_times;
mod standbys;
mod summary;

use super::access::{
    certificates::{self, Certificate},
    custody,
};
use crate::{
    cluster::{Cluster, Control},
    output::{self, Format, bytes},
    rows::{MemberRow, Rule, SiteRow, SourceMemberRow, StoreRow, StreamRow, ToleranceRow},
};
use alerts::Alert;
pub(crate) use discovery::Discovery;
use holdfast_client::row;
use holdfast_core::{Clock as _, ClusterId, Result, StoreId, SystemClock, fault::findings};
use holdfast_policy::format_duration;
use holdfast_proto::v1;
use recovery_times::RecoveryTime;
use serde::Serialize;
use standbys::Standby;
use std::collections::BTreeMap;

row! {
    /// The cluster's state in its stable JSON form.
    #[derive(Debug, Serialize)]
    pub(crate) struct Status {
        cluster: ClusterId,
        name: String,
        version: String,
        now: Option<String>,
        #[serde(skip)]
        pub(crate) now_millis: u64 = now,
        /// The Raft log index up to which the catalog is applied.
        applied_index: u64,
        catalog_hash: String,
        /// The node IDs of the leader (0 if there is none) and of the member that answered.
        pub(super) leader: u64,
        node: u64,
        pub(super) members: Vec<MemberRow>,
        /// The members' sites, and what happens if each of them is lost.
        sites: Vec<SiteRow> = layout.as_ref().map(SiteRow::all).unwrap_or_default(),
        /// How many members must store a write.
        min_copies: Option<u32> = layout.as_ref().map(|layout| layout.min_copies),
        /// `None` if the controller is too old to report it, or the user is limited to certain vaults.
        failure_tolerance: Option<ToleranceRow> = layout.and_then(|layout| layout.tolerance).map(Into::into),
        pub(super) stores: Vec<Store>,
        /// The secondary stores.
        pub(super) copies: Vec<StoreRow>,
        rule_3_2_1_1_0: Rule = rule.into(),
        pub(super) next_steps: Vec<String> = steps,
        standbys: Vec<Standby>,
        agents: u64,
        pub(super) agents_connected: u64,
        sources: u64,
        /// Sources without a snapshot.
        pub(super) sources_unprotected: u64,
        snapshots: u64,
        jobs_running: u64,
        pub(super) jobs_failed_last_day: u64,
        pub(super) warnings: Vec<String>,
        /// The same warnings, each with its severity, title, cause and next step.
        alerts: Vec<Alert> = Alert::all(&warnings, &severities, &explanations),
        sources_tested: u64,
        sources_untested: u64,
        sources_on_one_disk: u64,
        /// The servers and file systems without a source; `None` if the controller is too old to report them.
        pub(crate) discovery: Option<Discovery>,
        /// The controller addresses that are advertised to agents.
        pub(super) addresses: Vec<String>,
        pub(super) certificates: Vec<Certificate> = certificates::of_controller(certificates, SystemClock.wall()),
        /// The number of sources in each protection state; empty if the controller is too old to report states.
        sources_by_state: BTreeMap<String, u64> = sources_by_state.into_iter().collect(),
        /// The state of each source, the most urgent first.
        pub(crate) protection: Vec<Protection>,
        /// Sources with a restorable snapshot that are not overdue.
        sources_in_time: u64,
        /// Overdue sources.
        sources_late: u64,
        /// Sources without a schedule.
        sources_unplanned: u64,
        /// The source whose newest snapshot is the oldest.
        oldest_source: Option<String>,
        oldest_at: Option<String>,
        /// When a snapshot was last restored as a test.
        tested_at: Option<String>,
        /// When the last full read of the stored data finished.
        scrubbed_at: Option<String>,
        /// Number of critical warnings, which report that data is not protected as promised. They come first in
        /// `warnings`.
        broken: u64,
        /// The latest recovery point of each PostgreSQL source that has a snapshot, and of each other source that has
        /// stream data.
        pub(crate) recoverable: Vec<Recoverable>,
        /// The estimated recovery time of each PostgreSQL source that has a snapshot, the longest first.
        recovery_times: Vec<RecoveryTime>,
        /// The sources with a stream, those with a problem first.
        pub(crate) streams: Vec<StreamRow>,
        /// The nodes of replicated PostgreSQL sources.
        source_members: Vec<SourceMemberRow>,
        // `oldest_at`, `tested_at` and `scrubbed_at` in Unix milliseconds, for the text output. 0 means never.
        #[serde(skip)]
        oldest_millis: u64 = oldest_at,
        #[serde(skip)]
        tested_millis: u64 = tested_at,
        #[serde(skip)]
        scrubbed_millis: u64 = scrubbed_at,
    }
    try_from v1::StatusResponse {
        layout, rule, severities, explanations, certificates, sources_by_state, lacks_channels: _,
    }
    with steps = next_steps::of
}

row! {
    /// The state and capacity of a primary store.
    #[derive(Debug, Serialize)]
    pub(super) struct Store {
        id: Option<StoreId>,
        pub(super) site: String,
        pub(super) location: String,
        pub(super) state: String,
        packs: u64,
        pack_bytes: u64,
        pub(super) free_bytes: u64,
        total_bytes: u64,
        reserve_bytes: u64,
        /// A bucket's capacity is unknown, so the three sizes are 0.
        pub(super) is_bucket: bool,
        /// When the store will be full, at the growth rate of recent weeks.
        full_at: Option<String>,
        findings: Vec<String>,
        old_version_bytes: u64,
        #[serde(skip)]
        full_millis: u64 = full_at,
    }
    // The warnings include the problem.
    try_from v1::StoreStatus { problem: _ }
}

row! {
    /// Whether a source could be restored as its policy promises.
    #[derive(Debug, Serialize)]
    pub(crate) struct Protection {
        pub(crate) source: String,
        pub(crate) state: String,
        pub(super) reason: Option<String>,
        /// When its newest restorable snapshot finished.
        restorable_at: Option<String>,
        /// `tested` or `untested`; `None` if there is nothing to test.
        test_state: Option<String>,
        untested_reason: Option<String>,
    }
    from v1::SourceProtection
}

impl Protection {
    pub(super) fn is_at_risk(&self) -> bool {
        self.state == "at-risk"
    }
}

row! {
    /// The latest time to which a source could currently be recovered.
    #[derive(Debug, Serialize)]
    pub(crate) struct Recoverable {
        pub(crate) source: String,
        pub(crate) until: Option<String>,
        pub(super) reason: String,
        pub(super) text: String,
        /// The suggested fix; `None` if there is no problem.
        pub(super) remedy: Option<String>,
    }
    from v1::Recoverable
}

impl Status {
    fn age(&self, millis: u64) -> String {
        format_duration(self.now_millis.saturating_sub(millis))
    }

    fn oldest_backup(&self) -> Option<String> {
        let source = self.oldest_source.as_ref()?;
        Some(format!(
            "least recent: {source}, {} old",
            self.age(self.oldest_millis)
        ))
    }

    fn last_test(&self) -> String {
        match self.tested_millis {
            0 => "no test restore has been run".into(),
            at => format!("last test restore {} ago", self.age(at)),
        }
    }

    /// Whether uploads to a bucket fail although its state is `ok`. Only a warning reports that.
    fn has_failed_uploads(&self, store: &Store) -> bool {
        let subject = format!("store {}", store.location);
        self.alerts
            .iter()
            .any(|alert| alert.is("bucket_refuses_writes", &subject))
    }

    /// Whether there is no critical warning, every source that is not retired is protected, and discovery has found
    /// nothing that lacks a source.
    pub(crate) fn is_all_protected(&self) -> bool {
        let count = |state| self.sources_by_state.get(state).copied().unwrap_or_default();
        self.broken == 0
            && count("protected") > 0
            && count("protected") + count("retired") == self.sources
            && self.discovery.as_ref().and_then(Discovery::caveat).is_none()
    }
}

/// Fetches the status from the controller, and saves the controller addresses that it lists.
pub(super) async fn fetch(cluster: &Cluster) -> Result<Status> {
    let answer = cluster.call(Control::status, &v1::StatusRequest {}).await?;
    let status: Status = answer.try_into()?;
    cluster
        .context
        .learn_addresses(&status.addresses, &cluster.notices);
    Ok(status)
}

/// Fetches the status, and adds the operator's local certificates and the warnings about them and about local instant
/// restores.
pub(crate) async fn fetch_with_certificates(cluster: &Cluster) -> Result<Status> {
    let mut status = fetch(cluster).await?;
    let local_certificates = certificates::of_context(&cluster.context, SystemClock.wall())?;
    status.certificates.splice(0..0, local_certificates);
    let mut alerts: Vec<Alert> = status
        .certificates
        .iter()
        .filter_map(Alert::of_certificate)
        .collect();
    let restores = super::instant::unfinished(&cluster.context.dir).await;
    alerts.extend(restores.iter().map(Alert::of_instant_restore));
    if custody::is_unconfirmed(&cluster.context) {
        // An empty cluster has nothing to lose.
        alerts.extend((status.sources > 0).then(Alert::of_unconfirmed_kit));
    }
    for alert in alerts {
        status.add_alert(alert);
    }
    Ok(status)
}

pub(crate) async fn run(cluster: &Cluster, is_check: bool, format: Format) -> Result<()> {
    let status = fetch_with_certificates(cluster).await?;
    output::print(&match format {
        Format::Json | Format::Yaml => output::value(&status, format)?,
        Format::Name => format!("{}\n", status.name),
        Format::Table | Format::Wide => text(&status, format == Format::Wide),
    })?;
    if is_check && status.broken > 0 {
        let text = format!("{} found", output::count_of(status.broken, "problem"));
        return Err(findings(text));
    }
    Ok(())
}

/// Formats the status as text: the headline, the problems, the state of the installation and the next steps.
fn text(status: &Status, is_wide: bool) -> String {
    let state = if is_wide {
        wide_lines(status)
    } else {
        summary::lines(status)
    };
    format!(
        "{}: {}\n{}{state}{}",
        status.name,
        headline(status),
        status.alert_lines(is_wide),
        next_steps::lines(&status.next_steps)
    )
}

/// Formats every part of the installation, and the counters.
fn wide_lines(status: &Status) -> String {
    let mut text = String::new();
    text.extend(
        status
            .oldest_backup()
            .map(|oldest| format!("backups    {oldest}\n")),
    );
    text.push_str(&format!("tested     {}\n", status.last_test()));
    text.push_str(&status.untested_lines(true));
    text.extend(status.recovery_times.iter().map(RecoveryTime::line));
    if status.scrubbed_millis > 0 {
        text.push_str(&format!(
            "verified   the scrub of the primary store finished its last round {} ago\n",
            status.age(status.scrubbed_millis)
        ));
    }
    if status.members.len() > 1 {
        text.push_str(&cluster_lines(status));
    }
    text.extend(status.stores.iter().map(|store| store_line(store, status)));
    text.extend(status.copies.iter().map(StoreRow::line));
    text.push_str(&status.rule_3_2_1_1_0.lines());
    text.extend(status.standbys.iter().map(Standby::line));
    text.extend(status.source_members.iter().map(SourceMemberRow::line));
    text.extend(status.streams.iter().map(StreamRow::line));
    text.push_str(&format!(
        "agents     {} of {} connected\n\
         sources    {} ({} without a snapshot, {} without a schedule)\n\
         snapshots  {}\njobs       {} running, {} failed in the last 24 hours\n",
        status.agents_connected,
        status.agents,
        status.sources,
        status.sources_unprotected,
        status.sources_unplanned,
        status.snapshots,
        status.jobs_running,
        status.jobs_failed_last_day,
    ));
    text.extend(status.discovery.iter().map(Discovery::line));
    text.push_str(&source_lines(status));
    text.push_str(&format!(
        "cluster    {}\ncontroller version {}, node {}, leader {}, catalog index {}\n",
        status.cluster, status.version, status.node, status.leader, status.applied_index
    ));
    text
}

fn store_line(store: &Store, status: &Status) -> String {
    let state = if status.has_failed_uploads(store) {
        "uploads fail"
    } else {
        store.state.as_str()
    };
    let full = match store.full_millis.checked_sub(status.now_millis) {
        Some(time_left @ 1..) if store.full_millis > 0 => {
            format!("; full in {}", format_duration(time_left))
        }
        _ => String::new(),
    };
    let (free, total) = (bytes(store.free_bytes), bytes(store.total_bytes));
    let space = (!store.is_bucket).then(|| format!("; {free} of {total} free{full}"));
    format!(
        "store      {} {}: {}; {}, {}{}\n",
        store.site,
        store.location,
        state,
        output::count_of(store.packs, "pack"),
        bytes(store.pack_bytes),
        space.unwrap_or_else(|| crate::rows::old_versions(store.old_version_bytes)),
    )
}

/// Formats the protection state of each source, then the latest recovery point of each PostgreSQL source.
fn source_lines(status: &Status) -> String {
    let mut text = String::new();
    for Protection {
        source,
        state,
        reason,
        ..
    } in &status.protection
    {
        let reason = reason
            .as_ref()
            .map(|reason| format!(": {}", holdfast_core::escape(reason)))
            .unwrap_or_default();
        text.push_str(&format!("{state:<10} {source}{reason}\n"));
    }
    // Skip sources of other kinds, whose `stream` line already shows the recovery point.
    let has_stream_line = |recoverable: &&Recoverable| {
        status
            .streams
            .iter()
            .any(|stream| stream.source == recoverable.source && stream.kind != "postgres")
    };
    for recoverable in status
        .recoverable
        .iter()
        .filter(|recoverable| !has_stream_line(recoverable))
    {
        text.push_str(&format!(
            "postgres   {}: {}\n",
            recoverable.source, recoverable.text
        ));
    }
    text
}

/// `cluster status`: the part of the status that describes the controllers.
pub(super) async fn print_controllers(cluster: &Cluster, format: Format) -> Result<()> {
    let status = fetch(cluster).await?;
    let value = serde_json::json!({
        "failure_tolerance": status.failure_tolerance,
        "members": status.members,
        "sites": status.sites,
        "min_copies": status.min_copies,
    });
    output::print(&match format {
        Format::Json | Format::Yaml => output::value(&value, format)?,
        Format::Name => format!("{}\n", status.name),
        Format::Table | Format::Wide => {
            let problems: String = status.members.iter().map(MemberRow::warnings).collect();
            cluster_lines(&status) + &problems
        }
    })
}

fn cluster_lines(status: &Status) -> String {
    let tolerance = status.failure_tolerance.iter().map(ToleranceRow::line);
    let members = status.members.iter().map(|member| member.line(status.now_millis));
    tolerance
        .chain(members)
        .chain(status.sites.iter().map(SiteRow::line))
        .collect()
}

/// The first line of the output, which states whether everything is protected.
fn headline(status: &Status) -> String {
    if status.sources == 0 {
        // The store may hold backups that await a takeover.
        return match status.alerts.iter().find(|alert| alert.is_problem()) {
            Some(alert) => format!("no source is configured; most urgent: {}", alert.summary()),
            None => "nothing is backed up yet".into(),
        };
    }
    if status.broken > 0 {
        return format!(
            "{}; most urgent: {}",
            output::count_of(status.broken, "problem"),
            status.alerts.first().map(Alert::summary).unwrap_or_default()
        );
    }
    let count = |state| status.sources_by_state.get(state).copied().unwrap_or_default();
    if status.is_all_protected() {
        return format!("everything is protected{}", status.qualification());
    }
    let active = status.sources.saturating_sub(count("retired"));
    if active == 0 {
        return "all sources are retired; details: holdfastctl status -o wide".into();
    }
    let others = status
        .sources_by_state
        .iter()
        .filter(|(state, count)| !matches!(state.as_str(), "protected" | "retired") && **count > 0);
    let others: String = others
        .map(|(state, count)| format!(", {count} {state}"))
        .collect();
    let details = if count("protected") == active {
        "discover"
    } else {
        "status -o wide"
    };
    format!(
        "{} of {} protected{others}{}; details: holdfastctl {details}",
        count("protected"),
        output::count_of(active, "source"),
        status.qualification()
    )
}

#[cfg(test)]
mod tests;
