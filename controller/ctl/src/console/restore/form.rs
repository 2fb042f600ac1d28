//! The console's restore form: its fields, their conversion to a restore request, and the values for its template.

use super::{
    super::files::location::{self, address, decode_path},
    command::{Point, for_kind},
};
use crate::{
    address::{At, parse_at},
    cluster::Cluster,
    commands::{get::agents, restore::this_host},
    error::{Result, invalid, lift, lift_display},
};
use holdfast_client::{
    data::Opener,
    restore::{FileOptions, RecoveryOptions, RestoreRequest},
};
use holdfast_core::ErrorKind;
use holdfast_restore::{Snapshot, postgres::Backup, redis::position_of, shown};
use minijinja::{Value, context, value::Serde};
use serde::{Deserialize, Serialize};
use std::{ffi::OsString, num::NonZeroU16, os::unix::ffi::OsStringExt as _, path::PathBuf};

/// The form's fields, which are also the query that fills it in. A checkbox is set if it is not empty.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Fields {
    source: String,
    /// Empty to choose the snapshot automatically.
    snapshot: String,
    /// As [`location::encode_path`] writes it; empty for the whole snapshot.
    path: String,
    /// Empty for this machine.
    agent: String,
    /// The target directory.
    to: String,
    /// `direct` restores the selected path directly into the target, without its parent directories.
    layout: String,
    /// What happens to existing files: `refuse`, `only-missing`, `keep-newer` or `replace`.
    existing: String,
    as_files: String,
    dry_run: String,
    /// The PostgreSQL recovery target: `latest`, `time` (given in `at`) or `backup` (the end of the backup).
    until: String,
    at: String,
    tablespaces: String,
    accept_loss: String,
    start: String,
    port: String,
}

impl Fields {
    /// The selected path, unless the whole snapshot is selected.
    pub(super) fn path(&self) -> Option<Vec<u8>> {
        Some(decode_path(&self.path)).filter(|path| path != b"/")
    }

    /// Whether PostgreSQL is restored to the end of a backup. The request then has to name that backup.
    pub(super) fn ends_with_backup(&self) -> bool {
        self.until == "backup"
    }

    pub(super) fn request(&self) -> Result<RestoreRequest> {
        let to = PathBuf::from(&self.to);
        if !to.is_absolute() || self.to.contains(char::is_control) {
            return Err(invalid(
                "The target directory must be an absolute path without control characters.",
            ));
        }
        let address = address(&self.source, &self.snapshot)?;
        let path = self.path().map(OsString::from_vec);
        let (in_place, only_missing, keep_newer) = match self.existing.as_str() {
            "" | "refuse" => (false, false, false),
            "only-missing" => (true, true, false),
            "keep-newer" => (true, false, true),
            "replace" => (true, false, false),
            _ => return Err(invalid("The choice for existing files is not valid.")),
        };
        let tablespaces = self
            .tablespaces
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty());
        let strip_prefix = if self.layout == "direct" {
            path.clone().map(PathBuf::from)
        } else {
            None
        };
        let files = FileOptions {
            strip_prefix,
            paths: path.into_iter().collect(),
            tablespaces: tablespaces.map(OsString::from).collect(),
            as_files: !self.as_files.is_empty(),
            in_place,
            only_missing,
            keep_newer,
            dry_run: !self.dry_run.is_empty(),
            ..FileOptions::default()
        };
        let agent = Some(&self.agent).filter(|agent| !agent.is_empty());
        Ok(RestoreRequest {
            recovery: self.recovery(address.at)?,
            address,
            agent: agent
                .map(|agent| agent.parse())
                .transpose()
                .map_err(lift_display)?,
            to,
            delete: false,
            files,
        })
    }

    /// Converts the PostgreSQL fields. `snapshot` is the selected snapshot, or `At::Latest` if none is named.
    fn recovery(&self, snapshot: At) -> Result<RecoveryOptions> {
        let (time, start) = (self.at.trim(), !self.start.is_empty());
        let at = match (self.until.as_str(), time) {
            ("time", "") => return Err(invalid("Enter the time to recover to.")),
            ("time" | "", time) => Some(time.to_owned()).filter(|time| !time.is_empty()),
            ("latest" | "backup", "") => None,
            // Refuse rather than ignore the time: replay could otherwise repeat the mistake that the user wants to
            // undo.
            ("latest" | "backup", _) => {
                return Err(
                    invalid("A time is entered, but another recovery target is selected.")
                        .with_hint("Select \"A point in time\", or clear the time."),
                );
            }
            _ => return Err(invalid("The recovery target is not valid.")),
        };
        let port = match self.port.trim() {
            "" => None,
            _ if !start || !self.agent.is_empty() => {
                return Err(
                    invalid("A port applies only when the server is started on this machine.")
                        .with_hint("Clear the port. An agent starts the server with the backed-up settings."),
                );
            }
            port => Some(
                port.parse::<NonZeroU16>()
                    .map_err(|_| invalid("The port must be between 1 and 65535."))?,
            ),
        };
        Ok(RecoveryOptions {
            at,
            // Set `latest` only if a snapshot is named. Otherwise replay to the end is the default, and the default
            // also accepts a source that has no archived WAL.
            latest: self.until == "latest" && snapshot != At::Latest,
            accept_loss: !self.accept_loss.is_empty(),
            start,
            server_options: port.map(|port| format!("-c port={port}")),
            ..RecoveryOptions::default()
        })
    }
}

/// Whether the snapshot belongs to a continuous Redis source, whose later writes are not in the snapshot's files.
/// Returns `false` for an unreadable manifest, which must not prevent a restore of those files.
pub(super) async fn has_stream(snapshot: &Snapshot) -> bool {
    position_of(snapshot)
        .await
        .is_ok_and(|position| position.is_some())
}

/// The template values of the form. The snapshot determines which fields it has.
pub(super) async fn view(cluster: &Cluster, mut fields: Fields) -> Result<Value> {
    let mut address = address(&fields.source, &fields.snapshot)?;
    let mut row = cluster.resolve(&address).await?;
    let snapshot = location::open(cluster, &Opener::shared(cluster), &row).await?;
    let path = fields.path();
    // Whether the user named a snapshot.
    let is_named = address.at != At::Latest;
    let backup = match path {
        None if fields.as_files.is_empty() => Backup::find(&snapshot).await.map_err(lift)?,
        _ => None,
    };
    // For files, pin the snapshot's ID now. For PostgreSQL, derive the default recovery target from the query.
    if backup.is_none() {
        if address.at == At::Latest && !fields.at.is_empty() {
            address.at = parse_at(&fields.at)?;
            row = cluster.resolve(&address).await?;
        }
        fields.snapshot = row.id.to_string();
    } else if fields.until.is_empty() {
        let until = if !fields.at.is_empty() {
            "time"
        } else if !fields.snapshot.is_empty() {
            "backup"
        } else {
            "latest"
        };
        fields.until = until.into();
    }
    // A user who may not list agents is offered only the source's own agent.
    let agents = match agents(cluster).await {
        Ok(agents) => agents.into_iter().map(|agent| agent.name).collect::<Vec<_>>(),
        Err(fault) if fault.kind == ErrorKind::Denied => vec![row.source.agent.to_string()],
        Err(fault) => return Err(fault),
    };
    let kind = snapshot.root().sealed.source_kind().map(ToString::to_string);
    // `holdfastctl restore` replays a Redis stream only if no snapshot is named. Every unnamed Redis snapshot is
    // treated as continuous here, because an older base snapshot may have a stream even if this one has none.
    let point = match fields.at.as_str() {
        _ if is_named || kind.as_deref() != Some(holdfast_redis::KIND) => Point::Snapshot,
        "" => Point::Latest,
        time => Point::Time(time),
    };
    let tablespaces = backup.iter().flat_map(|backup| &backup.manifest.tablespaces);
    let tablespaces: Value = tablespaces.map(|tablespace| tablespace.name.clone()).collect();
    Ok(context! {
        source => row.source.to_string(),
        snapshots => location::choices(cluster, &row).await?,
        path => path.as_deref().map(shown),
        is_postgres => backup.is_some(),
        tablespaces,
        special_commands => kind.as_deref().map(|kind| for_kind(cluster, kind, &row, point)),
        has_stream => has_stream(&snapshot).await,
        is_named,
        kind,
        agents => agents.into_iter().collect::<Value>(),
        this_host => this_host(),
        notices => location::notices(cluster),
        fields => Serde(&fields),
    })
}
