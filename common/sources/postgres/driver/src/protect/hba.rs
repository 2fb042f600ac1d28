//! Chooses how the agent connects to PostgreSQL, and adds lines to `pg_hba.conf` if no existing line admits its role.

use super::{
    admin::{Admin, socket},
    patroni::Patroni,
    role::{admits, shared_marker},
};
use crate::{detect::PostgresServer, source::rows::DATABASES_MAX};
use holdfast_core::Result;
use holdfast_engine::{
    config::drop_in::path_text,
    running::RunningAgent,
    setup::protect::{
        denied, invalid,
        plan::Plan,
        refusal,
        selector::local_address,
        server_file::{FILE_MAX, ServerFile, has_line, without_lines},
    },
};
use holdfast_net::durable;
use holdfast_postgres::quote;
use std::net::IpAddr;

/// Returns the `host` of the agent's connection string, and adds the step that admits `role` if that is necessary.
pub(super) async fn admit(
    plan: &mut Plan<'_>,
    admin: &Admin,
    server: &PostgresServer,
    agent: &RunningAgent,
    role: &str,
    marker: &str,
    patroni: Option<&mut Patroni>,
) -> Result<String> {
    check_syntax(admin).await?;
    let file = file(admin, server).await?;
    let patroni = patroni.filter(|patroni| patroni.writes(&file.path));
    let is_temporary = patroni.is_some() && Patroni::would_remove_lines(&file.path);
    // Each route has a host, and an IP address unless it is the socket.
    let mut routes = Vec::new();
    if let Some(dir) = &server.socket_dir
        && socket(server).is_some_and(|socket| agent.may_connect(&socket))
    {
        routes.push((path_text(dir)?.to_owned(), None));
    }
    let loopback = local_address(server.addresses.iter().copied())
        .map(|address| address.ip())
        .filter(IpAddr::is_loopback);
    routes.extend(loopback.map(|ip| (ip.to_string(), Some(ip))));
    // A backup reads the row estimates of all databases.
    let mut databases = admin.databases("true").await?;
    if databases.len() > DATABASES_MAX {
        databases.clear();
    }
    databases.push(admin.database.clone());
    for (host, ip) in &routes {
        let mut is_complete = is_admitted(admin, role, *ip, None).await?;
        for database in &databases {
            is_complete = is_complete && is_admitted(admin, role, *ip, Some(database)).await?;
        }
        if is_complete && !is_temporary {
            return Ok(host.clone());
        }
    }
    let Some((host, ip)) = routes.into_iter().next() else {
        let text = "the agent cannot use the server's socket, and the server does not listen on localhost";
        return Err(denied(text, "change unix_socket_permissions or listen_addresses"));
    };
    let rules = ["all", "replication"].map(|database| match ip {
        None => format!("local {database} {role} scram-sha-256"),
        Some(IpAddr::V4(_)) => format!("host {database} {role} 127.0.0.1/32 scram-sha-256"),
        Some(IpAddr::V6(_)) => format!("host {database} {role} ::1/128 scram-sha-256"),
    });
    if let Some(patroni) = patroni {
        return patroni.add_rules(&rules, &shared_marker()).map(|()| host);
    }
    file.read().map_err(|error| {
        let next = format!(
            "add these lines at its top, and repeat this command:\n{}",
            rules.join("\n")
        );
        refusal(error.kind, error.to_string(), next)
    })?;
    let text = format!(
        "Add lines at the top of {}, and reload PostgreSQL:\n{}",
        file.path.display(),
        rules.join("\n")
    );
    let lines = rules.map(|rule| format!("{rule} # {marker}\n")).concat();
    let (admin, role) = (admin.clone(), role.to_owned());
    plan.step(text, async move {
        let unmarked = |content: &[u8]| without_lines(content, |line| admits(line, &role));
        file.edit(|content| [lines.into_bytes(), unmarked(content)].concat())?;
        if let Err(error) = check_syntax(&admin).await {
            file.edit(unmarked)?;
            return Err(error);
        }
        admin.reload().await
    });
    Ok(host)
}

/// Adds the step that removes the lines that `protect` has added for `roles`, and any other lines with `marker`.
pub(super) async fn remove(
    plan: &mut Plan<'_>,
    admin: &Admin,
    server: &PostgresServer,
    roles: Vec<String>,
    marker: Option<&str>,
    patroni: Option<&Patroni>,
) -> Result<()> {
    let (file, marker) = (file(admin, server).await?, marker.map(str::to_owned));
    if patroni.is_some_and(|patroni| patroni.writes(&file.path)) && !Patroni::would_remove_lines(&file.path) {
        return Ok(());
    }
    let is_removed = move |line: &str| {
        marker.as_ref().is_some_and(|marker| line.ends_with(marker))
            || roles.iter().any(|role| admits(line, role))
    };
    if has_line(&durable::read(&file.path, FILE_MAX)?, &is_removed) {
        if let Err(error) = file.read() {
            plan.note(format!(
                "The lines that `protect` added are kept; remove them yourself ({error})."
            ));
            return Ok(());
        }
        let admin = admin.clone();
        plan.step(
            format!(
                "Remove the added lines from {}, and reload PostgreSQL",
                file.path.display()
            ),
            async move {
                file.edit(|content| without_lines(content, is_removed))?;
                admin.reload().await
            },
        );
    }
    Ok(())
}

async fn file(admin: &Admin, server: &PostgresServer) -> Result<ServerFile> {
    Ok(ServerFile {
        path: admin.setting("hba_file").await?.into(),
        owner: server.owner.uid,
    })
}

/// Has the server parse the file as it is on disk. A rule that has both a type and an error is only a warning.
async fn check_syntax(admin: &Admin) -> Result<()> {
    let sql = "SELECT line_number FROM pg_hba_file_rules WHERE type IS NULL LIMIT 1";
    admin.list(sql).await?.pop().map_or(Ok(()), |line| {
        let text = format!("line {line} of pg_hba.conf is invalid, so the server cannot reload that file");
        Err(invalid(
            text,
            "correct the line; the view pg_hba_file_rules shows the error",
        ))
    })
}

/// Whether the first rule that could match the connection is certain to match, and accepts a password. Rules with host
/// names or regular expressions are uncertain. Without a `database`, the connection is one for replication.
async fn is_admitted(admin: &Admin, role: &str, ip: Option<IpAddr>, database: Option<&str>) -> Result<bool> {
    let address = ip.map_or_else(
        || "type = 'local'".to_owned(),
        |ip| format!(
            "type IN ('host', 'hostnossl', 'hostnogssenc') AND CASE WHEN address IN ('all', 'samehost', 'samenet') THEN true \
             WHEN netmask IS NULL THEN NULL WHEN family(netmask::inet) <> family('{ip}'::inet) THEN false \
             ELSE (address::inet & netmask::inet) = ('{ip}'::inet & netmask::inet) END"
        ),
    );
    let lists = |column: &str, names: &str| {
        format!(
            "CASE WHEN {column} && ARRAY[{names}] THEN true WHEN array_to_string({column}, ',') !~ '/' THEN false END"
        )
    };
    let names = database.map_or_else(
        || "'replication'".into(),
        |name| format!("'all', {}", quote::literal(name)),
    );
    let database = lists("database", &names);
    let user = lists(
        "user_name",
        &format!("'all', '{role}', '+{role}', '+pg_read_all_settings'"),
    );
    let sql = format!(
        "SELECT matches AND auth_method IN ('trust', 'scram-sha-256', 'md5', 'password') FROM \
         (SELECT {address} AND {database} AND {user} AS matches, auth_method, ordinality \
         FROM pg_hba_file_rules() WITH ORDINALITY) AS rules WHERE matches IS NOT FALSE ORDER BY ordinality LIMIT 1"
    );
    Ok(admin.list(&sql).await? == ["t"])
}
