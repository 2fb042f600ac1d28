//! Decides which running server a record refers to, also after its address has changed.

use super::{KIND, RedisArgs, conf};
use crate::detect::RedisServer;
use holdfast_engine::{
    detect,
    setup::protect::{
        host::{Host, real_path},
        record::Record,
    },
};
use holdfast_redis::manifest::USERS_FILE;
use std::path::Path;

/// Whether the options select a server, or select none.
pub(super) fn matches(args: &RedisArgs, server: &RedisServer) -> bool {
    (args.port.is_none() || args.port == server.port)
        && (args.socket.as_deref())
            .is_none_or(|socket| Some(real_path(socket)) == server.socket.as_deref().map(real_path))
}

/// Returns the server at a record's address, or else one that no other record refers to, and that has the record's
/// port, directory or configuration file. `known` is a server that has been identified by other means.
pub(super) fn server_of<'s, R>(
    host: &Host<R>,
    record: &Record,
    running: &'s [RedisServer],
    known: Option<&RedisServer>,
) -> Option<&'s RedisServer> {
    // The record of a Sentinel group refers to no single server.
    if record.remote.is_some() {
        return None;
    }
    let mut unclaimed =
        (running.iter()).filter(|server| !host.records.iter().any(|other| is_at(other, server)));
    (running.iter().find(|server| is_at(record, server)))
        .or_else(|| {
            unclaimed
                .clone()
                .find(|server| known.is_some_and(|known| known.pid == server.pid))
        })
        .or_else(|| unclaimed.find(|server| has_moved_to(record, server)))
}

/// The ACL users in the backup from which a server's directory was restored, if any.
pub(super) fn restored_users(server: &RedisServer) -> String {
    let file = server.dir.as_ref().map(|dir| dir.join(USERS_FILE));
    file.map(detect::small_text).unwrap_or_default()
}

fn is_at(record: &Record, server: &RedisServer) -> bool {
    record.kind == KIND
        && match (record.paths.first(), &server.socket) {
            (Some(recorded), Some(socket)) => *recorded == real_path(socket),
            _ => server.port.is_some() && record.port == server.port,
        }
}

fn has_moved_to(record: &Record, server: &RedisServer) -> bool {
    let files = record.redis_files.as_ref();
    let config =
        (files.filter(|files| files.owner == server.owner.uid)).and_then(|files| files.config.as_ref());
    let directive = |name| conf::directive(server, config?, name);
    let socket = server.socket.as_deref().map(real_path);
    // A server that a restore has started is later replaced with a service that uses the same directory.
    let restored_dir = (record.paths.first())
        .and_then(|socket| socket.parent())
        .filter(|dir| dir.join(USERS_FILE).exists());
    (server.port.is_some()
        && (record.port == server.port
            || directive("port").and_then(|port| port.parse().ok()) == server.port))
        || (socket.is_some()
            && directive("unixsocket").map(|path| real_path(Path::new(path.as_str()))) == socket)
        || (restored_dir.is_some() && restored_dir == server.dir.as_deref())
}
