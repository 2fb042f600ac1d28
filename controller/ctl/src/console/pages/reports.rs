//! The report of a drill, as a page and as signed files.

use crate::{
    console::http::{failure::Reply, page::Page},
    drills,
};
use axum::{extract::Query, http::header, response::IntoResponse as _};
use holdfast_core::Name;
use holdfast_net::signed_file::Format;
use holdfast_recovery::RunId;
use minijinja::{Value, context, value::Serde};
use serde::Deserialize;

#[derive(Deserialize)]
pub(super) struct Selection {
    plan: Name,
    run: RunId,
}

#[derive(Deserialize)]
pub(super) struct Download {
    plan: Name,
    run: RunId,
    format: FileFormat,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum FileFormat {
    Html,
    Json,
}

pub(super) async fn show(page: Page, Query(Selection { plan, run }): Query<Selection>) -> Reply {
    let report = drills::report(page.cluster(), plan.as_str(), Some(&run.to_string())).await?;
    page.render("report.html", context! { report => Value::from(Serde(report)) })
}

/// Sends the signed bytes unchanged. The HTML file is an attachment too, so it is never rendered in the console's origin.
pub(super) async fn download(page: Page, Query(Download { plan, run, format }): Query<Download>) -> Reply {
    let (format, extension) = match format {
        FileFormat::Html => (Format::Html, "html"),
        FileFormat::Json => (Format::Json, "json"),
    };
    let file = drills::export(page.cluster(), plan.as_str(), Some(&run.to_string()), format).await?;
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (
            header::CONTENT_DISPOSITION,
            format!("attachment; filename=\"drill-{plan}-{run}.{extension}\""),
        ),
    ];
    Ok((headers, file).into_response())
}
