//! The page that lists the data that no source covers, and the handler that ignores an item.

use crate::{
    commands::discover,
    console::http::{failure::Reply, page::Page},
};
use axum::Form;
use minijinja::{context, value::Serde};
use serde::Deserialize;

#[derive(Deserialize)]
pub(super) struct Decision {
    id: String,
    ignore: bool,
}

pub(super) async fn show(page: Page) -> Reply {
    let report = discover::fetch(page.cluster(), None, false).await?;
    page.render("discovery.html", context! { report => Serde(report) })
}

pub(super) async fn decide(page: Page, Form(Decision { id, ignore }): Form<Decision>) -> Reply {
    discover::set_ignored(page.cluster(), &id, ignore).await?;
    page.redirect("/discovery")
}
