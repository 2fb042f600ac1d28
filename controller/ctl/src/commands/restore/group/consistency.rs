//! Compares the databases of a group with its files, and finds the group's
//! [consistent point](holdfast_policy::consistency).

use super::{
    member::{Member, RunSnapshot, complete_until},
    snapshots::content_of,
};
use crate::{
    address::{Address, At, parse_at},
    cli::RestoreArgs,
    cluster::Cluster,
    commands::backup::group,
    rows::SnapshotRow,
};
use holdfast_client::{
    journal::journal_summary,
    latest::{self, Completeness},
    restore::refuse_rollback,
};
use holdfast_core::{Result, SourceRef, UnixMillis, exact_time, fault::invalid};
use holdfast_kind::snapshots::Content;
use holdfast_policy::{
    GroupDocument,
    consistency::{Mismatch, Restored, Role, newest_database, oldest_files},
};
use holdfast_proto::v1;
use std::collections::BTreeMap;

/// The last time for which the snapshots of all file members are complete.
pub(super) struct ConsistentPoint {
    pub(super) at: UnixMillis,
    pub(super) roles: Roles,
    /// For each file member, its newest good snapshot and the older ones, newest first.
    files: BTreeMap<SourceRef, Vec<SnapshotRow>>,
}

/// What each member of a run contributes to the application.
#[derive(Clone)]
pub(super) struct Roles(BTreeMap<SourceRef, Role>);

impl Roles {
    pub(super) async fn read(cluster: &Cluster, snapshots: &[RunSnapshot]) -> Result<Self> {
        let (sources, mut roles) = (cluster.sources().await?, BTreeMap::new());
        for snapshot in snapshots {
            let source = &snapshot.row.source;
            let role = match defined_role(&sources, source) {
                Some(role) => role,
                None => match content_of(snapshot).await? {
                    Content::Files | Content::Repositories => Role::Files,
                    Content::Postgres | Content::Replayable | Content::State => Role::Database,
                },
            };
            roles.insert(source.clone(), role);
        }
        Ok(Self(roles))
    }

    pub(super) fn of(&self, source: &SourceRef) -> Role {
        self.0.get(source).copied().unwrap_or(Role::Other)
    }

    /// The age of each member's data.
    fn ages(&self, members: &[Member]) -> Vec<Restored> {
        let age = |member: &Member| {
            let role = self.of(&member.source);
            Restored {
                name: member.source.to_string(),
                role,
                until: match role {
                    Role::Files => member.complete_until,
                    Role::Database | Role::Other => member.period.latest,
                },
            }
        };
        members.iter().map(age).collect()
    }

    /// Warns if a database is newer than the files, and returns the difference in milliseconds.
    pub(super) fn warn_about_mismatch(&self, cluster: &Cluster, members: &[Member]) -> u64 {
        let ages = self.ages(members);
        let Some(mismatch) = Mismatch::find(&ages) else {
            return 0;
        };
        let text = format!("{mismatch}; --consistent restores the last consistent point instead");
        cluster.notices.warn(text);
        mismatch.millis()
    }
}

impl ConsistentPoint {
    /// Finds the point among the snapshots that had finished by `limit`, and warns about the changes after it.
    pub(super) async fn find(
        cluster: &Cluster,
        roles: &Roles,
        limit: Option<UnixMillis>,
        overwrites: bool,
    ) -> Result<Self> {
        let (mut ages, mut files) = (Vec::new(), BTreeMap::new());
        for (source, &role) in &roles.0 {
            let address = Address::new(source.clone(), limit.map_or(At::Latest, At::Time));
            let until = match role {
                Role::Other => continue,
                Role::Database => newest_change(cluster, &address).await?,
                Role::Files => {
                    let mut all = cluster.snapshots(Some(source), false).await?;
                    let latest::Choice { snapshot, note } = cluster
                        .choose_latest(&address, Completeness::Required, &all)
                        .await?;
                    if overwrites {
                        refuse_rollback(cluster, &address, snapshot.id).await?;
                    }
                    if let Some(note) = note {
                        cluster.notices.warn(format!("{source}: using {note}"));
                    }
                    all.retain(|row| row.sequence <= snapshot.sequence);
                    files.insert(source.clone(), all);
                    complete_until(&snapshot).min(limit.unwrap_or(UnixMillis::MAX))
                }
            };
            let name = source.to_string();
            ages.push(Restored { name, role, until });
        }
        let Some(at) = oldest_files(&ages).map(|files| files.until) else {
            return Err(
                invalid("--consistent requires a member with files, volumes, claims or objects")
                    .with_hint("omit --consistent"),
            );
        };
        if let Some(mismatch) = Mismatch::find(&ages) {
            cluster.notices.warn(format!(
                "{}; if the files are intact, back up {} first",
                mismatch.describe_loss(),
                mismatch.files.name
            ));
        }
        Ok(Self {
            at,
            roles: roles.clone(),
            files,
        })
    }

    /// Chooses the first good snapshot of a file member that is complete for the databases among `planned`. Later
    /// snapshots may lack files that the restored rows refer to. Returns `None` for other members.
    pub(super) fn snapshot_of(
        &self,
        cluster: &Cluster,
        source: &SourceRef,
        planned: &[Member],
    ) -> Option<Member> {
        let rows = self.files.get(source)?;
        let needed =
            newest_database(&self.roles.ages(planned)).map_or(UnixMillis::MAX, |database| database.until);
        let newest = rows.first()?;
        let chosen = latest::first_covering(rows, complete_until, needed).unwrap_or(newest);
        if chosen.id != newest.id {
            cluster.notices.warn(format!(
                "{source} is restored as of {}, because its later snapshots may lack files that the restored rows \
                 refer to; newer files are in {source}@{}",
                exact_time(complete_until(chosen)),
                newest.id
            ));
        }
        Some(Member::of_snapshot(
            chosen,
            "first snapshot that is complete for the databases".into(),
        ))
    }
}

/// Warns if the restore of one database is newer than the last backup of the files in its group.
pub(crate) async fn warn_about_files(cluster: &Cluster, address: &Address, args: &RestoreArgs) {
    // The comparison is only advice, and a user who is limited to some vaults cannot read groups.
    match compare_with_files(&cluster.for_request(), address, args).await {
        Ok(Some(warning)) => cluster.notices.warn(warning),
        Ok(None) => {}
        Err(fault) => tracing::debug!(%fault, "cannot compare the database with the files of its group"),
    }
}

async fn compare_with_files(
    cluster: &Cluster,
    address: &Address,
    args: &RestoreArgs,
) -> Result<Option<String>> {
    let (source, target) = (&address.source, &args.target);
    if !has_known_time(args) || args.to.is_none() {
        return Ok(None);
    }
    let sources = cluster.sources().await?;
    if !args.files.paths.is_empty() || defined_role(&sources, source) != Some(Role::Database) {
        return Ok(None);
    }
    let groups = group::list(cluster).await?.into_iter();
    let mut groups = groups.filter_map(|row| serde_json::from_value::<GroupDocument>(row.document).ok());
    let Some(group) = groups.find(|group| group.members.contains(source)) else {
        return Ok(None);
    };
    let at = match target.at.as_deref() {
        Some(text) => parse_at(text)?,
        None if target.latest => At::Latest,
        None => address.at,
    };
    let source = source.clone();
    let mut ages = vec![Restored {
        name: source.to_string(),
        role: Role::Database,
        until: newest_change(cluster, &Address { source, at }).await?,
    }];
    for source in group.members {
        if defined_role(&sources, &source) == Some(Role::Files) {
            let (name, at) = (source.to_string(), At::Latest);
            let all = cluster.snapshots(Some(&source), false).await?;
            let newest = cluster
                .choose_latest(&Address { source, at }, Completeness::Required, &all)
                .await?
                .snapshot;
            ages.push(Restored {
                name,
                role: Role::Files,
                until: complete_until(&newest),
            });
        }
    }
    Ok(Mismatch::find(&ages).map(|mismatch| {
        format!(
            "{mismatch}; to avoid that, use --at with that time, or `restore --group {} --consistent`",
            group.name
        )
    }))
}

/// Whether the time that a restore reaches is known before the restore.
fn has_known_time(args: &RestoreArgs) -> bool {
    let target = &args.target;
    let has_position = target.xid.is_some() || target.lsn.is_some() || target.name.is_some();
    !(has_position || target.immediate || target.standby || args.before.is_some())
}

/// The time after which the restore of a database has no change; 0 if it has no backup.
async fn newest_change(cluster: &Cluster, address: &Address) -> Result<UnixMillis> {
    let limit = match address.at {
        At::Snapshot(id) => return Ok(cluster.snapshot(id).await?.finished_millis),
        At::Time(time) => time,
        At::Latest => UnixMillis::MAX,
    };
    let rows = cluster.snapshots(Some(&address.source), false).await?;
    let finished = rows.iter().map(|row| row.finished_millis);
    let backed_up = finished.filter(|time| *time <= limit).max().unwrap_or_default();
    // A source without a journal may be refused.
    let journal = journal_summary(cluster, &address.source).await.ok();
    let replayable = journal.and_then(|journal| match journal.recoverable {
        Some(wal) => Some(wal.until),
        None => Some(journal.coverage?.stream?.recoverable_until),
    });
    Ok(replayable.map_or(backed_up, |until| until.min(limit).max(backed_up)))
}

/// The role of a source; `None` if it was deleted.
fn defined_role(sources: &[v1::Source], source: &SourceRef) -> Option<Role> {
    let wanted = Some(holdfast_client::cluster::wire_source(source));
    let found = sources.iter().find(|found| found.r#ref == wanted)?;
    Some(match &found.spec {
        Some(spec) => holdfast_specs::snapshots(&spec.kind).role_with(&spec.settings),
        None if found.postgres.is_some() => Role::Database,
        None => Role::Files,
    })
}
