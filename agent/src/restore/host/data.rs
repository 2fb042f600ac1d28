//! Prepares the directory and the configuration of a database, or the directory of repositories, for its restore.

use super::{aside, describe_moved, layout::Layout, services};
use crate::restore::consent::{Consent, not_allowed};
use holdfast_core::Result;
use holdfast_driver_postgres::restore::{Backup, tablespace_targets};
use holdfast_engine::{
    blocking::blocking,
    setup::server::{ServerSetup, Settings},
};
use holdfast_restore::Snapshot;
use std::path::{Path, PathBuf};

pub(crate) fn server_of(kind: &str) -> Option<&'static dyn ServerSetup> {
    holdfast_drivers::setup(kind)?.server()
}

/// The changes that precede a restore.
pub(crate) struct Preparation {
    kind: String,
    dir: PathBuf,
    /// `dir` and any tablespaces.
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
        let (kind, mut settings) = (kind.unwrap_or_default(), Settings::default());
        if let Some(server) = server_of(&kind) {
            let (owned, restored) = (snapshot.clone(), consent.progress.cleared.clone());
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
