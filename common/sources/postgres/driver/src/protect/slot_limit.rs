//! `--slot-limit`: sets `max_slot_wal_keep_size`, which applies to all slots of a server.

use super::{admin::Admin, role::Role};
use crate::source::node::POSITION;
use holdfast_core::{Result, Size, fault, format_size};
use holdfast_engine::setup::protect::{conflict, invalid, plan::Plan, record::ChangedSetting};
use holdfast_fs::Disk;
use holdfast_postgres::quote;
use std::path::Path;

const SETTING: &str = "max_slot_wal_keep_size";
/// With a limit of fewer WAL segments, an ordinary checkpoint could invalidate a slot.
const SEGMENTS_MIN: u64 = 4;
/// Maximum number of other slots that a message names.
const LISTED_MAX: usize = 16;
const IS_IN_AUTO_CONF: &str = "sourcefile LIKE '%/postgresql.auto.conf'";

/// What the choice of a limit depends on, besides the server's state.
pub(super) struct Request<'a> {
    pub data_dir: &'a Path,
    /// The agent's slot.
    pub slot: &'a str,
    /// The roles whose slots are about to be dropped.
    pub obsolete: &'a [Role],
    pub requested: Size,
    /// The limit that an earlier run has recorded.
    pub earlier: Option<&'a ChangedSetting>,
    pub uses_patroni: bool,
}

/// Returns the limit to set, or `None` if the server already has it.
pub(super) async fn choose(
    plan: &mut Plan<'_>,
    admin: &Admin,
    request: Request<'_>,
) -> Result<Option<ChangedSetting>> {
    let Request {
        data_dir,
        slot,
        obsolete,
        requested,
        earlier,
        uses_patroni,
    } = request;
    let current = admin.setting(SETTING).await?;
    let wal = data_dir.join("pg_wal");
    let free = Disk::at(&wal).map_err(fault::io_at("inspect", &wal))?.free;
    if current == "-1"
        && earlier.is_none()
        && admin
            .file_setting(SETTING)
            .await?
            .is_some_and(|value| value != current)
    {
        let text = format!("the configuration sets {SETTING}, but the server has not applied it");
        return Err(conflict(text, "reload the server, and repeat this command"));
    }
    let current_bytes = admin
        .value::<i64>(&format!("pg_size_bytes(current_setting('{SETTING}'))"))
        .await?;
    if u64::try_from(current_bytes).is_ok_and(|bytes| bytes >> 20 == requested.0 >> 20) {
        plan.note(format!("{SETTING} is already {current}, and is not changed."));
        return Ok(None);
    }
    let has = |condition: &str| {
        format!("EXISTS (SELECT FROM pg_settings WHERE name = '{SETTING}' AND {condition})")
    };
    if admin.is_true(&has("source = 'command line'")).await?
        || (!uses_patroni && admin.setting("allow_alter_system").await? == "off")
    {
        let text = format!("{SETTING} is {current}, and ALTER SYSTEM cannot change it on this server");
        return Err(conflict(text, "omit --slot-limit"));
    }
    let mib = (requested.0 >> 20).min(i32::MAX as u64);
    let min = admin
        .value::<u64>("pg_size_bytes(current_setting('wal_segment_size'))")
        .await?
        .saturating_mul(SEGMENTS_MIN);
    if !(min..=free).contains(&(mib << 20)) {
        let text = format!(
            "a slot limit of {mib} MiB is not between {} and the free space of {}",
            format_size(min),
            format_size(free)
        );
        return Err(invalid(text, "free disk space, or specify another --slot-limit"));
    }
    let obsolete: String = obsolete.iter().map(|role| format!(", '{}'", role.name)).collect();
    let others = |condition: &str| {
        format!(
            "SELECT slot_name FROM pg_replication_slots WHERE slot_name NOT IN ('{slot}'{obsolete}) AND {condition} ORDER BY 1 LIMIT {LISTED_MAX}"
        )
    };
    let lagging = admin
        .list(&others(&format!(
            "{POSITION} - restart_lsn > {}",
            (mib << 20) / 2
        )))
        .await?;
    if !lagging.is_empty() {
        let text = format!(
            "a limit of {mib} MiB could invalidate these slots, which already retain over half of that: {}",
            lagging.join(", ")
        );
        return Err(conflict(
            text,
            "let them catch up, or specify a larger --slot-limit",
        ));
    }
    let affected = admin.list(&others("NOT temporary")).await?;
    if !affected.is_empty() {
        plan.note(format!(
            "{SETTING} also limits these slots: {}. A standby or subscriber that falls further behind must be rebuilt.",
            affected.join(", ")
        ));
    }
    Ok(Some(ChangedSetting {
        value: format!("{mib}MB"),
        previous: match earlier {
            Some(earlier) => earlier.previous.clone(),
            None => admin.is_true(&has(IS_IN_AUTO_CONF)).await?.then_some(current),
        },
    }))
}

pub(super) fn set(plan: &mut Plan<'_>, admin: &Admin, limit: &ChangedSetting) {
    let sql = statement(Some(&limit.value));
    plan.step(
        format!("Limit the WAL that any replication slot retains, and reload PostgreSQL:\n{sql}"),
        put_into_effect(admin.clone(), Some(sql), limit.value.clone()),
    );
}

/// Returns the limit that an earlier run has set with `ALTER SYSTEM`, if it is still in effect.
pub(super) async fn still_set(admin: &Admin, earlier: Option<&ChangedSetting>) -> Result<Option<String>> {
    let current = in_auto_conf(admin).await?;
    Ok(current.filter(|current| earlier.is_some_and(|earlier| earlier.value == *current)))
}

/// Adds the step that verifies the limit in Patroni's configuration, and removes one that would override it.
pub(super) async fn leave_to_patroni(plan: &mut Plan<'_>, admin: &Admin, value: String) -> Result<()> {
    let sql = in_auto_conf(admin).await?.map(|_| statement(None));
    let text = match &sql {
        Some(sql) => format!("Remove the limit that overrides Patroni's, and reload PostgreSQL:\n{sql}"),
        None => format!("Check that the server has applied {SETTING}"),
    };
    plan.step(text, put_into_effect(admin.clone(), sql, value));
    Ok(())
}

async fn put_into_effect(admin: Admin, sql: Option<String>, value: String) -> Result<()> {
    if let Some(sql) = sql {
        admin.execute(&sql).await?;
        admin.reload().await?;
    }
    let is_applied = format!(
        "pg_size_bytes(current_setting('{SETTING}')) = pg_size_bytes({})",
        quote::literal(&value)
    );
    let problem = format!(
        "the server has not applied {SETTING}; see its log, and check for a setting that overrides it"
    );
    admin.wait_for(&is_applied, &problem).await
}

async fn in_auto_conf(admin: &Admin) -> Result<Option<String>> {
    let sql = format!(
        "SELECT setting FROM pg_file_settings WHERE name = '{SETTING}' AND {IS_IN_AUTO_CONF} ORDER BY seqno"
    );
    Ok(admin.list(&sql).await?.pop())
}

/// Adds the step that removes the limit, unless it has been changed since.
pub(super) async fn undo(plan: &mut Plan<'_>, admin: &Admin, limit: &ChangedSetting) -> Result<()> {
    let current = in_auto_conf(admin).await?;
    // An interrupted run may have restored the value without reloading.
    if current.as_ref() != Some(&limit.value) && current != limit.previous {
        plan.note(format!("{SETTING} has been changed since, and is kept."));
        return Ok(());
    }
    let (admin, sql) = (admin.clone(), statement(limit.previous.as_deref()));
    plan.step(
        format!("Remove the limit for replication slots, and reload PostgreSQL:\n{sql}"),
        async move {
            admin.execute(&sql).await?;
            admin.reload().await
        },
    );
    Ok(())
}

fn statement(value: Option<&str>) -> String {
    match value {
        Some(value) => format!("ALTER SYSTEM SET {SETTING} = {};", quote::literal(value)),
        None => format!("ALTER SYSTEM RESET {SETTING};"),
    }
}
