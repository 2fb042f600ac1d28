//! Decides whether `protect files` allows restores to the original location. That lets the controllers overwrite the
//! data, so it needs its own answer or option; `--yes` is not enough.

use holdfast_core::Result;
use holdfast_engine::setup::protect::{
    host::{Host, real_path},
    invalid, paths,
    plan::{Plan, ask, print},
    record::Record,
};
use std::path::PathBuf;

/// Returns the directories of `record` to add to `restore_targets`. `is_requested` stands for `--allow-in-place`.
pub(super) fn choose(
    host: &Host,
    plan: &mut Plan<'_>,
    record: &Record,
    is_requested: bool,
) -> Result<Vec<PathBuf>> {
    let (options, allowed) = (&host.options, &host.config.restore_targets);
    let is_allowed = |path: &PathBuf| allowed.iter().any(|target| path.starts_with(target));
    // A path that no longer exists may be a directory that is to be restored.
    let (files, dirs): (Vec<PathBuf>, Vec<PathBuf>) = (paths::normalized(&record.paths).into_iter())
        .filter(|path| !is_allowed(path))
        .partition(|path| path.exists() && !path.is_dir());
    if is_requested && !files.is_empty() {
        let text = format!(
            "--allow-in-place applies only to directories, not to {}",
            listed(&files)
        );
        if files.len() == record.paths.len() {
            return Err(invalid(
                text,
                "omit it, or allow the entire directory with --restore-to DIR",
            ));
        }
        plan.note(format!("{text}."));
    }
    if dirs.is_empty() {
        return Ok(dirs);
    }
    let own = [real_path(&options.config), real_path(&host.config.state_dir)];
    let has_own = own
        .iter()
        .any(|path| dirs.iter().any(|dir| path.starts_with(dir)));
    let consequence = format!(
        "Operators and the controllers will be able to overwrite any file below {}.{}",
        listed(&dirs),
        if has_own {
            " That includes the agent's own settings or keys, and so amounts to full control of this host."
        } else {
            ""
        }
    );
    if is_requested {
        plan.note(consequence);
        return Ok(dirs);
    }
    // `protect recovered` plans each source twice, and has no such option.
    if record.declines_restores || host.registrar.recovered.is_some() {
        return Ok(Vec::new());
    }
    if options.may_ask() {
        print(&format!(
            "Restores can put files back in their original location, if you allow it.\n{consequence}"
        ));
        if ask("Allow restores to the original location?") {
            return Ok(dirs);
        }
    }
    plan.note(format!(
        "Restores cannot put files back in {}. --allow-in-place allows that, now or later.",
        listed(&dirs)
    ));
    Ok(Vec::new())
}

fn listed(paths: &[PathBuf]) -> String {
    let paths: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
    paths.join(", ")
}
