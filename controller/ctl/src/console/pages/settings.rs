//! The pages that create and edit sources, policies and stores: a form, a preview with the diff, and the result.
//!
//! A preview stores its documents. Applying it sends only the preview's number, and is refused if an object has changed
//! since.

mod drafts;
mod form;
mod objects;
mod preview;
mod schema;

use crate::{
    commands::{apply, stores},
    console::{
        http::{
            failure::{Reply, section},
            page::Page,
        },
        view::schedule,
    },
};
use axum::{
    Form, Router,
    extract::{Path, Query, State},
    routing::{get, post},
};
use drafts::Drafts;
use form::Input;
use holdfast_core::Fault;
use minijinja::{Value, context, value::Serde};
use objects::Kind;
use std::sync::Arc;

const FORM: &str = "settings_form.html";

pub(super) fn routes() -> Router {
    Router::new()
        .route("/settings", get(list))
        .route("/settings/{kind}", get(show_form).post(reopen_form))
        .route("/settings/{kind}/yaml", post(convert_to_yaml))
        .route("/settings/{kind}/preview", post(create_preview))
        .route("/change/{id}", get(show))
        .route("/change/{id}/apply", post(apply_draft))
        .with_state(Arc::new(Drafts::default()))
}

async fn list(page: Page) -> Reply {
    let (policies, stores) = tokio::join!(apply::policies(page.cluster()), stores::list(page.cluster()));
    let policies = policies.map(|rows| {
        let described = rows
            .iter()
            .map(|row| context! { policy => Serde(row), words => schedule::of_row(row) });
        described.collect::<Value>()
    });
    page.render(
        "settings.html",
        context! { policies => section(policies), stores => section(stores) },
    )
}

async fn show_form(page: Page, Path(kind): Path<Kind>, Query(query): Query<Input>) -> Reply {
    let input = Input::initial(page.cluster(), kind, &query).await?;
    page.render(FORM, input.view(page.cluster(), kind).await)
}

async fn reopen_form(page: Page, Path(kind): Path<Kind>, Form(input): Form<Input>) -> Reply {
    page.render(FORM, input.view(page.cluster(), kind).await)
}

async fn convert_to_yaml(page: Page, Path(kind): Path<Kind>, Form(input): Form<Input>) -> Reply {
    match input.to_yaml(page.cluster(), kind).await {
        Ok(converted) => page.render(FORM, converted.view(page.cluster(), kind).await),
        Err(fault) => refuse(&page, kind, &input, fault).await,
    }
}

async fn create_preview(
    page: Page,
    State(drafts): State<Arc<Drafts>>,
    Path(kind): Path<Kind>,
    Form(input): Form<Input>,
) -> Reply {
    match preview::create(page.cluster(), kind, &input).await {
        Ok(preview) => page.redirect(&format!("/change/{}", drafts.add(preview))),
        Err(fault) => refuse(&page, kind, &input, fault).await,
    }
}

async fn refuse(page: &Page, kind: Kind, input: &Input, fault: Fault) -> Reply {
    page.refuse(FORM, fault, input.view(page.cluster(), kind).await)
}

async fn show(page: Page, State(drafts): State<Arc<Drafts>>, Path(id): Path<u64>) -> Reply {
    let values = drafts.view(id).await?;
    page.render("change.html", context! { id, ..values })
}

async fn apply_draft(page: Page, State(drafts): State<Arc<Drafts>>, Path(id): Path<u64>) -> Reply {
    drafts.apply(page.cluster().for_request(), id).await?;
    page.redirect(&format!("/change/{id}"))
}
