//! Plans `protect postgres --undo`.

use super::{KIND, admin::Admin, hba, role::Role, slot_limit};
use crate::{
    detect::{self, PostgresServer},
    error::Result,
    protect::{
        args::PostgresArgs,
        host::{Host, real_path},
        plan::Plan,
        record::Record,
        refusal, selector, source,
    },
};
use holdfast_core::ErrorKind;

pub(in crate::protect) async fn plan<'a>(host: &'a Host, args: &PostgresArgs) -> Result<Plan<'a>> {
    let servers = detect::postgres().found;
    let server_of = |record: &Record| {
        servers
            .iter()
            .find(|server| record.paths.contains(&server.data_dir))
    };
    let matches = |record: &Record| {
        let port = server_of(record).map(|server| server.port).or(record.port);
        (args.port.is_none() || args.port == port)
            && args
                .data_dir
                .as_ref()
                .is_none_or(|dir| record.paths.contains(&real_path(dir)))
    };
    let Some(record) = selector::record_to_undo(host, KIND, matches)? else {
        return Ok(selector::nothing_to_undo());
    };
    let mut plan = source::withdraw(host, record).await?;
    if let Some(server) = server_of(record) {
        clean_up(
            host,
            &mut plan,
            &Admin::connect(server, args).await?,
            server,
            record,
        )
        .await?;
    } else if let Some(dir) = record
        .paths
        .iter()
        .find(|dir| !matches!(dir.join("PG_VERSION").try_exists(), Ok(false)))
    {
        let text = format!(
            "the server in {} is not running, so its role and slot cannot be dropped",
            dir.display()
        );
        return Err(refusal(
            ErrorKind::Unavailable,
            text,
            "start it, and repeat this command",
        ));
    } else {
        plan.note("The data directory no longer exists. If the cluster was moved, drop the agent's role and slot yourself.");
    }
    host.remove(&mut plan, &record.name, &["password", "record"]);
    Ok(plan)
}

async fn clean_up(
    host: &Host,
    plan: &mut Plan<'_>,
    admin: &Admin,
    server: &PostgresServer,
    record: &Record,
) -> Result<()> {
    let role = Role::query(host, admin, record).await?;
    let name = &role.name;
    if !admin.is_true("pg_is_in_recovery()").await? && admin.may_wait_for(name).await? {
        let text = format!("synchronous_standby_names matches {name}, so commits could wait indefinitely");
        return Err(refusal(
            ErrorKind::Conflict,
            text,
            "list only the standbys in that setting, without *, and reload",
        ));
    }
    // The slot did not exist when the record was written, and its name is reserved for this source.
    let text = format!("End the agent's sessions, and drop the replication slot {name} if it exists");
    plan.step(text, drop_slot(admin.clone(), name.clone(), role.is_ours));
    if let Some(limit) = &record.setting {
        slot_limit::undo(plan, admin, limit).await?;
    }
    hba::undo(plan, admin, server, &record.marker).await?;
    if role.is_ours {
        role.remove(plan, admin);
    } else if role.exists {
        plan.note(format!(
            "The role {name} is kept, because it lacks the comment that `protect` sets."
        ));
    }
    Ok(())
}

async fn drop_slot(admin: Admin, name: String, owns_role: bool) -> Result<()> {
    if owns_role {
        let has_no_session = format!(
            "SELECT count(pg_terminate_backend(pid)) = 0 FROM pg_stat_activity WHERE usename = '{name}'"
        );
        admin
            .wait_for(&has_no_session, "the agent's role still has sessions")
            .await?;
    }
    let slot = format!("FROM pg_replication_slots WHERE slot_name = '{name}' AND slot_type = 'physical'");
    admin
        .wait_for(
            &format!("NOT EXISTS (SELECT {slot} AND active)"),
            "another client uses the slot",
        )
        .await?;
    admin
        .execute(&format!("SELECT pg_drop_replication_slot(slot_name) {slot}"))
        .await
}
