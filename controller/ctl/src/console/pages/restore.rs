//! The restore pages: a list, a form, a preview, and the progress and result of the restore.
//!
//! A preview stores the prepared restore. Starting it sends only the preview's number, so nothing can differ from what was shown.

mod check;
mod execute;
mod fields;
mod form;
mod list;
mod preview;
mod runs;
mod targets;
mod task;

pub(in crate::console) use execute::stop;
pub(in crate::console) use runs::Runs;

use crate::console::http::{failure::Reply, page::Page};
use axum::{
    Form, Router,
    extract::{Path, Query, State},
    routing::{get, post},
};
use fields::Fields;
use holdfast_restore::Interruption;
use minijinja::context;
use std::sync::Arc;

pub(super) fn routes(runs: Arc<Runs>, undos: Arc<super::undo::Runs>) -> Router {
    Router::new()
        .route(
            "/restores",
            get(list::show).with_state((Arc::clone(&runs), undos)),
        )
        .route("/restore", get(show_form))
        .route("/restore/preview", post(create_preview))
        .route("/restore/{id}", get(show))
        .route("/restore/{id}/start", post(start))
        .route("/restore/{id}/cancel", post(cancel))
        .with_state(runs)
}

async fn show_form(page: Page, Query(fields): Query<Fields>) -> Reply {
    let values = form::view(&page.cluster().for_request(), fields).await?;
    page.render("restore_form.html", values)
}

async fn create_preview(page: Page, State(runs): State<Arc<Runs>>, Form(fields): Form<Fields>) -> Reply {
    let completed = fields.clone().completed();
    let mut cluster = page.cluster().for_request();
    // Cancelling this restore must not affect other requests.
    cluster.interruption = Interruption::default();
    match Box::pin(preview::create(&cluster, &completed)).await {
        Ok(preview) => page.redirect(&format!("/restore/{}", runs.add(preview))),
        // The form is shown again with the user's input.
        Err(fault) => {
            let values = form::view(&page.cluster().for_request(), fields).await?;
            page.refuse("restore_form.html", fault, values)
        }
    }
}

async fn show(page: Page, State(runs): State<Arc<Runs>>, Path(id): Path<u64>) -> Reply {
    let (plan, state) = runs.get(id)?;
    let values = execute::view(page.cluster(), state).await;
    page.render("restore.html", context! { id, preview => plan, ..values })
}

async fn start(page: Page, State(runs): State<Arc<Runs>>, Path(id): Path<u64>) -> Reply {
    execute::start(page.cluster().for_request(), &runs, id)?;
    page.redirect(&format!("/restore/{id}"))
}

async fn cancel(page: Page, State(runs): State<Arc<Runs>>, Path(id): Path<u64>) -> Reply {
    execute::cancel(page.cluster(), runs.get(id)?.1).await?;
    page.redirect(&format!("/restore/{id}"))
}
