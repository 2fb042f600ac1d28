//! The page on which a restore begins, and which lists the running and past restores.

use super::{super::undo, runs::Runs};
use crate::{
    commands::apply,
    console::{
        http::{
            failure::{Reply, section},
            page::Page,
        },
        view::{history, paging::Paged, query},
    },
    rows::JobRow,
};
use axum::extract::{Query, State};
use minijinja::{Value, context, value::Serde};
use serde::Deserialize;
use std::sync::Arc;

const PAGE_SIZE: usize = 20;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Selection {
    page: usize,
}

pub(super) async fn show(
    page: Page,
    State((runs, undos)): State<(Arc<Runs>, Arc<undo::Runs>)>,
    Query(selection): Query<Selection>,
) -> Reply {
    let cluster = page.cluster();
    // Jobs of all sources (`None`) and of any age (`0`).
    let (sources, recent) = tokio::join!(
        apply::sources(cluster),
        query::recent_jobs(cluster, None, 0, history::PAGES_MAX)
    );
    let sources: Value = sources?.iter().map(|source| source.name.to_string()).collect();
    let runs = runs.started(
        recent
            .as_ref()
            .map(|recent| recent.jobs.as_slice())
            .unwrap_or_default(),
    );

    let jobs = recent.map(|mut recent| {
        recent
            .jobs
            .retain(|job| job.work == "restore" || job.work == "undo");
        recent.jobs.sort_by_key(JobRow::is_over);
        context! { rows => Serde(Paged::of(recent.jobs, selection.page, PAGE_SIZE)), cut_at => recent.cut_at }
    });
    page.render(
        "restores.html",
        context! { sources, jobs => section(jobs), runs, undos => undos.list() },
    )
}
