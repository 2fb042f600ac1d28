//! Plans `protect postgres --undo`.

use super::{
    KIND, PostgresArgs,
    admin::Admin,
    hba, location, logins,
    patroni::Patroni,
    role::{Role, Roles, drop_slot},
    slot_limit, wal_keep,
};
use crate::detect::PostgresServer;
use holdfast_core::{ErrorKind, Result};
use holdfast_engine::setup::protect::{
    conflict,
    host::{LocalHost, real_path},
    plan::Plan,
    record::Record,
    refusal, selector, withdrawal,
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
    let (mut plan, is_last) = match &record.shared_source {
        Some(source) => withdrawal::plan_shared(host, record, source).await?,
        None => (withdrawal::plan(host, record).await?, true),
    };
    let names = logins(host, record);
    if let Some(server) = server_of(record) {
        let admin = Admin::connect(server, args, Some(record)).await?;
        clean_up(&mut plan, &admin, server, record, &names, is_last).await?;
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
    } else if is_last {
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

/// Adds the steps that change the server. The role is kept unless this host `is_last` to use it.
async fn clean_up(
    plan: &mut Plan<'_>,
    admin: &Admin,
    server: &PostgresServer,
    record: &Record,
    recorded: &[String],
    is_last: bool,
) -> Result<()> {
    let patroni = Patroni::detect(admin, server).await?;
    let roles = Roles::query(admin, recorded).await?;
    let mut own = Vec::new();
    for role in &roles.all {
        let (name, is_own) = (&role.name, roles.belongs_to(role, record, recorded));
        // A recorded name is reserved for this source, so its slot is the agent's even if the role was replaced.
        if !is_own && !recorded.contains(name) {
            continue;
        }
        if !roles.is_on_standby && admin.may_wait_for(name).await? {
            let text = format!("synchronous_standby_names lists {name}, so commits could wait indefinitely");
            return Err(conflict(
                text,
                "list only the standbys in that setting, and reload",
            ));
        }
        let text = format!("End the agent's sessions, and drop the replication slot {name} if it exists");
        // Another host may have made the role shared since this one was set up.
        let is_needed = !is_last || (role.is_shared() && record.shared_source.is_none());
        plan.step(
            text,
            release(
                admin.clone(),
                role.clone(),
                is_own,
                roles.is_on_standby || is_needed,
            ),
        );
        if is_needed {
            plan.note(format!(
                "The role {name} and its lines in pg_hba.conf are kept, because other members may use them."
            ));
        } else if is_own {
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
    wal_keep::undo(plan, admin, record).await?;
    let names: Vec<_> = own.iter().map(|role| role.name.clone()).collect();
    // A rebuilt standby gets its pg_hba.conf from the primary, so the lines must remain on every node.
    let marker = is_last.then_some(record.marker.as_str());
    hba::remove(plan, admin, server, names.clone(), marker, patroni.as_ref()).await?;
    if let Some(mut patroni) = patroni {
        plan.note("Any max_slot_wal_keep_size in Patroni's configuration is kept.");
        patroni.edit.obsolete = names;
        patroni.apply(plan)?;
    }
    for role in own.into_iter().filter(|role| role.exists) {
        roles.remove(plan, role);
    }
    Ok(())
}

/// Drops a role's slot. An own role is disconnected first, so that no agent can create the slot again.
async fn release(admin: Admin, role: Role, is_own: bool, keeps_login: bool) -> Result<()> {
    let name = role.name;
    if is_own && role.exists {
        if role.is_droppable && !keeps_login {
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
