//! Raises `repl-backlog-size`, whose default of 1 MiB does not bridge a restart of the agent.

use super::admin::Admin;
use holdfast_core::Result;
use holdfast_engine::setup::protect::{
    plan::Plan,
    record::{ChangedSetting, Record},
    server_file::{ServerFile, has_line, with_lines, without_lines},
};
use holdfast_redis::Info;

pub(super) const SETTING: &str = "repl-backlog-size";
/// The smallest size about which `status` does not warn, and its text as `CONFIG REWRITE` writes it.
pub(super) const SIZE: u64 = 16 << 20;
pub(super) const SIZE_TEXT: &str = "16mb";
/// The backlog counts towards `maxmemory`, so it is raised only if this much remains.
const FREE_MEMORY_MIN: u64 = 8 * SIZE;

/// Returns the change to make, if the backlog is too small and the server has enough memory.
pub(super) fn choose(info: &Info) -> Option<ChangedSetting> {
    let (size, limit) = (info.number("repl_backlog_size"), info.number("maxmemory"));
    let has_memory = limit == 0 || limit.saturating_sub(info.number("used_memory")) >= FREE_MEMORY_MIN;
    (size < SIZE && has_memory).then(|| ChangedSetting {
        value: SIZE_TEXT.into(),
        previous: Some(size.to_string()),
    })
}

/// Adds the step that raises the size. Without a `file`, the change lasts until the server stops.
pub(super) fn raise(plan: &mut Plan<'_>, admin: &Admin, file: Option<ServerFile>, marker: &str) {
    let (admin, marker) = (admin.clone(), marker.to_owned());
    let place = file
        .as_ref()
        .map(|file| format!(" and in {}", file.path.display()));
    plan.step(
        format!(
            "Raise {SETTING} to {SIZE_TEXT}, on the server{}",
            place.unwrap_or_default()
        ),
        async move {
            if let Some(file) = file {
                file.edit(|content| {
                    with_lines(
                        &unmarked(content, &marker),
                        &format!("# {marker}\n{SETTING} {SIZE_TEXT}"),
                    )
                })?;
            }
            admin.run("CONFIG", &format!("SET {SETTING} {SIZE_TEXT}"))
        },
    );
}

/// Adds the steps that restore the previous size, unless the setting has been changed since.
pub(super) fn undo<'a>(
    plan: &mut Plan<'a>,
    admin: Option<Admin>,
    files: Vec<ServerFile>,
    record: &'a Record,
) -> Result<()> {
    let Some(previous) = record
        .setting
        .as_ref()
        .and_then(|setting| setting.previous.as_ref())
    else {
        return Ok(());
    };
    if let Some(admin) = admin
        && admin.connect()?.info()?.number("repl_backlog_size") == SIZE
    {
        plan.step(format!("Set {SETTING} back to {previous}"), async move {
            admin.run("CONFIG", &format!("SET {SETTING} {previous}"))
        });
    }
    for file in files {
        if file.path.exists() && has_line(&file.read()?, |line| line.ends_with(&record.marker)) {
            plan.step(
                format!("Remove the added {SETTING} from {}", file.path.display()),
                async move { file.edit(|content| unmarked(content, &record.marker)) },
            );
        }
    }
    Ok(())
}

/// Removes the marker, and the line after it if that is unchanged. Redis allows no comment at the end of a line.
fn unmarked(content: &[u8], marker: &str) -> Vec<u8> {
    let mut is_marker = false;
    without_lines(content, |line| {
        let follows_marker = std::mem::replace(&mut is_marker, line.ends_with(marker));
        is_marker || (follows_marker && line.split_once(' ') == Some((SETTING, SIZE_TEXT)))
    })
}
