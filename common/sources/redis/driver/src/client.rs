//! The restores and searches on the operator's machine.

use crate::{
    Driver,
    events::{event_time, scan_stream},
    restore::{KeySelection, Options, RedisRestorer, installed_programs, position_of},
};
use async_trait::async_trait;
use holdfast_core::{Result, StreamPosition, UnixMillis, fault::invalid};
use holdfast_redis::{
    InstanceConfig, Method,
    manifest::{self, CONFIG_FILE, Manifest},
    topology::Mode,
};
use holdfast_restore::{
    BlobOpener, RestoreError, Snapshot, StreamReader,
    client::{ClientDriver, Events, Location, Place, Prepared, Request, StreamEvents, absolute, to_json},
    events::Findings,
    replay::{Position, Replay},
    undo::driver::Undoer,
};
use std::{collections::BTreeMap, net::IpAddr};

impl ClientDriver for Driver {
    fn prepare(&self, request: &Request<'_>) -> Result<Prepared> {
        let args = request.server;
        if args.into.is_some() && args.keys.is_none() {
            return Err(invalid("--into requires --keys for a Redis snapshot")
                .with_hint("--keys '*' restores all keys"));
        }
        let (password_file, tls_ca_file) = (absolute(&args.password_file)?, absolute(&args.tls_ca_file)?);
        let database = args.database.as_deref().map(str::parse).transpose();
        let options = Options {
            start: request.start,
            accept_suspect: request.accept_loss,
            replay: request.replay.map(|replay| replay.options),
            keys: KeySelection {
                pattern: args.keys.clone().unwrap_or_default(),
                database: database
                    .map_err(|_| invalid("--database must be a number for a Redis snapshot"))?,
                replace: args.replace,
            },
        };
        let agent_options =
            if password_file.is_some() || tls_ca_file.is_some() || args.server_program.is_some() {
                Err(invalid(
                    "--password-file, --tls-ca-file and --server-program cannot be used with --agent",
                )
                .with_hint("set them in agent.toml on that host"))
            } else {
                to_json(&options)
            };
        // The URL is printed, so one with a password must be refused first.
        if let Some(url) = args.into.clone().filter(|_| !request.is_on_agent) {
            InstanceConfig {
                url,
                ..InstanceConfig::default()
            }
            .check()?;
        }
        let arguments = request.server_options.unwrap_or_default().split_whitespace();
        let restorer = Box::new(RedisRestorer {
            options,
            streams: request.replay.map(|replay| replay.streams.clone()),
            recovery_record: None,
            into: args.into.clone().map(|url| InstanceConfig {
                url,
                password_file,
                tls_ca_file,
                ..InstanceConfig::default()
            }),
            programs: absolute(&args.server_program)?
                .map_or_else(installed_programs, |program| vec![program]),
            server_arguments: arguments.map(String::from).collect(),
        });
        Ok(Prepared {
            database: args.database.clone(),
            restorer,
            agent_options,
        })
    }

    fn replay(&self) -> Option<&dyn Replay> {
        Some(self)
    }

    fn events(&self) -> Option<Events<'_>> {
        Some(Events::Stream(self))
    }

    fn undo(&self) -> Option<&dyn Undoer> {
        Some(self)
    }

    fn place(&self, snapshot: &Snapshot, opener: &mut BlobOpener) -> Result<Place, RestoreError> {
        crate::restore::service::place(snapshot, opener)
    }

    fn location(&self, snapshot: &Snapshot, opener: &mut BlobOpener) -> Result<Location, RestoreError> {
        let mut read = |path: &str| Location::read(snapshot, opener, path);
        // A Redis Cluster has this file only in the directories of its shards.
        let mut config: BTreeMap<String, String> =
            serde_json::from_slice(&read(&format!("/redis/{CONFIG_FILE}"))?).unwrap_or_default();
        let manifest = serde_json::from_slice::<Manifest>(&read(manifest::PATH)?).ok();
        let server = match manifest.as_ref().map(|manifest| &manifest.shards[..]) {
            Some([shard]) => Some(shard.address.clone()),
            _ => None,
        };
        Ok(Location {
            server,
            is_uncertain: !manifest.is_some_and(|manifest| is_local_primary(&manifest, &config)),
            dir: config.remove("dir"),
            ..Location::default()
        })
    }
}

#[async_trait]
impl Replay for Driver {
    async fn position(&self, snapshot: &Snapshot) -> Result<Option<Position>, RestoreError> {
        let position = position_of(snapshot).await?;
        Ok(position.map(|position| Position {
            in_journal: position.in_journal(),
        }))
    }
}

#[async_trait]
impl StreamEvents for Driver {
    async fn scan(
        &self,
        streams: &StreamReader,
        snapshots: Vec<Snapshot>,
        findings: Findings,
    ) -> Result<Findings, RestoreError> {
        scan_stream(streams, snapshots, findings).await
    }

    async fn time_at(
        &self,
        streams: &StreamReader,
        position: StreamPosition,
    ) -> Result<Option<UnixMillis>, RestoreError> {
        event_time(streams, position).await
    }
}

/// Whether a Redis backup shows that it was read from a standalone primary on the agent's host.
fn is_local_primary(manifest: &Manifest, config: &BTreeMap<String, String>) -> bool {
    let [shard] = &manifest.shards[..] else {
        return false;
    };
    let setting = |name: &str| config.get(name).map_or("", String::as_str);
    let is_loopback = |host: &str| {
        // In `bind`, a leading `-` marks an optional address.
        let host = host.trim_matches(['-', '[', ']']);
        host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    };
    // A container's published port also has a loopback address, but its server must listen on another interface.
    let is_local_port = shard.address.rsplit_once(':').is_some_and(|(host, port)| {
        is_loopback(host)
            && [setting("port"), setting("tls-port")].contains(&port)
            && setting("bind").split(' ').all(is_loopback)
    });
    let has_read_files = matches!(manifest.method, Method::Bgsave | Method::Aof);
    manifest.mode == Mode::Standalone
        && !shard.from_replica
        && (has_read_files || is_local_port || shard.address == setting("unixsocket"))
}
