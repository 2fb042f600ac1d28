//! Discovery and `protect`.

use crate::{Driver, KIND, detect, protect::GitArgs};
use async_trait::async_trait;
use holdfast_core::{Result, SourceRef};
use holdfast_engine::{
    selection::open_allowed,
    setup::{
        SetupDriver,
        coverage::{Covered, HostSources, Root},
        discovery::{Servers, Tree},
        protect::{Service, Subcommand, recovered::Recovered},
    },
};
use holdfast_git_spec::Settings;
use std::{
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

#[async_trait(?Send)]
impl SetupDriver for Driver {
    fn covered<'h>(&self, host: &'h HostSources) -> Vec<(&'h SourceRef, Covered)> {
        let sources = host
            .sources_of::<Settings>(KIND)
            .into_iter()
            .map(|(name, settings)| {
                let (source, config) = (name.to_string(), Arc::clone(&host.config));
                (
                    name,
                    Covered::Roots(Box::new(move || roots(&source, &settings, &config.allow))),
                )
            });
        sources.collect()
    }

    fn find_servers(&self, _host: &HostSources, servers: &mut Servers) {
        for server in servers.on_host(detect::git()) {
            servers.trees.push(Tree {
                kind: KIND,
                dir: server.root.clone(),
                description: format!("{} repositories", server.product),
            });
            servers.files.push(Box::new(move |path| {
                is_repository(path) && path.starts_with(&server.root)
            }));
        }
    }

    fn subcommand(&self) -> Option<Subcommand> {
        Some(Subcommand::of::<GitArgs>())
    }

    async fn recovered(&self, data: &Recovered<'_>) -> Result<Box<dyn Service>> {
        Ok(Box::new(GitArgs { paths: data.roots()? }))
    }
}

/// Whether a path has the name of a bare repository or of a working tree's repository.
fn is_repository(path: &Path) -> bool {
    path.as_os_str().as_bytes().ends_with(b".git")
}

fn roots(source: &str, settings: &Settings, allow: &[PathBuf]) -> Vec<Root> {
    let roots = settings.roots.iter().filter_map(|root| {
        let (_, path) = open_allowed(Path::new(root), allow).ok()?;
        let excluded = (settings.exclude.iter()).filter_map(|path| Path::new(path).strip_prefix(root).ok());
        let excluded: Vec<PathBuf> = excluded.map(Path::to_owned).collect();
        Some(Root {
            source: source.into(),
            kind: KIND,
            path,
            filter: Box::new(move |step, _| !excluded.iter().any(|path| path == step)),
            // A backup omits working trees and other files.
            stores: is_repository,
        })
    });
    roots.collect()
}
