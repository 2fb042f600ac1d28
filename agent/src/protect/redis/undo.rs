//! Plans `protect redis --undo`.

use super::{KIND, admin::Admin, backlog, is_record_of, socket_group, user::User};
use crate::{
    detect,
    error::Result,
    protect::{
        args::RedisArgs,
        host::{Host, real_path},
        plan::Plan,
        record::{Record, saved_or_new_password},
        selector,
        server_file::ServerFile,
        source,
    },
};

pub(in crate::protect) async fn plan<'a>(host: &'a Host, args: &RedisArgs) -> Result<Plan<'a>> {
    let matches = |record: &Record| {
        (args.port.is_none() || args.port == record.port)
            && args
                .socket
                .as_ref()
                .is_none_or(|socket| record.paths.contains(&real_path(socket)))
    };
    let Some(record) = selector::record_to_undo(host, KIND, matches)? else {
        return Ok(selector::nothing_to_undo());
    };
    let mut plan = source::withdraw(host, record).await?;
    if let Some(files) = &record.redis_files {
        let server = detect::redis()
            .found
            .into_iter()
            .find(|server| is_record_of(record, server));
        let admin = server.map(|server| Admin::find(&server, args)).transpose()?;
        if admin.is_none() {
            plan.note("The server is not running at its recorded address, so only its files are changed.");
        }
        let file = |path| ServerFile {
            path,
            owner: files.owner,
        };
        let password = saved_or_new_password(&host.file(&record.name, "password"))?;
        User::new(&host.registrar.source(&record.name), &password).remove(
            &mut plan,
            admin.clone(),
            file(files.users.clone()),
        )?;
        if let Some(config) = files.config.clone() {
            backlog::undo(&mut plan, admin, file(config), record)?;
        }
    }
    let is_shared = host
        .config
        .redis
        .iter()
        .any(|(name, section)| *name != record.name && section.url.contains("unix:"));
    socket_group::undo(&mut plan, record, is_shared);
    host.remove(&mut plan, &record.name, &["password", "record"]);
    Ok(plan)
}
