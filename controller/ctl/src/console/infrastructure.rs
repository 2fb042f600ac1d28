//! The cluster page: controllers, stores, agents and background tasks.

use super::{
    failure::{Reply, section},
    page::Page,
    paging::Paged,
};
use crate::{
    cluster::{Cluster, Control},
    commands::{get, status},
    error::Result,
    rows::{AgentRow, TaskRow},
};
use axum::extract::Query;
use holdfast_proto::v1;
use minijinja::{Value, context, value::Serde};
use serde::Deserialize;

const PAGE_SIZE: usize = 25;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Selection {
    /// The page number within the list of agents.
    page: usize,
}

pub(super) async fn show(page: Page, Query(selection): Query<Selection>) -> Reply {
    let cluster = page.cluster();
    let (status, agents, tasks) = tokio::join!(
        status::fetch_with_certificates(cluster),
        agents(cluster),
        tasks(cluster)
    );
    let mut status = status?;
    // This page does not list the sources.
    status.protection.clear();
    let values = context! {
        status => Value::from(Serde(status)),
        agents => section(agents.map(|agents| Paged::of(agents, selection.page, PAGE_SIZE))),
        tasks => section(tasks),
    };
    page.render("cluster.html", values)
}

/// All agents, the disconnected ones first.
async fn agents(cluster: &Cluster) -> Result<Vec<AgentRow>> {
    let mut agents = get::agents(cluster).await?;
    agents.sort_by_key(|agent| agent.connected);
    Ok(agents)
}

async fn tasks(cluster: &Cluster) -> Result<Vec<TaskRow>> {
    let answer = cluster
        .call(Control::list_tasks, &v1::ListTasksRequest {})
        .await?;
    Ok(answer.tasks.into_iter().map(TaskRow::from).collect())
}
