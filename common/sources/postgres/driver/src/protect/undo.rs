//! Plans `protect postgres --undo`.

use super::{
    KIND, PostgresArgs,
    admin::Admin,
    hba, location, logins,
    role::{Role, Roles, drop_slot},
    slot_limit,
};
use crate::detect::PostgresServer;
use holdfast_core::ErrorKind;
use holdfast_engine::{
    error::Result,
    setup::protect::{
        conflict,
        host::{LocalHost, real_path},
        plan::Plan,
        record::Record,
        refusal, selector, withdrawal,
    },
};

pub(super) async fn plan<'a>(host: &'a LocalHost, args: &PostgresArgs) -> Result<Plan<'a>> {
    let (running, given_dir) = (
        crate::detect::postgres().found,
        args.data_dir.as_deref().map(real_path),
    );
    // After pg_upgrade, the recorded directory holds another cluster, which contains the role.
    let server_of = |record: &Record| {
        location::server_of(host, record, &running, None)
            .or_else(|| {
                running
                    .iter()
                    .find(|server| record.paths.contains(&server.data_dir))
            })
            .or_else(|| {
                let dir = given_dir.as_ref().filter(|_| location::has_left(record));
                let requested = running.iter().find(|server| Some(&server.data_dir) == dir);
                location::server_of(host, record, &running, requested)
            })
    };
    let matches = |record: &Record| {
        let server = server_of(record);
        (args.port.is_none() || args.port == server.map(|server| server.port).or(record.port))
            && given_dir.as_ref().is_none_or(|dir| {
                record.paths.contains(dir)
                    || server.map_or_else(
                        || location::has_left(record) && location::holds(record, dir),
                        |server| server.data_dir == *dir,
                    )
            })
    };
    let Some(record) = selector::record_to_undo(host, KIND, matches)? else {
        return Ok(selector::nothing_to_undo());
    };
    let mut plan = withdrawal::plan(host, record).await?;
    let names = logins(host, record);
    if let Some(server) = server_of(record) {
        let admin = Admin::connect(server, args, Some(record)).await?;
        clean_up(&mut plan, &admin, server, record, &names).await?;
    } else if let Some(dir) = (record.paths.iter().chain(&given_dir))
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
        let statements = names.iter().map(|name| {
            format!(" SELECT pg_drop_replication_slot('{name}'); DROP OWNED BY {name}; DROP ROLE {name};")
        });
        plan.note(format!(
            "The data directory no longer exists, and its cluster is not running on this host. If it was moved, start it before you continue, or run on it:{}",
            statements.collect::<String>()
        ));
    }
    host.remove(&mut plan, &record.name, &["password", "record"]);
    Ok(plan)
}

async fn clean_up(
    plan: &mut Plan<'_>,
    admin: &Admin,
    server: &PostgresServer,
    record: &Record,
    recorded: &[String],
) -> Result<()> {
    let roles = Roles::query(admin, recorded).await?;
    let mut own = Vec::new();
    for role in &roles.all {
        let (name, is_own) = (&role.name, roles.belongs_to(role, record, recorded));
        // A recorded name is reserved for this source, so its slot is the agent's even if the role was replaced.
        if !is_own && !recorded.contains(name) {
            continue;
        }
        if !roles.is_on_standby && admin.may_wait_for(name).await? {
            let text =
                format!("synchronous_standby_names matches {name}, so commits could wait indefinitely");
            return Err(conflict(
                text,
                "list only the standbys in that setting, without *, and reload",
            ));
        }
        let text = format!("End the agent's sessions, and drop the replication slot {name} if it exists");
        plan.step(
            text,
            release(admin.clone(), role.clone(), is_own, roles.is_on_standby),
        );
        if is_own {
            own.push(role);
        } else {
            plan.note(format!(
                "The role {name} is kept, because it lacks the comment that `protect` has set on this host."
            ));
        }
    }
    if let Some(note) = location::stale_copy_note(record, server, recorded) {
        plan.note(note);
    }
    if let Some(limit) = &record.setting {
        slot_limit::undo(plan, admin, limit).await?;
    }
    let names = own.iter().map(|role| role.name.clone()).collect();
    hba::remove(plan, admin, server, names, Some(&record.marker)).await?;
    for role in own.into_iter().filter(|role| role.exists) {
        roles.remove(plan, role);
    }
    Ok(())
}

/// Drops a role's slot. An own role is disconnected first, so that no agent can create the slot again.
async fn release(admin: Admin, role: Role, is_own: bool, is_on_standby: bool) -> Result<()> {
    let name = role.name;
    if is_own && role.exists {
        if role.is_droppable && !is_on_standby {
            admin.execute(&format!("ALTER ROLE {name} NOLOGIN")).await?;
        }
        let has_no_session = format!(
            "SELECT count(pg_terminate_backend(pid)) = 0 FROM pg_stat_activity WHERE usename = '{name}'"
        );
        admin
            .wait_for(&has_no_session, "the agent's role still has sessions")
            .await?;
    }
    drop_slot(admin, name).await
}
