//! Determines what the recovery of a host would restore, where, and up to which time.

use crate::{
    cli::host::RecoverHostArgs,
    cluster::{Cluster, Control},
    output,
};
use holdfast_client::data::Opener;
use holdfast_core::{
    ErrorKind, Name, Result, SnapshotId, SourceRef, UnixMillis, escape, exact_time,
    fault::{conflict, invalid, not_found, unsupported},
    format_size,
};
use holdfast_policy::{
    IfSuspect, RestoreStep,
    consistency::{Mismatch, Restored, Role, rounded_up},
};
use holdfast_proto::v1;
use holdfast_repo::EntryKind;
use holdfast_restore::{RestoreError, Snapshot};
use serde::Serialize;
use std::path::{Path, PathBuf};

/// Roots that consist mostly of the operating system.
const SYSTEM_ROOTS: [&str; 4] = ["/", "/usr", "/var", "/var/lib"];

/// A source that is recovered.
#[derive(Serialize)]
pub(super) struct Item {
    pub source: SourceRef,
    snapshot: SnapshotId,
    bytes: u64,
    recovery_point: Option<String>,
    /// The roots of a file source, or the configuration files of a database.
    pub files: Vec<PathBuf>,
    /// The directories of a database or of repositories; empty for a file source.
    pub data: Vec<PathBuf>,
    #[serde(skip)]
    pub step: RestoreStep,
    #[serde(skip)]
    age: Restored,
    #[serde(skip)]
    has_other_data: bool,
    /// The directories of its repositories, if it consists of repositories.
    #[serde(skip)]
    repositories: Vec<String>,
    #[serde(skip)]
    opened: Snapshot,
    #[serde(skip)]
    request: v1::PlanRestoreRequest,
}

#[derive(Serialize)]
pub(super) struct LeftOut {
    pub source: SourceRef,
    reason: String,
}

/// The preview of a recovery, in its stable JSON form.
#[derive(Serialize)]
pub(crate) struct Survey {
    pub(super) host: Name,
    pub(super) to: Name,
    /// In the order of their restores.
    pub(super) sources: Vec<Item>,
    pub(super) not_recovered: Vec<LeftOut>,
    pub(super) warnings: Vec<String>,
    /// The vault of the newest restored snapshot.
    #[serde(skip)]
    pub(super) vault: Option<(UnixMillis, holdfast_core::VaultId)>,
    /// When the host last completed a backup.
    #[serde(skip)]
    pub(super) backed_up_at: UnixMillis,
}

impl Survey {
    pub(crate) async fn take(cluster: &Cluster, args: &RecoverHostArgs, at: u64) -> Result<Self> {
        let this = Self::take_remaining(cluster, args, at).await?;
        if this.sources.is_empty() {
            let reasons: String = this
                .not_recovered
                .iter()
                .map(|left| format!("; {}: {}", left.source, left.reason))
                .collect();
            return Err(not_found(format!(
                "{} has no source that this command can recover{reasons}",
                this.host
            ))
            .with_hint("holdfastctl get sources"));
        }
        Ok(this)
    }

    /// Like [`Self::take`], but accepts that an unfinished run has already recovered every source.
    pub(super) async fn take_remaining(cluster: &Cluster, args: &RecoverHostArgs, at: u64) -> Result<Self> {
        let mut this = Self {
            host: args.host.clone(),
            to: args.to.as_ref().unwrap_or(&args.host).clone(),
            sources: Vec::new(),
            not_recovered: Vec::new(),
            warnings: Vec::new(),
            vault: None,
            backed_up_at: 0,
        };
        let (host, mut omitted, opener) = (&args.host, args.omit.clone(), Opener::new(cluster).await?);
        for source in cluster.sources().await? {
            let v1::SourceRef { agent, source: short } = source.r#ref.clone().unwrap_or_default();
            let name: SourceRef = format!("{agent}/{short}").parse().map_err(invalid)?;
            if name.agent == *host {
                this.backed_up_at = this.backed_up_at.max(source.latest_at);
            } else if !members(&source).contains(&host.to_string()) {
                continue;
            }
            let is_named =
                |text: &String| *text == name.to_string() || (*text == short && name.agent == *host);
            if omitted.iter().any(is_named) {
                omitted.retain(|text| !is_named(text));
            } else if let Some(reason) = this.add(cluster, &opener, args, at, &name, &source).await? {
                this.not_recovered.push(LeftOut { source: name, reason });
            }
        }
        if let Some(text) = omitted.first() {
            return Err(
                not_found(format!("--omit: {host} has no source {}", escape(text)))
                    .with_hint("holdfastctl get sources"),
            );
        }
        // Databases may need files such as certificates. Where file sources overlap, the newer one is written last.
        this.sources
            .sort_by_key(|item| (!item.data.is_empty(), item.age.until));
        this.refuse_overlaps().await?;
        if !args.omit.is_empty() {
            this.warnings.push(
                "the data of an omitted source is still replaced if it is below one of these paths".into(),
            );
        }
        let ages = Vec::from_iter(this.sources.iter().map(|item| item.age.clone()));
        this.warnings
            .extend(Mismatch::find(&ages).map(|mismatch| match args.consistent {
                true => mismatch.describe_loss(),
                false => format!("{mismatch}; --consistent restores the databases to that time instead"),
            }));
        if let Some(mismatch) = Mismatch::find(&ages).filter(|_| args.consistent) {
            this.stop_databases(cluster, mismatch.files.until).await?;
        }
        Ok(this)
    }

    /// Plans the databases again for the consistent point. A gap in a stream can make them older still.
    async fn stop_databases(&mut self, cluster: &Cluster, at: UnixMillis) -> Result<()> {
        for item in self
            .sources
            .iter_mut()
            .filter(|item| item.age.role == Role::Database)
        {
            let request = v1::PlanRestoreRequest {
                at,
                ..item.request.clone()
            };
            let planned = cluster
                .call(Control::plan_restore, &request)
                .await
                .map_err(|fault| match fault.kind {
                    ErrorKind::NotFound => {
                        fault.with_hint("the files are older than its backups, so omit --consistent")
                    }
                    _ => fault,
                })?;
            item.snapshot = SnapshotId::try_from(&planned.snapshot[..]).map_err(invalid)?;
            (item.age.until, item.recovery_point) =
                (planned.recovery_point, output::time(planned.recovery_point));
            self.warnings.retain(|warning| !planned.reasons.contains(warning));
            self.warnings.extend(planned.reasons);
        }
        Ok(())
    }

    /// Adds a source unless it has ended, or returns the reason why it cannot be recovered.
    async fn add(
        &mut self,
        cluster: &Cluster,
        opener: &Opener<'_>,
        args: &RecoverHostArgs,
        at: u64,
        name: &SourceRef,
        source: &v1::Source,
    ) -> Result<Option<String>> {
        if let Some(reason) = exclusion(source) {
            return Ok(Some(reason.into()));
        }
        let request = v1::FindSuccessorRequest {
            source: name.to_string(),
            group: String::new(),
            at,
        };
        let found = cluster.call(Control::find_successor, &request).await?;
        if !found.successor.is_empty() {
            return Ok(Some(format!(
                "it has already been recovered as {}",
                found.successor
            )));
        }
        if !found.ended.is_empty() {
            let reason = escape(&found.ended);
            self.warnings
                .push(format!("{name} is not recovered, because {reason}"));
            return Ok(None);
        }
        let request = v1::PlanRestoreRequest {
            source: name.to_string(),
            at,
            // A spool is lost with its host. The controller warns of that.
            accept_loss: source
                .journal
                .iter()
                .any(|journal| !journal.spooled_at.is_empty()),
            accept_suspect: args.accept_suspect,
        };
        let planned = match cluster.call(Control::plan_restore, &request).await {
            Err(fault) if fault.kind == ErrorKind::NotFound => return Ok(Some(fault.message)),
            other => other?,
        };
        let row = cluster
            .snapshot(SnapshotId::try_from(&planned.snapshot[..]).map_err(invalid)?)
            .await?;
        // The paths come from the signed snapshot, so that a controller cannot choose what the new host allows.
        let snapshot = opener.open(&row).await?;
        if snapshot.root().clear.source != *name {
            return Err(conflict(format!("snapshot {} does not belong to {name}", row.id)));
        }
        let mut item = Item {
            source: name.clone(),
            snapshot: row.id,
            bytes: planned.content_bytes,
            recovery_point: output::time(planned.recovery_point),
            files: Vec::new(),
            data: Vec::new(),
            step: RestoreStep {
                source: Some(name.clone()),
                agent: Some(self.to.clone()),
                to: Some("/".into()),
                in_place: source.files.is_some(),
                start: source.postgres.is_some(),

                if_suspect: args.accept_suspect.then_some(IfSuspect::Newest),
                ..RestoreStep::default()
            },
            age: Restored {
                name: name.to_string(),
                role: Role::Files,
                until: planned.recovery_point,
            },
            has_other_data: false,
            repositories: Vec::new(),
            opened: snapshot.clone(),
            request,
        };
        if source.files.is_some() {
            let trees = snapshot.root().sealed.trees.iter();
            item.files
                .extend(trees.map(|tree| PathBuf::from(&*String::from_utf8_lossy(&tree.path))));
            if let Some(root) = SYSTEM_ROOTS
                .iter()
                .find(|root| item.files.iter().any(|path| path == Path::new(root)))
            {
                return Ok(Some(format!(
                    "{root} would replace the new host's operating system"
                )));
            }
        } else {
            let (kind, settings) = source
                .spec
                .as_ref()
                .map_or(("postgres", ""), |spec| (&spec.kind, &spec.settings));
            let driver = holdfast_drivers::client(kind)
                .ok_or_else(|| unsupported(format!("upgrade holdfastctl to recover {name}")))?;
            let owned = snapshot.clone();
            let (place, location) = match snapshot
                .reader()
                .blocking(move |blobs| Ok((driver.place(&owned, blobs)?, driver.location(&owned, blobs)?)))
                .await
            {
                Err(RestoreError::Invalid(reason)) => return Ok(Some(reason.into())),
                other => other?,
            };
            item.repositories = location.repositories;
            item.age.role = holdfast_specs::snapshots(kind).role_with(settings);
            item.step.to = Some(place.dir.display().to_string());
            item.data = [place.dir].into_iter().chain(place.other_dirs).collect();
            (item.files, item.has_other_data) = (place.settings, place.has_other_data);
        }
        if source.policy.is_empty() {
            self.warnings.push(format!(
                "{name} has no policy; if it is no longer in use, add --omit {name}"
            ));
        }
        if source.files.iter().any(|files| !files.exclude.is_empty()) {
            self.warnings.push(format!(
                "the files that {name} excludes are lost, and any on the new host are moved aside"
            ));
        }
        self.warnings
            .extend(found.notes.into_iter().chain(planned.reasons));
        self.vault = self.vault.max(Some((row.finished_millis, row.vault)));
        self.sources.push(item);
        Ok(None)
    }

    /// A data directory is restored only from its own source, so it must not hide the data of another.
    async fn refuse_overlaps(&self) -> Result<()> {
        for item in &self.sources {
            for other in self.sources.iter().filter(|other| other.source != item.source) {
                let is_shared = |dir: &&PathBuf| {
                    let mut paths = other.files.iter().chain(&other.data);
                    paths.any(|path| path.starts_with(dir) || (item.has_other_data && dir.starts_with(path)))
                };
                let hides_files = !item.repositories.is_empty()
                    && other.data.is_empty()
                    && has_files_beside(other, item).await?;
                if let Some(dir) = item.data.iter().find(|dir| hides_files || is_shared(dir)) {
                    let (one, other) = (&item.source, &other.source);
                    return Err(conflict(format!("{one} and {other} both have data in {dir:?}"))
                        .with_hint(format!("add --omit {one} or --omit {other}")));
                }
            }
        }
        Ok(())
    }

    /// `last_seen` is when the lost host was last connected; 0 if that is unknown.
    pub(super) fn describe(&self, last_seen: UnixMillis) -> String {
        let mut lines = vec![format!("Recover {} as {}:", self.host, self.to)];
        for item in &self.sources {
            let paths = Vec::from_iter(
                item.data
                    .iter()
                    .chain(&item.files)
                    .map(|path| path.to_string_lossy()),
            );
            lines.push(format!(
                "  {} ({}) to {}",
                item.source,
                format_size(item.bytes),
                paths.join(", ")
            ));
            let period = last_seen
                .checked_sub(item.age.until)
                .map(|period| format!(", {} before the host was last seen", rounded_up(period)));
            lines.push(format!(
                "    loses any changes after {}{}",
                exact_time(item.age.until),
                period.unwrap_or_default()
            ));
        }
        lines.extend(
            self.not_recovered
                .iter()
                .map(|left| format!("NOT RECOVERED: {}: {}", left.source, left.reason)),
        );
        lines.extend(self.warnings.iter().map(|warning| format!("Warning: {warning}")));
        Vec::from_iter(lines.iter().map(|line| escape(line))).join("\n")
    }
}

/// Whether the source `files` has a file in the directory of `item` that belongs to none of its repositories.
async fn has_files_beside(files: &Item, item: &Item) -> Result<bool> {
    let mut pending = Vec::from_iter(
        item.data
            .iter()
            .map(|dir| dir.as_os_str().as_encoded_bytes().to_vec()),
    );
    while let Some(dir) = pending.pop() {
        if item
            .repositories
            .iter()
            .any(|repository| repository.as_bytes() == dir)
        {
            continue;
        }
        let entries = match files.opened.list(&dir).await {
            Err(RestoreError::NoSuchPath(_)) => continue,
            other => other?,
        };
        if entries
            .iter()
            .any(|found| !matches!(found.entry.kind, EntryKind::Dir { .. }))
        {
            return Ok(true);
        }
        pending.extend(entries.into_iter().map(|found| found.path));
    }
    Ok(false)
}

fn members(source: &v1::Source) -> &[String] {
    let members = source.spec.as_ref().map(|spec| &spec.members);
    members
        .or(source.postgres.as_ref().map(|spec| &spec.members))
        .map_or(&[], Vec::as_slice)
}

/// Why the definition of a source rules its recovery out.
fn exclusion(source: &v1::Source) -> Option<&'static str> {
    let own = source.r#ref.as_ref().map(|name| &name.agent);
    if members(source).iter().any(|member| Some(member) != own) {
        Some("it is replicated, so rebuild this node from the others")
    } else if source.postgres.iter().any(|spec| spec.method == "replication") {
        Some("its server is in a container or on another host")
    } else {
        (source.snapshots == 0).then_some("it has no snapshots")
    }
}
