//! Plans `protect redis --undo`.

use super::{
    KIND, RedisArgs,
    admin::Admin,
    backlog, editable_files,
    group::{self, Setup},
    has_user, location, logins, socket_group,
    user::{self, Hash},
};
use crate::config::SECTIONS;
use holdfast_core::Result;
use holdfast_engine::setup::protect::{
    host::{LocalHost, real_path},
    plan::Plan,
    record::{Record, RedisFiles, saved_or_new_password},
    selector,
    server_file::ServerFile,
    withdrawal,
};

pub(super) async fn plan<'a>(host: &'a LocalHost, args: &RedisArgs) -> Result<Plan<'a>> {
    let running = crate::detect::including_restored().found;
    let is_selecting = args.port.is_some() || args.socket.is_some();
    let selected = (running.iter()).find(|server| is_selecting && location::matches(args, server));
    let selected_users = selected.and_then(|server| Admin::find(server, args, None).ok()?.users().ok()?);
    let server_of = |record: &Record| {
        let known = selected.filter(|server| has_user(host, record, server, selected_users.as_deref()));
        location::server_of(host, record, &running, known)
    };
    let matches = |record: &Record| {
        if args.group.is_some() && args.group != Setup::of(record).map(|setup| setup.group) {
            return false;
        }
        let has_recorded_address = (args.port.is_none() || args.port == record.port)
            && (args.socket.as_ref()).is_none_or(|socket| record.paths.contains(&real_path(socket)));
        has_recorded_address || server_of(record).is_some_and(|server| location::matches(args, server))
    };
    let Some(record) = selector::record_to_undo(host, KIND, matches)? else {
        return Ok(selector::nothing_to_undo());
    };
    if let Some(setup) = Setup::of(record) {
        return group::undo(host, args, record, &setup).await;
    }
    let mut plan = withdrawal::plan(host, record).await?;
    let server = server_of(record).filter(|_| record.redis_files.is_some() || record.setting.is_some());
    let admin = server
        .map(|server| Admin::find(server, args, Some(record)))
        .transpose()?;
    // The server's configuration may have been moved since the set-up.
    let mut all_files: Vec<RedisFiles> = record.redis_files.iter().cloned().collect();
    if let Some((server, admin)) = server.zip(admin.as_ref()) {
        all_files.extend(editable_files(server, admin, &admin.connect()?.info()?));
    }
    let files = |path_of: fn(&RedisFiles) -> Option<&std::path::PathBuf>| {
        let files = all_files.iter().filter_map(|files| {
            Some(ServerFile {
                path: path_of(files)?.clone(),
                owner: files.owner,
            })
        });
        let mut files: Vec<_> = files.collect();
        files.dedup_by(|a, b| a.path == b.path);
        files
    };
    if record.redis_files.is_some() {
        if admin.is_none() {
            plan.note(format!(
                "The server was not found running, so only its files are changed. If it runs at another address, select it with --port or --socket, or run on it: ACL DELUSER {}",
                logins(host, record).join(" ")
            ));
        }
        let hash = Hash::of(&saved_or_new_password(&host.file(&record.name, "password"))?);
        user::remove(
            &mut plan,
            admin.as_ref(),
            files(|files| Some(&files.users)),
            &[hash],
            None,
        )?;
    }
    backlog::undo(&mut plan, admin, files(|files| files.config.as_ref()), record)?;
    let is_shared = SECTIONS
        .of(&host.config)
        .iter()
        .any(|(name, section)| *name != record.name && section.url.contains("unix:"));
    socket_group::undo(&mut plan, record, is_shared);
    host.remove(&mut plan, &record.name, &["password", "record"]);
    Ok(plan)
}
