//! The template values of the restore form. The source kind and the chosen destination determine its fields.

use super::{
    super::files::location::{self, address},
    fields::{Fields, UNCHOSEN},
    targets,
};
use crate::{
    cluster::Cluster,
    commands::{get::agents, logs::is_log_source},
    console::view::{
        events,
        kind::{log_traits, rules, traits},
    },
    rows::SourceRow,
};
use holdfast_client::{data::Opener, location::Origin, restore::this_host};
use holdfast_core::{ErrorKind, Result, SourceRef};
use holdfast_driver_postgres::restore::Backup;
use holdfast_kind::restore::Restore;
use holdfast_restore::{Snapshot, names, shown};
use minijinja::{Value, context, value::Serde};

const FILES: &str = "files";
const POSTGRES: &str = "postgres";

/// Whether the snapshot belongs to a continuous source, whose later writes are not in the snapshot's files.
/// Returns `false` for an unreadable manifest, which must not prevent a restore of those files.
pub(super) async fn has_stream(snapshot: &Snapshot) -> bool {
    holdfast_drivers::position_of(snapshot)
        .await
        .is_ok_and(|position| position.is_some())
}

pub(super) async fn view(cluster: &Cluster, mut fields: Fields) -> Result<Value> {
    let address = address(&fields.source, &fields.snapshot)?;
    let source = &address.source;
    let common = context! {
        source => source.to_string(),
        this_host => this_host(),
        unchosen => UNCHOSEN,
        proposed => targets::propose(source),
        event => events::describe(&fields.source, &fields.before),
    };
    if is_log_source(cluster, source).await {
        return Ok(context! { traits => log_traits(), fields => Serde(&fields), ..common });
    }
    let row = cluster.resolve(&address).await?;
    let snapshot = location::open(cluster, &Opener::shared(cluster), &row).await?;
    let path = fields.path();
    let as_files = path.is_some() || fields.mode == FILES || !fields.as_files.is_empty();
    let backup = Backup::find(&snapshot).await;
    let stored_kind = match (snapshot.root().sealed.source_kind(), &backup) {
        (Some(kind), _) => kind.as_str(),
        (None, Ok(None)) => FILES,
        (None, _) => POSTGRES,
    };
    // The files of a damaged PostgreSQL backup can still be restored.
    let backup = if as_files { None } else { backup? };
    let has_stream = has_stream(&snapshot).await;
    let modes = match stored_kind {
        // A user who selects a file or directory usually wants it back where it was.
        FILES if path.is_some() => vec!["original", "directory"],
        FILES => vec!["directory", "original"],
        _ if path.is_some() => vec![FILES],
        _ => modes(rules(stored_kind), has_stream),
    };
    if as_files && stored_kind != FILES {
        fields.mode = FILES.into();
    } else if !modes.contains(&fields.mode.as_str()) {
        fields.mode = modes[0].into();
    }
    let kind = if fields.mode == FILES { FILES } else { stored_kind };
    let rules = rules(kind);
    let is_original = fields.mode == "original";
    let is_into = fields.mode == "server" || (is_original && modes[0] == "server");
    let origin = match kind {
        FILES => Origin::default(),
        _ if is_original || rules.accepts("repository") => Origin::of(&snapshot).await?,
        _ => Origin::default(),
    };
    // A user who may not list agents is offered only the source's own agent.
    let (mut signer, mut agent_names) = (None, vec![source.agent.to_string()]);
    match agents(cluster).await {
        Ok(agents) => {
            let key = snapshot.root().clear.signer;
            signer = agents
                .iter()
                .find(|agent| agent.keys.signing == key)
                .map(|agent| agent.name.clone());
            agent_names = agents.into_iter().map(|agent| agent.name).collect();
        }
        Err(fault) if fault.kind == ErrorKind::Denied => {}
        Err(fault) => return Err(fault),
    }
    // Any member may have taken the snapshot that the preview selects, and each has its own data directory.
    let is_uncertain = is_original
        && rules.starts_server()
        && (origin.is_uncertain
            || signer.is_some_and(|name| name != source.agent.as_str())
            || settings_of(cluster, source, kind)
                .await?
                .is_some_and(|settings| settings["members"].get(0).is_some()));
    // Propose the original location, unless the form is shown again with the user's input.
    if is_original && fields.to.is_empty() && fields.into.is_empty() {
        fields.agent = source.agent.to_string();
        // The browser would replace a deleted agent with the first host of the list, which is this machine.
        if !agent_names.contains(&fields.agent) {
            fields.agent = UNCHOSEN.into();
        }
        if is_into {
            fields.into = section_of(cluster, source, kind).await?;
        } else if is_uncertain {
            fields.agent = UNCHOSEN.into();
        } else if kind == FILES {
            fields.to = enclosing_dir(&snapshot, path.as_deref()).await?;
        } else {
            fields.to = origin.dir.clone().unwrap_or_default();
        }
    }
    if fields.until.is_empty() {
        fields.until = match (fields.at.as_str(), fields.snapshot.as_str()) {
            ("", "") => "latest",
            ("", _) => "backup",
            _ => "time",
        }
        .into();
    }
    let tablespaces = backup.iter().flat_map(|backup| &backup.manifest.tablespaces);
    let tablespaces: Value = tablespaces.map(|tablespace| tablespace.name.clone()).collect();
    Ok(context! {
        snapshots => location::choices(cluster, &row).await?,
        path => path.as_deref().map(shown),
        kind,
        traits => traits(rules),
        modes => Serde(&modes),
        in_place => (is_original && kind == FILES).then(|| targets::in_place(&snapshot, source, &fields.to)),
        is_into,
        is_uncertain,
        snapshot_host => shown(&snapshot.root().sealed.hostname),
        original_server => origin.server,
        original_dir => origin.dir,
        repositories => origin.repositories.into_iter().collect::<Value>(),
        tablespaces,
        has_stream,
        agents => agent_names.into_iter().collect::<Value>(),
        notices => location::notices(cluster),
        fields => Serde(&fields),
        ..common
    })
}

/// The variants of the form for a complete snapshot. The first one is the default.
fn modes(rules: &Restore, has_stream: bool) -> Vec<&'static str> {
    match (rules.is_plain_files(), rules.console.address) {
        (false, Some(_)) => vec!["directory", "original", "server", FILES],
        (false, None) => vec!["directory", "original", FILES],
        (true, Some(_)) if has_stream => vec!["server", "original", "directory", FILES],
        (true, Some(_)) => vec!["server", "original", FILES],
        (true, None) => vec![FILES],
    }
}

/// A source's current settings, unless it no longer exists as that kind.
async fn settings_of(cluster: &Cluster, source: &SourceRef, kind: &str) -> Result<Option<serde_json::Value>> {
    let row = cluster
        .source(source)
        .await?
        .map(SourceRow::try_from)
        .transpose()?;
    let document = row.and_then(|row| serde_json::from_str::<serde_json::Value>(&row.document_text).ok());
    Ok(document.and_then(|document| document.get(kind).cloned()))
}

/// The section of `agent.toml` from which a source is backed up. Empty if the source no longer exists as that kind.
async fn section_of(cluster: &Cluster, source: &SourceRef, kind: &str) -> Result<String> {
    let settings = settings_of(cluster, source, kind).await?;
    Ok(settings
        .as_ref()
        .map_or("", |settings| {
            settings["instance"].as_str().unwrap_or(source.source.as_str())
        })
        .to_owned())
}

/// The deepest directory that contains the source roots of the selected files and that a form can hold. An agent must
/// allow it as a target.
async fn enclosing_dir(snapshot: &Snapshot, path: Option<&[u8]>) -> Result<String> {
    let tree_count = snapshot.root().sealed.trees.len();
    let listing = snapshot.list_page(path.unwrap_or(b"/"), 0, tree_count).await?;
    let selected = listing.found.map_or(listing.entries, |found| vec![found]);
    let dirs = selected.iter().map(|found| {
        let mut components = names(&found.path);
        if !location::is_directory(&found.entry) {
            components.pop();
        }
        components
    });
    let roots = snapshot.root().sealed.trees.iter().map(|tree| names(&tree.path));
    let root = roots
        .filter(|root| path.is_some_and(|path| names(path).starts_with(root)))
        .max_by_key(Vec::len);
    let common = dirs
        .chain(path.map(names))
        .chain(root)
        .reduce(|mut common, other| {
            common.truncate(common.iter().zip(&other).take_while(|(a, b)| a == b).count());
            common
        });
    let printable = common
        .iter()
        .flatten()
        .map_while(|name| Some(shown(name)).filter(|text| text.as_bytes() == name));
    Ok(format!("/{}", printable.collect::<Vec<_>>().join("/")))
}
