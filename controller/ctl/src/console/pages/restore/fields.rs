//! The fields of the restore form, and their conversion to a `holdfastctl restore` command.

use super::super::files::location::decode_path;
use crate::{
    address::{Address, At},
    console::view::{command::CommandLine, zone},
};
use holdfast_core::{Result, fault::invalid};
use serde::{Deserialize, Serialize};
use std::{ffi::OsString, num::NonZeroU16, os::unix::ffi::OsStringExt as _};

/// The value of a list in which the user still has to choose. It is neither an agent's name nor an absolute path.
pub(super) const UNCHOSEN: &str = "?";

/// The form's fields, which are also the query that fills it in. A checkbox is set if it is not empty. Fields without
/// a comment are the options of the same name.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Fields {
    pub(super) source: String,
    /// Empty to choose the snapshot automatically.
    pub(super) snapshot: String,
    /// As `location::encode_path` writes it; empty for the whole snapshot.
    path: String,
    /// The variant of the form: `directory`, `original`, `server` or `files`.
    pub(super) mode: String,
    /// Empty for this machine.
    pub(super) agent: String,
    pub(super) to: String,
    /// The targets for an empty `to` on this machine and on an agent's host.
    proposed_local: String,
    proposed_agent: String,
    pub(super) into: String,
    /// `direct` restores the selected path directly into the target, without its parent directories. `original`
    /// restores it to the same path as in the snapshot.
    layout: String,
    /// What happens to existing files: `refuse`, `only-missing`, `keep-newer` or `replace`.
    existing: String,
    /// `--layout files`.
    pub(super) as_files: String,
    dry_run: String,
    /// Where a replay ends: `latest`, `time` (given in `at`) or `backup` (no replay).
    pub(super) until: String,
    pub(super) at: String,
    /// The event before which a replay ends. It takes the place of `until`.
    pub(super) before: String,
    /// The time zone that the form named for `at`.
    pub(super) zone: String,
    accept_loss: String,
    start: String,
    /// The port of a PostgreSQL server that is started.
    port: String,
    /// The port of any other server that is started, which receives it as `--port`.
    server_port: String,
    /// This field and the next four hold one value per line.
    tablespaces: String,
    patterns: String,
    namespaces: String,
    map_namespaces: String,
    resources: String,
    keys: String,
    database: String,
    table: String,
    /// `--as`.
    rename: String,
    triggers: String,
    no_owner: String,
    republish: String,
    replace: String,
    password_file: String,
    tls_ca_file: String,
    kube_context: String,
    repository: String,
    /// `--ref`.
    reference: String,
    bundle: String,
}

/// The state to restore, relative to the snapshot address.
pub(super) enum Target {
    /// The command's default.
    Implied,
    Latest,
    Time(String),
    /// Just before the event with this ID.
    Before(String),
}

impl Fields {
    /// Removes the spaces around typed paths, and fills an empty target directory with the form's proposal for the
    /// chosen host.
    pub(super) fn completed(mut self) -> Self {
        // The original directory of files comes from the snapshot, so its spaces are part of its name.
        let to = (self.layout != "original").then_some(&mut self.to);
        for path in [&mut self.password_file, &mut self.tls_ca_file]
            .into_iter()
            .chain(to)
        {
            *path = path.trim().to_owned();
        }
        if self.to.is_empty() {
            let proposed = if self.agent.is_empty() {
                &self.proposed_local
            } else {
                &self.proposed_agent
            };
            self.to.clone_from(proposed);
        }
        self
    }

    /// The selected path, unless the whole snapshot is selected.
    pub(super) fn path(&self) -> Option<Vec<u8>> {
        Some(decode_path(&self.path)).filter(|path| path != b"/")
    }

    pub(super) fn target(&self) -> Result<Target> {
        match (self.until.as_str(), self.at.trim()) {
            ("" | "latest", "") if !self.before.is_empty() => Ok(Target::Before(self.before.clone())),
            _ if !self.before.is_empty() => {
                Err(invalid("An event and another recovery target are selected."))
            }
            ("time", "") => Err(invalid("Enter the time to recover to.")),
            // Without a snapshot, replay to the end is the default, which also accepts a source without archived WAL.
            ("latest", "") if !self.snapshot.is_empty() => Ok(Target::Latest),
            ("" | "latest" | "backup", "") => Ok(Target::Implied),
            ("" | "time", time) => zone::with_offset(time, &self.zone).map(Target::Time),
            // Refuse rather than ignore the time: replay could otherwise repeat the mistake that the user wants to
            // undo.
            ("latest" | "backup", _) => Err(invalid(
                "A time is entered, but another recovery target is selected.",
            )
            .with_hint("Select \"A point in time\", or clear the time.")),
            _ => Err(invalid("The recovery target is not valid.")),
        }
    }

    pub(super) fn command(&self, address: &Address, target: &Target) -> Result<CommandLine> {
        for (name, value) in [("host", &self.agent), ("repository", &self.repository)] {
            if value == UNCHOSEN {
                return Err(invalid(format!("Choose a {name}.")));
            }
        }
        let selector = match address.at {
            At::Snapshot(id) => format!("{}@{id}", address.source),
            _ => address.source.to_string(),
        };
        let mut command = CommandLine::new("restore", &[&selector]);
        match target {
            Target::Implied => {}
            Target::Latest => command.flag("latest", true),
            Target::Time(time) => command.option("at", time),
            Target::Before(event) => command.option("before", event),
        }
        command.option("agent", &self.agent);
        self.add_destination(&mut command)?;
        for (name, value) in [
            ("keys", &self.keys),
            ("database", &self.database),
            ("table", &self.table),
            ("as", &self.rename),
            ("triggers", &self.triggers),
            ("password-file", &self.password_file),
            ("tls-ca-file", &self.tls_ca_file),
            ("kube-context", &self.kube_context),
            ("repository", &self.repository),
            ("ref", &self.reference),
            ("publish", &self.checked_port(&self.port, "")?),
            (
                "server-options",
                &self.checked_port(&self.server_port, "--port ")?,
            ),
        ] {
            command.option(name, value);
        }
        for (name, values) in [
            ("tablespace", &self.tablespaces),
            ("path", &self.patterns),
            ("namespace", &self.namespaces),
            ("map-namespace", &self.map_namespaces),
            ("resource", &self.resources),
        ] {
            values
                .lines()
                .for_each(|value| command.option(name, value.trim()));
        }
        for (name, value) in [
            ("bundle", &self.bundle),
            ("no-owner", &self.no_owner),
            ("republish", &self.republish),
            ("replace", &self.replace),
            ("accept-loss", &self.accept_loss),
            ("start", &self.start),
            ("dry-run", &self.dry_run),
        ] {
            command.flag(name, !value.is_empty());
        }
        Ok(command)
    }

    fn add_destination(&self, command: &mut CommandLine) -> Result<()> {
        // The form names a repository by its original directory.
        let to = if self.mode == "original" && !self.repository.is_empty() {
            &self.repository
        } else {
            &self.to
        };
        if self.into.is_empty() && (!to.starts_with('/') || to.contains(char::is_control)) {
            return Err(invalid(
                "The target directory must be an absolute path without control characters.",
            ));
        }
        command.option("to", to);
        command.option("into", self.into.trim());
        let path = OsString::from_vec(self.path().unwrap_or_default());
        command.option("path", &path);
        match self.layout.as_str() {
            "direct" => command.option("strip-prefix", &path),
            "original" if to != "/" => command.option("strip-prefix", to),
            _ => {}
        }
        if !self.as_files.is_empty() {
            command.option("layout", "files");
        }
        match self.existing.as_str() {
            "" | "refuse" => {}
            choice @ ("replace" | "only-missing" | "keep-newer") => {
                command.flag("in-place", true);
                command.flag(choice, choice != "replace");
            }
            _ => return Err(invalid("The choice for existing files is not valid.")),
        }
        Ok(())
    }

    /// The port with `option` before it, or nothing if the field is empty.
    fn checked_port(&self, port: &str, option: &str) -> Result<String> {
        let port = port.trim();
        if port.is_empty() {
            return Ok(String::new());
        }
        if self.start.is_empty() || !self.agent.is_empty() {
            return Err(
                invalid("A port applies only when the server is started on this machine.")
                    .with_hint("Clear the port."),
            );
        }
        let port: NonZeroU16 = port
            .parse()
            .map_err(|_| invalid("The port must be between 1 and 65535."))?;
        Ok(format!("{option}{port}"))
    }
}
