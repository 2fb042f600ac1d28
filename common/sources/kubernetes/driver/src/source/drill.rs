//! Restores a Kubernetes snapshot into the namespaces of a drill, and deletes them at its end.
//!
//! A file `STATE_DIR/drill-clusters/PLAN+SECTION` records each cluster before the drill changes it, so that the cleanup
//! finds it after a restart, and contacts no other.

use super::{check_accepts, section};
use crate::{config::SECTIONS, restore::KubernetesRestorer};
use holdfast_core::{Name, Result, SourceRef, fault};
use holdfast_engine::{blocking::blocking, job_context::JobContext, sources::parse};
use holdfast_kubernetes::{
    Client,
    restore::{Audience, Drill, Options},
};
use serde::Deserialize;
use std::{fs, sync::Arc};

const DIR: &str = "drill-clusters";

/// The options of a drill's job: the target and the options of the plan's real step.
#[derive(Deserialize)]
struct Request {
    into: Name,
    options: Options,
}

/// Builds the restorer. Returns `None` if the step's cluster does not allow drills.
pub async fn restorer(
    context: &JobContext,
    source: &SourceRef,
    plan: &Name,
    options: &str,
) -> Result<Option<KubernetesRestorer>> {
    if options.is_empty() {
        return Ok(None);
    }
    let Request { into, options } = parse(options)?;
    let Some(cluster) = SECTIONS
        .of(&context.config)
        .get(&into)
        .filter(|cluster| cluster.drill)
    else {
        return Ok(None);
    };
    check_accepts(context, source, into.as_str(), cluster)?;
    let (dir, name) = (context.state.dir().join(DIR), format!("{plan}+{into}"));
    blocking(move || {
        fs::create_dir_all(&dir)
            .and_then(|()| holdfast_fs::sync_dir(holdfast_fs::parent_dir(&dir)))
            .map_err(fault::io_at("create", &dir))?;
        let file = dir.join(name);
        // The steps of a group run at the same time.
        fs::File::create(&file)
            .and_then(|_| holdfast_fs::sync_dir(&dir))
            .map_err(fault::io_at("create", &file))
    })
    .await?;
    Ok(Some(KubernetesRestorer {
        options: Options {
            drill: Some(drill(context, plan)),
            ..options
        },
        into: Some(cluster.clone()),
        audience: Audience::Controller,
    }))
}

/// Deletes the namespaces of the plan's drill.
pub async fn clean_up(context: &JobContext, plan: &Name) -> Result<()> {
    let entries = fs::read_dir(context.state.dir().join(DIR))
        .into_iter()
        .flatten()
        .flatten();
    for file in entries.collect::<Vec<_>>() {
        let name = file.file_name();
        let Some(into) = name
            .to_str()
            .and_then(|name| name.strip_prefix(&format!("{plan}+")))
        else {
            continue;
        };
        let cluster = section(&context.config, into)?.clone();
        let (drill, cancel) = (drill(context, plan), Arc::clone(&context.cancel));
        blocking(move || {
            drill.clean_up(&Client::connect(&cluster, cancel)?)?;
            fs::remove_file(file.path()).map_err(fault::io_at("remove", &file.path()))
        })
        .await?;
    }
    Ok(())
}

fn drill(context: &JobContext, plan: &Name) -> Drill {
    Drill::new(&context.state.membership.cluster.to_string(), plan.as_str())
}
