//! Plans `protect volumes`.

pub(crate) mod recovered;

use crate::{
    config::{Quiesce, SECTIONS, VolumesConfig},
    source::{
        client::{Engine, USUAL_SOCKETS},
        survey::Survey,
    },
};
use async_trait::async_trait;
use clap::Args;
use holdfast_core::{ErrorKind, Result, escape, fault};
use holdfast_engine::{
    config::drop_in::path_text,
    detect::mounts_of,
    running::SERVICE,
    setup::protect::{
        Service, denied,
        host::{Host, LocalHost, real_path},
        invalid,
        plan::Plan,
        refusal,
        registrar::SourceData,
        selector, source, withdrawal,
    },
    watcher::try_watching,
};
use holdfast_volumes_spec::KIND;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};
use toml::Table;

/// The unit's own list, without the sockets of Docker and Podman.
const UNIT_OVERRIDE: &str = "    [Service]
    InaccessiblePaths=
    InaccessiblePaths=-/run/systemd/private -/run/dbus/system_bus_socket -/run/containerd/containerd.sock";
/// Maximum number of volumes that an error lists.
const LISTED_VOLUMES_MAX: usize = 50;

/// Protect Docker or Podman volumes.
#[derive(Debug, Default, Args)]
#[command(after_help = "Examples:
  holdfast-agent protect volumes shop_uploads --on-change
  holdfast-agent protect volumes --project shop --except shop_db --quiesce pause")]
pub(crate) struct VolumesArgs {
    /// Volumes to back up.
    #[arg(value_name = "VOLUME")]
    pub names: Vec<String>,
    /// Back up the volumes with this label. May be repeated.
    #[arg(long = "label", value_name = "KEY[=VALUE]")]
    pub labels: Vec<String>,
    /// Back up the volumes of this Compose project. May be repeated.
    #[arg(long = "project", value_name = "NAME")]
    pub projects: Vec<String>,
    /// Skip this volume, or accept that the mount /HOST/PATH or CONTAINER:/PATH has no backup. May be repeated.
    #[arg(long, value_name = "VOLUME")]
    pub except: Vec<String>,
    /// Pause or stop the containers that can write to the volumes during each backup.
    #[arg(long, value_name = "HOW")]
    pub quiesce: Option<Quiesce>,
    /// Also back up within about a minute of each change.
    #[arg(long)]
    pub on_change: bool,
    /// The engine's socket. Defaults to that of the existing sources, or else to that of Docker or Podman.
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
}

#[async_trait(?Send)]
impl Service for VolumesArgs {
    async fn plan<'a>(&self, host: &'a Host) -> Result<Plan<'a>> {
        plan(host, self).await
    }

    async fn undo<'a>(&self, host: &'a LocalHost) -> Result<Plan<'a>> {
        undo(host, self).await
    }
}

async fn plan<'a>(host: &'a Host, args: &VolumesArgs) -> Result<Plan<'a>> {
    let socket = socket(host, args)?;
    let engine = Engine::connect(&socket).await?;
    let selectors = selectors(args);
    let Some(suffix) = args
        .projects
        .first()
        .or(args.names.first())
        .or(args.labels.first())
    else {
        let (volumes, _) = engine.volumes().await?;
        let names: Vec<_> = volumes
            .iter()
            .take(LISTED_VOLUMES_MAX)
            .map(|volume| escape(&volume.name))
            .collect();
        let text = match &names[..] {
            [] => format!("no volume was selected, and {} has none", socket.display()),
            _ => format!(
                "no volume was selected; {} has {}",
                socket.display(),
                names.join(", ")
            ),
        };
        return Err(invalid(
            text,
            "specify volumes by name, or with --project or --label",
        ));
    };
    let identity = [vec![socket.clone()], selectors].concat();
    let mut record = selector::record(host, KIND, suffix, |record| record.paths == identity)?;
    record.paths = identity;

    // A repeated run keeps the settings that the section already has.
    let mut config = SECTIONS
        .of(&host.config)
        .get(&record.name)
        .cloned()
        .unwrap_or_else(|| VolumesConfig {
            socket: socket.clone(),
            ..VolumesConfig::default()
        });
    let mut settings = Table::from_iter([("socket".to_owned(), path_text(&socket)?.into())]);
    for (key, list, given) in [
        ("names", &mut config.names, &args.names),
        ("labels", &mut config.labels, &args.labels),
        ("projects", &mut config.projects, &args.projects),
        ("except", &mut config.except, &args.except),
    ] {
        if !given.is_empty() {
            list.extend(given.clone());
            settings.insert(key.into(), given.clone().into());
        }
    }
    if let Some(quiesce) = args.quiesce {
        config.quiesce = Some(quiesce);
        settings.insert("quiesce".into(), quiesce.as_str().into());
    }
    // Both options together are the host's consent.
    if args.on_change && args.quiesce == Some(Quiesce::Pause) {
        config.pause_on_change = true;
        settings.insert("pause_on_change".into(), true.into());
    }
    config.check().map_err(fault::invalid)?;
    let mut survey = Survey::take(&engine, &config, &host.config.state_dir).await?;
    survey
        .check_mounts(&config, host.registrar.host_sources(&host.config, host.setups))
        .await?;
    survey.report_abandoned(&config, &host.config.state_dir);
    if args.on_change {
        config.check_on_change().map_err(fault::invalid)?;
        let roots: Vec<String> = survey
            .dirs
            .iter()
            .map(|dir| dir.to_string_lossy().into())
            .collect();
        try_watching(&roots, &[], &host.config.state_dir)?;
    }
    let writers = survey.writers(&engine, &config).await?;
    check_sandbox(host, &socket)?;

    let names: Vec<_> = survey.volumes.iter().map(|volume| volume.name.as_str()).collect();
    let source = host.registrar.source(&record.name);
    let mut plan = Plan::new(format!("Protect the volumes {} as {source}:", names.join(", ")));
    plan.note(match config.quiesce {
        Some(quiesce) => format!(
            "Every backup, including the first one now, will {} the running containers that can write to these volumes until it has read them. At present, that is: {}.",
            quiesce.as_str(),
            if writers.is_empty() { "none".into() } else { writers.join(", ") }
        ),
        None => "The containers keep running during backups, so files are read at different times. --quiesce prevents that.".into(),
    });
    if args.on_change && config.quiesce.is_some() {
        plan.note("While files change, the containers are paused up to once a minute. After each pause, Docker marks a container with a health check as unhealthy until its next check.");
    } else if config.suspends() && !config.pause_on_change {
        plan.note("Backups on change would suspend the containers up to once a minute. Protect volumes with uploads separately, with --on-change and without --quiesce.");
    }
    for gap in &survey.gaps {
        plan.note(format!("Warning: {}; {}.", gap.why, gap.fix));
    }
    for note in &survey.notes {
        plan.note(format!("The {note}."));
    }
    if config.restore_into.is_empty() {
        let file = host.file(&record.name, "toml");
        plan.note(format!(
            "To allow restores into volumes, add `restore_into` to {}.",
            file.display()
        ));
    }
    let named = Table::from_iter([(record.name.to_string(), settings.into())]);
    host.save(&mut plan, &record, None)?;
    host.configure(
        &mut plan,
        &record,
        Table::from_iter([(KIND.to_owned(), named.into())]),
    )?;
    source::register(host, &mut plan, &record, source_data(args.on_change)).await?;
    Ok(plan)
}

async fn undo<'a>(host: &'a LocalHost, args: &VolumesArgs) -> Result<Plan<'a>> {
    let (socket, selectors) = (args.socket.as_deref().map(real_path), selectors(args));
    let record = selector::record_to_undo(host, KIND, |record| {
        record
            .paths
            .split_first()
            .is_some_and(|(recorded_socket, recorded)| {
                socket.as_ref().is_none_or(|socket| socket == recorded_socket)
                    && (selectors.is_empty() || selectors == recorded)
            })
    })?;
    let Some(record) = record else {
        return Ok(selector::nothing_to_undo());
    };
    let mut plan = withdrawal::plan(host, record).await?;
    host.remove(&mut plan, &record.name, &["record"]);
    Ok(plan)
}

fn source_data(on_change: bool) -> SourceData {
    SourceData {
        kind: KIND,
        on_change: Some(on_change),
        ..SourceData::default()
    }
}

/// The selection in the form in which a record keeps it, after the socket.
fn selectors(args: &VolumesArgs) -> Vec<PathBuf> {
    let lists = [
        ("name", &args.names),
        ("label", &args.labels),
        ("project", &args.projects),
    ];
    let all = lists
        .iter()
        .flat_map(|(kind, list)| list.iter().map(move |item| format!("{kind}:{item}").into()));
    all.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns `--socket`, or else the only socket in the configuration, or else the only usual one that exists.
fn socket(host: &Host, args: &VolumesArgs) -> Result<PathBuf> {
    if let Some(socket) = &args.socket {
        return Ok(real_path(socket));
    }
    let mut sockets: BTreeSet<_> = SECTIONS
        .of(&host.config)
        .values()
        .map(|section| real_path(&section.socket))
        .collect();
    if sockets.is_empty() {
        sockets.extend(
            USUAL_SOCKETS
                .iter()
                .filter_map(|path| Path::new(path).canonicalize().ok()),
        );
    }
    match (sockets.pop_first(), sockets.is_empty()) {
        (Some(socket), true) => Ok(socket),
        (Some(_), false) => Err(invalid(
            "this host has several container engines",
            "select one with --socket",
        )),
        (None, _) => Err(refusal(
            ErrorKind::NotFound,
            "no socket of Docker or Podman was found",
            "start docker.service or podman.socket, or specify --socket",
        )),
    }
}

/// Access to the socket amounts to full control of the host, so the administrator must grant it.
fn check_sandbox(host: &Host, socket: &Path) -> Result<()> {
    let mounts = mounts_of(&host.agent()?.pid.to_string());
    if !mounts
        .get(socket)
        .is_some_and(|mount| mount.root.ends_with("inaccessible/sock"))
    {
        return Ok(());
    }
    Err(denied(
        format!(
            "{SERVICE} hides {} from the agent, because it gives full control of this host",
            socket.display()
        ),
        format!(
            "to allow it, run `systemctl edit {SERVICE}`, add these lines, and restart the agent:\n{UNIT_OVERRIDE}"
        ),
    ))
}
