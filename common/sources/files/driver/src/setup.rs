//! Discovery and `protect`.

use crate::{Driver, KIND, discovery, protect::FilesArgs};
use async_trait::async_trait;
use holdfast_core::{Result, SourceRef};
use holdfast_engine::{
    detect::Mount,
    selection::{EntryAction, MountKind, Selection},
    setup::{
        SetupDriver,
        coverage::{Covered, HostSources, Root, is_same_volume},
        discovery::Servers,
        protect::{Service, Subcommand, recovered::Recovered},
    },
};
use holdfast_fs::place_of;
use holdfast_proto::v1::{DiscoveryReport, FilesSpec};
use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _, path::PathBuf, sync::Arc};

#[async_trait(?Send)]
impl SetupDriver for Driver {
    fn covered<'h>(&self, host: &'h HostSources) -> Vec<(&'h SourceRef, Covered)> {
        let sources = host.sources.iter().filter_map(|(name, source)| {
            let (spec, source, config) = (source.files.clone()?, name.to_string(), Arc::clone(&host.config));
            Some((
                name,
                Covered::Roots(Box::new(move || roots(&source, &spec, &config.allow))),
            ))
        });
        sources.collect()
    }

    fn discover(&self, host: &HostSources, servers: &Arc<Servers>, report: &mut DiscoveryReport) {
        discovery::add(host, servers, report);
    }

    fn subcommand(&self) -> Option<Subcommand> {
        Some(Subcommand::of::<FilesArgs>())
    }

    async fn recovered(&self, data: &Recovered<'_>) -> Result<Box<dyn Service>> {
        Ok(Box::new(FilesArgs {
            paths: data.roots()?,
            exclude: data.item.exclude.clone(),
            on_change: data.item.on_change,
            allow_in_place: false,
            add: false,
        }))
    }
}

fn roots(source: &str, spec: &FilesSpec, allow: &[PathBuf]) -> Vec<Root> {
    let opened = Selection::open(spec, allow, &[]).map(|selection| selection.roots);
    let roots = opened.unwrap_or_default().into_iter().filter_map(|root| {
        let mut path = place_of(&root.dir).ok()?;
        path.extend(root.file.as_deref().map(OsStr::from_bytes));
        let (rules, top, cross_mounts) = (root.rules, path.clone(), spec.cross_mounts);
        Some(Root {
            source: source.into(),
            kind: KIND,
            path,
            filter: Box::new(move |step, mounts| {
                let dir = top.join(step);
                let is_local = |mount: &Mount| MountKind::of(&dir, &mount.fs_type) == MountKind::Local;
                rules.fate_by_name(|| step.to_owned(), true) == Some(EntryAction::Take)
                    && (cross_mounts
                        || mounts.get(&dir).is_none_or(is_local)
                        || is_same_volume(mounts, &top, &dir))
            }),
            stores: |_| true,
        })
    });
    roots.collect()
}
