//! Prepares the directory and the configuration of a database, or the directory of repositories, for its restore.

use super::{aside, describe_moved, layout::Layout, services, surroundings};
use crate::restore::consent::{Consent, not_allowed};
use holdfast_core::{Result, fault};
use holdfast_driver_postgres::restore::{Backup, tablespace_targets};
use holdfast_engine::{
    blocking::blocking,
    setup::server::{ServerSetup, Settings, set_owner},
};
use holdfast_inventory::compare;
use holdfast_policy::host_recovery::Aspect;
use holdfast_restore::Snapshot;
use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

pub(crate) fn server_of(kind: &str) -> Option<&'static dyn ServerSetup> {
    holdfast_drivers::setup(kind)?.server()
}

/// The changes that precede a restore.
pub(crate) struct Preparation {
    kind: String,
    dir: PathBuf,
    /// `dir`, any tablespaces, and a separate directory for the WAL.
    cleared: Vec<PathBuf>,
    settings: Settings,
}

impl Preparation {
    pub async fn of(snapshot: &Snapshot, consent: &Consent, dir: &Path) -> Result<Self> {
        let mut cleared = vec![dir.to_owned()];
        let mut kind = snapshot.root().sealed.source_kind().map(ToString::to_string);
        if let Some(backup) = Backup::find(snapshot).await? {
            let tablespaces = tablespace_targets(&backup, &[])?;
            cleared.extend(tablespaces.into_iter().map(|tablespace| tablespace.dir));
            kind = Some(holdfast_driver_postgres::KIND.into());
        }
        let kind = kind.unwrap_or_default();
        let mut settings = Settings::default();
        if let Some(server) = server_of(&kind) {
            let own = holdfast_inventory::Inventory::of(snapshot.root());
            let source = snapshot.root().clear.source.source.as_str();
            let standbys = compare::standbys(source, own.as_ref(), consent.progress.lost.as_deref());
            if let Some(standbys) = standbys.filter(|_| !consent.progress.decisions.accepts(Aspect::Standbys))
            {
                return Err(fault::conflict(surroundings::with_decision(&standbys)));
            }
            cleared.extend(separate_dir(consent, dir).map(PathBuf::from));
            let owned = snapshot.clone();
            let restored = consent.progress.cleared.clone();
            let is_restored = move |path: &Path| path.ancestors().any(|part| restored.contains(part));
            let reading = snapshot
                .reader()
                .blocking(move |opener| Ok(server.settings(&owned, opener, &is_restored)));
            settings = reading.await??;
        }
        if let Some(other) = cleared.iter().find(|dir| !consent.scope.data.contains(dir)) {
            return Err(not_allowed(&format!("the recovery of {}", other.display())));
        }
        for path in cleared.iter().chain(settings.files.iter().map(|file| &file.path)) {
            consent.check(path)?;
        }
        Ok(Self {
            kind,
            dir: dir.into(),
            cleared,
            settings,
        })
    }

    /// Runs the checks of [`Self::apply`], and returns warnings.
    pub async fn check(self, consent: Consent) -> Result<Vec<String>> {
        blocking(move || {
            let size = aside::check(&consent, &Layout::read(&consent)?, &self.cleared)?;
            Ok(describe_moved(&consent, size)
                .into_iter()
                .chain(self.settings.note)
                .collect())
        })
        .await
    }

    /// Returns a note on the configuration. It blocks.
    pub(super) fn apply(self, mut consent: Consent) -> Result<Option<String>> {
        services::stop(&mut consent, &self.cleared)?;
        // The restore of a database may start its server.
        surroundings::require_firewall(&consent)?;
        if let Some(server) = server_of(&self.kind) {
            server.stop(&self.dir)?;
            consent.progress.servers.insert(self.dir, self.kind);
        }
        let layout = Layout::read(&consent)?;
        aside::clear(&mut consent, &layout, self.cleared)?;
        for file in &self.settings.files {
            if file.path.exists() {
                aside::keep_copy(&consent, &file.path)?;
            }
            file.install()?;
        }
        Ok(self.settings.note)
    }
}

/// The directory to which the lost server in `dir` had linked its WAL.
fn separate_dir<'c>(consent: &'c Consent, dir: &Path) -> Option<&'c Path> {
    consent
        .progress
        .lost
        .as_ref()?
        .server_in(dir)?
        .separate_dir
        .as_deref()
}

/// Moves the WAL of a stopped server to the directory that it had on the lost host. It can be repeated after a crash.
#[expect(clippy::disallowed_methods, reason = "the directory is synced")]
pub(super) fn link_separate_dir(consent: &Consent, server: &dyn ServerSetup, dir: &Path) -> Result<()> {
    let Some((name, target)) = server.separate_dir().zip(separate_dir(consent, dir)) else {
        return Ok(());
    };
    consent.check(target)?;
    let link = dir.join(name);
    let original = link.with_extension("moved");
    let owner = dir.metadata().map_err(fault::io_at("read", dir))?;
    let relocate = || {
        if link.symlink_metadata().is_ok_and(|found| found.is_dir()) {
            for missing in Vec::from_iter(target.ancestors().take_while(|dir| !dir.exists()))
                .into_iter()
                .rev()
            {
                holdfast_core::make_shared_dir(missing, 0o755)?;
            }
            aside::copy(&link.join("."), &target.join("."))?;
            rustix::fs::syncfs(fs::File::open(target)?)?;
            fs::rename(&link, &original)?;
        }
        if !link.is_symlink() {
            std::os::unix::fs::symlink(target, &link)?;
            std::os::unix::fs::lchown(&link, Some(owner.uid()), Some(owner.gid()))?;
        }
        holdfast_fs::sync_dir(dir)?;
        if original.exists() {
            fs::remove_dir_all(&original)
        } else {
            Ok(())
        }
    };
    relocate().map_err(fault::io_at("move the WAL to", target))?;
    set_owner(target, Some(owner.uid()), Some(owner.gid()), 0o700)
}
