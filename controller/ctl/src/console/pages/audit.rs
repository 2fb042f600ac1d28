//! The audit log, newest first.

use crate::{
    cluster::Control,
    console::http::{failure::Reply, page::Page},
    rows::AuditRow,
};
use axum::extract::Query;
use holdfast_proto::v1;
use minijinja::{Value, context, value::Serde};
use serde::Deserialize;

const PAGE_SIZE: u32 = 50;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Position {
    /// The controller's page token.
    after: String,
    /// Whether routine records are included.
    all: bool,
}

pub(super) async fn show(page: Page, Query(Position { after, all }): Query<Position>) -> Reply {
    let request = v1::SearchAuditRequest {
        after,
        limit: PAGE_SIZE,
        omit_routine: !all,
        ..Default::default()
    };
    let answer = page.cluster().call(Control::search_audit, &request).await?;
    let records: Vec<AuditRow> = answer.records.into_iter().map(AuditRow::from).collect();
    let earlier_logs = answer
        .earlier_logs
        .into_iter()
        .map(|log| context! { records => log.records, last_at => log.last_at, token => log.token });
    let values = context! {
        earlier_logs => earlier_logs.collect::<Value>(),
        records => Value::from(Serde(records)),
        is_first => request.after.is_empty(),
        next => answer.next,
        shows_all => all,
    };
    page.render("audit.html", values)
}
