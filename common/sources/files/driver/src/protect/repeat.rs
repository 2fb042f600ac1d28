//! Finds the paths and exclusions of a source that `protect files` selects by `--name` alone.

use super::FilesArgs;
use holdfast_core::{Result, escape, fault, shell};
use holdfast_engine::{
    config::drop_in::config_option,
    setup::protect::{host::Host, invalid, paths},
};
use std::path::PathBuf;

/// Returns the arguments that continue the source. On a rebuilt host, it only advises them, because the controllers must
/// not decide which paths a host allows.
pub(super) async fn arguments(host: &Host, given: &FilesArgs) -> Result<FilesArgs> {
    let no_paths = || fault::invalid("specify the files or directories to back up");
    let name = host.options.name.as_ref().filter(|_| given.exclude.is_empty());
    let name = name.ok_or_else(no_paths)?;
    let source = host.registrar.source(name);
    let own = host.registrar.host_sources(&host.config, host.setups).await?;
    let found = own.sources.into_iter().find(|(other, _)| *other == source);
    let spec = found.and_then(|(_, served)| served.files);
    let spec = spec.filter(|spec| !spec.roots.is_empty()).ok_or_else(no_paths)?;

    let paths = paths::as_typed(&Vec::from_iter(spec.roots.iter().map(PathBuf::from)));
    let on_change = given.on_change || !spec.on_change.is_empty();
    if (host.records.iter()).any(|record| record.name == *name && paths::are_same(&record.paths, &paths)) {
        return Ok(FilesArgs {
            paths,
            exclude: spec.exclude,
            on_change,
            ..*given
        });
    }
    let quoted = |text: &str| shell::word(&escape(text));
    let mut words = Vec::from_iter(paths.iter().map(|path| quoted(&path.to_string_lossy())));
    words.extend((spec.exclude.iter()).map(|pattern| format!("--exclude={}", quoted(pattern))));
    words.extend(on_change.then(|| "--on-change".into()));
    Err(invalid(
        format!("this host has not confirmed the paths of {source}"),
        format!(
            "if they are right, run: holdfast-agent protect files {} --name {name}{}",
            words.join(" "),
            config_option(&host.options.config)
        ),
    ))
}
