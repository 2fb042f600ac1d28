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
    format_size, shell,
};
use holdfast_inventory::{
    Inventory,
    compare::{self, Difference},
};
use holdfast_policy::{
    IfSuspect, RestoreStep,
    consistency::{Mismatch, Restored, Role, rounded_up},
    host_recovery::{Aspect, Decisions},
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
    /// Whether the data has survived on another host, so that the application can run without it.
    #[serde(skip)]
    is_elsewhere: bool,
}

impl LeftOut {
    fn new(source: &SourceRef, reason: impl Into<String>) -> Self {
        Self {
            source: source.clone(),
            reason: reason.into(),
            is_elsewhere: false,
        }
    }

    fn elsewhere(source: &SourceRef, reason: impl Into<String>) -> Self {
        Self {
            is_elsewhere: true,
            ..Self::new(source, reason)
        }
    }
}

/// The paths that a unit of the lost host needs, and that no recovered source has.
#[derive(Serialize)]
pub(super) struct Lack {
    pub unit: String,
    paths: Vec<PathBuf>,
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
    pub(super) lacks: Vec<Lack>,
    /// What the backups do not record about the host, unless it is accepted.
    pub(super) undecided: Vec<Difference>,
    /// The operating system of the lost host, and the command that installs its packages.
    release: Option<String>,
    install_command: Option<String>,
    #[serde(skip)]
    pub(super) decisions: Decisions,
    /// The vault of the newest restored snapshot.
    #[serde(skip)]
    pub(super) vault: Option<(UnixMillis, holdfast_core::VaultId)>,
    /// When the host last completed a backup.
    #[serde(skip)]
    pub(super) backed_up_at: UnixMillis,
    /// The inventory of that backup, which may be newer than the restored ones.
    #[serde(skip)]
    last_inventory: Option<Box<Inventory>>,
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
            lacks: Vec::new(),
            undecided: Vec::new(),
            release: None,
            install_command: None,
            decisions: Decisions {
                accept: args.accept.iter().copied().collect(),
                ..Decisions::default()
            },
            vault: None,
            backed_up_at: 0,
            last_inventory: None,
        };
        let host = &args.host;
        let mut omitted = args.omit.clone();
        let opener = Opener::new(cluster).await?;
        let sources = cluster.sources().await?;
        let last = sources
            .iter()
            .filter(|source| {
                source
                    .r#ref
                    .as_ref()
                    .is_some_and(|name| name.agent == host.as_str())
            })
            .max_by_key(|source| source.latest_at);
        if let Some(last) = last {
            this.backed_up_at = last.latest_at;
            this.last_inventory = last_inventory(cluster, &opener, last).await.map(Box::new);
        }
        for source in sources {
            let v1::SourceRef { agent, source: short } = source.r#ref.clone().unwrap_or_default();
            let name: SourceRef = format!("{agent}/{short}").parse().map_err(invalid)?;
            if name.agent != *host && !members(&source).contains(&host.to_string()) {
                continue;
            }
            let is_named =
                |text: &String| *text == name.to_string() || (*text == short && name.agent == *host);
            if omitted.iter().any(is_named) {
                omitted.retain(|text| !is_named(text));
            } else if let Some(left_out) = this.add(cluster, &opener, args, at, &name, &source).await? {
                this.not_recovered.push(left_out);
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
        this.add_surroundings(args);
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

    /// Whether a recovered source has this path.
    pub(super) fn restores(&self, path: &Path) -> bool {
        let mut roots = self
            .sources
            .iter()
            .flat_map(|item| item.files.iter().chain(&item.data));
        roots.any(|root| path.starts_with(root))
    }

    /// Adds what the lost host's inventory tells about the recovery.
    fn add_surroundings(&mut self, args: &RecoverHostArgs) {
        let lost = Inventory::newest(self.sources.iter().map(|item| item.opened.root()));
        let undecided = compare::undecided(lost.as_ref(), &self.decisions);
        self.undecided.extend(undecided.into_iter().map(compare::unknown));
        self.undecided.sort_by_key(|difference| difference.aspect);
        self.undecided.dedup();
        let Some(lost) = lost else { return };
        for item in &mut self.sources {
            let server = item.data.first().and_then(|dir| lost.server_in(dir));
            item.data
                .extend(server.and_then(|server| server.separate_dir.clone()));
        }
        let is_data_missing = self.not_recovered.iter().any(|left| !left.is_elsewhere);
        let is_source_left_out = !self.not_recovered.is_empty() || !args.omit.is_empty();
        for (name, unit) in &lost.units.active {
            let server = lost
                .servers
                .iter()
                .find(|server| server.unit.as_ref() == Some(name));
            let is_held = match server {
                // A file source may have a copy of its directory.
                Some(server) => {
                    is_source_left_out && !self.sources.iter().any(|item| item.data.contains(&server.dir))
                }
                None => is_data_missing && unit.is_application,
            };
            let is_accepted = args
                .services
                .iter()
                .any(|given| [given.clone(), format!("{given}.service")].contains(name))
                || (server.is_none() && self.decisions.accepts(Aspect::Services));
            let lacking = lost.lacks_of(name, |path| self.restores(path));
            let paths = Vec::from_iter(lacking.into_iter().map(|(path, _)| path.to_owned()));
            if is_held && !is_accepted {
                self.decisions.hold.insert(name.clone());
            } else if !paths.is_empty() && !is_accepted {
                self.lacks.push(Lack {
                    unit: name.clone(),
                    paths,
                });
            }
        }
        if !self.decisions.hold.is_empty() {
            let units = Vec::from_iter(self.decisions.hold.iter().map(String::as_str)).join(", ");
            self.warnings.push(format!(
                "these units stay stopped, because some data is not recovered: {units}"
            ));
        }
        self.install_command = compare::install_command(&lost, None);
        self.release = Some(lost.release);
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
    ) -> Result<Option<LeftOut>> {
        if members(source).iter().any(|member| member != name.agent.as_str()) {
            let reason = "it is replicated, so rebuild this node from the others";
            return Ok(Some(LeftOut::elsewhere(name, reason)));
        }
        if source.postgres.iter().any(|spec| spec.method == "replication") {
            return Ok(Some(LeftOut::new(
                name,
                "its server is in a container or on another host",
            )));
        }
        if source.snapshots == 0 {
            return Ok(Some(LeftOut::new(name, "it has no snapshots")));
        }
        let request = v1::FindSuccessorRequest {
            source: name.to_string(),
            group: String::new(),
            at,
        };
        let found = cluster.call(Control::find_successor, &request).await?;
        if !found.successor.is_empty() {
            let reason = format!("it has already been recovered as {}", found.successor);
            return Ok(Some(LeftOut::elsewhere(name, reason)));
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
            Err(fault) if fault.kind == ErrorKind::NotFound => {
                return Ok(Some(LeftOut::new(name, fault.message)));
            }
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
                let reason = format!("{root} would replace the new host's operating system");
                return Ok(Some(LeftOut::new(name, reason)));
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
                Err(RestoreError::Invalid(reason)) => return Ok(Some(LeftOut::new(name, reason))),
                other => other?,
            };
            let own = Inventory::of(snapshot.root());
            let needs_decision =
                location.repositories.is_empty() && !self.decisions.accepts(Aspect::Standbys);
            let standbys =
                compare::standbys(name.source.as_str(), own.as_ref(), self.last_inventory.as_deref());
            match standbys.filter(|_| needs_decision) {
                Some(found) if own.is_some_and(|own| own.replicas.is_some()) => {
                    return Ok(Some(LeftOut::elsewhere(
                        name,
                        promoted_reason(&found, name, source, &place.dir),
                    )));
                }
                unknown => self.undecided.extend(unknown),
            }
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
                    let one = &item.source;
                    let other = &other.source;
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
        lines.extend(self.lacks.iter().map(|Lack { unit, paths }| {
            let paths = Vec::from_iter(paths.iter().map(|path| path.to_string_lossy()));
            format!("NOT BACKED UP: {}, which {unit} needs", paths.join(", "))
        }));
        let unknown = self.undecided.iter();
        lines.extend(unknown.map(|found| format!("UNKNOWN: {}; {}", found.text, found.remedy)));
        lines.extend(self.warnings.iter().map(|warning| format!("Warning: {warning}")));
        if let (Some(release), Some(command)) = (&self.release, &self.install_command) {
            lines.push(String::new());
            lines.push(format!(
                "The new host needs {release}. With the lost host's package sources, this installs its packages there:"
            ));
            lines.extend([String::new(), command.clone()]);
        }
        Vec::from_iter(lines.iter().map(|line| escape(line))).join("\n")
    }
}

/// The inventory of a source's newest snapshot. A recovery must not depend on that snapshot, so an error counts as none.
async fn last_inventory(cluster: &Cluster, opener: &Opener<'_>, source: &v1::Source) -> Option<Inventory> {
    let id = SnapshotId::try_from(&source.latest_snapshot[..]).ok()?;
    let row = cluster.snapshot(id).await.ok()?;
    let snapshot = opener.open(&row).await.ok()?;
    Inventory::of(snapshot.root())
}

/// Why a database with a standby is left out, and how to continue in either case.
fn promoted_reason(found: &Difference, name: &SourceRef, source: &v1::Source, dir: &Path) -> String {
    let rebuild = if source.postgres.is_some() {
        format!(
            "rebuild this server as its standby, on the new host: holdfastctl restore {name} --to {} --standby --primary CONNINFO --start",
            shell::word(&dir.to_string_lossy())
        )
    } else {
        "make this server its replica".into()
    };
    format!(
        "{}. If it was not, add --accept standbys. If it was, {rebuild}",
        found.text
    )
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
