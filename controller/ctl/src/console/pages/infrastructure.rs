//! The cluster page: controllers, stores, certificates and background tasks.

use crate::{
    cluster::{Cluster, Control},
    commands::status,
    console::http::{
        failure::{Reply, section},
        page::Page,
    },
    rows::TaskRow,
};
use holdfast_core::Result;
use holdfast_proto::v1;
use minijinja::{Value, context, value::Serde};

pub(super) async fn show(page: Page) -> Reply {
    let cluster = page.cluster();
    let (status, tasks) = tokio::join!(status::fetch_with_certificates(cluster), tasks(cluster));
    let mut status = status?;
    // This page does not list the sources.
    status.protection.clear();
    let values = context! {
        status => Value::from(Serde(status)),
        tasks => section(tasks),
    };
    page.render("cluster.html", values)
}

async fn tasks(cluster: &Cluster) -> Result<Vec<TaskRow>> {
    let answer = cluster
        .call(Control::list_tasks, &v1::ListTasksRequest {})
        .await?;
    Ok(answer.tasks.into_iter().map(TaskRow::from).collect())
}
