//! What a source kind implements for discovery and `protect`, and the parts of both that all kinds share.

pub mod coverage;
pub mod discovery;
pub mod endpoint;
pub mod protect;
pub mod server;

use crate::config::Config;
use async_trait::async_trait;
use coverage::{Covered, HostSources};
use discovery::Servers;
use holdfast_core::{Name, Result, SourceRef};
use holdfast_proto::v1::DiscoveryReport;
use protect::{Service, Subcommand, recovered::Recovered};
use std::{path::PathBuf, sync::Arc};

/// The drivers of all kinds, each with the name of its kind.
pub type Setups = &'static [(&'static str, &'static dyn SetupDriver)];

/// Finds the data of a source kind on this host, and sets up its backups. The methods that inspect the host block.
#[async_trait(?Send)]
pub trait SetupDriver: Sync {
    /// The data that the sources of this kind back up, if other kinds can find it too. It does not block.
    fn covered<'h>(&self, _host: &'h HostSources) -> Vec<(&'h SourceRef, Covered)> {
        Vec::new()
    }

    /// The first pass of discovery, which adds the servers of this kind.
    fn find_servers(&self, _host: &HostSources, _servers: &mut Servers) {}

    /// The second pass of discovery, which adds the items that depend on the servers of all kinds.
    fn discover(&self, _host: &HostSources, _servers: &Arc<Servers>, _report: &mut DiscoveryReport) {}

    /// The directories in which running servers write, so that a copy of their files may be unusable.
    fn live_directories(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    /// Set if the data of this kind belongs to a server, which a recovered host must run.
    fn server(&self) -> Option<&'static dyn server::ServerSetup> {
        None
    }

    /// The subcommand of `protect`, if the kind has one.
    fn subcommand(&self) -> Option<Subcommand> {
        None
    }

    /// Whether a section of this kind has the name, so that `protect` must not give it to a new source.
    fn has_section(&self, _config: &Config, _name: &Name) -> bool {
        false
    }

    /// Finds the data that a recovery plan has restored on this host, for `protect recovered`.
    ///
    /// # Errors
    /// `Unsupported` if the data must be set up manually.
    async fn recovered(&self, data: &Recovered<'_>) -> Result<Box<dyn Service>> {
        Err(data.unsupported())
    }
}
