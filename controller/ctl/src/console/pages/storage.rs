//! The page that shows the data of a store by source.

use crate::{
    commands::stores::usage,
    console::{
        http::{failure::Reply, page::Page},
        view::paging::Paged,
    },
};
use axum::extract::Query;
use holdfast_core::{Name, fault::invalid};
use minijinja::{Value, context, value::Serde};
use serde::Deserialize;

const PAGE_SIZE: usize = 100;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Selection {
    /// Empty for the primary store.
    store: String,
    page: usize,
}

pub(super) async fn show(page: Page, Query(selection): Query<Selection>) -> Reply {
    let name = (!selection.store.is_empty()).then(|| selection.store.parse::<Name>());
    let name = name.transpose().map_err(invalid)?;
    let mut usage = usage::fetch(page.cluster(), name.as_ref()).await?;
    // The bar of the largest source has the full width.
    let scale = usage.items.first().map_or(0, |row| row.total_bytes).max(1);
    let sources = Paged::of(std::mem::take(&mut usage.items), selection.page, PAGE_SIZE);
    let values = context! {
        scale,
        store => selection.store,
        sources => Value::from(Serde(sources)),
        usage => Value::from(Serde(usage)),
    };
    page.render("storage.html", values)
}
