//! The page that lists requests for two-person approval, and the handler that approves or rejects a request.

use crate::{
    cluster::{Control, request_id},
    commands::access::approve,
    console::{
        http::{
            failure::{Reply, section},
            page::Page,
        },
        view::{difference, paging::Paged},
    },
};
use axum::{Form, extract::Query};
use futures::future::join_all;
use holdfast_proto::v1;
use minijinja::{Value, context, value::Serde};
use serde::Deserialize;

const PAGE_SIZE: usize = 20;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Selection {
    page: usize,
}

#[derive(Deserialize)]
pub(super) struct Decision {
    id: u64,
    approve: bool,
}

pub(super) async fn show(page: Page, Query(selection): Query<Selection>) -> Reply {
    let (required, requests) = approve::list(page.cluster()).await?;
    let mut requests = Paged::of(requests, selection.page, PAGE_SIZE);
    let mut previews = Vec::new();
    for request in &requests.items {
        previews.push(request.preview_retention(page.cluster()));
    }
    let previews = join_all(previews).await;
    for (request, preview) in requests.items.iter_mut().zip(&previews) {
        request.omit_previewed_effects(preview);
    }
    let previews: Value = previews.into_iter().map(section).collect();
    let requests = requests.map(|request| {
        context! {
            details => format!("{:#}", request.details),
            difference => Value::from(Serde(difference::of_details(&request.details))),
            request => Value::from(Serde(request)),
        }
    });
    let rejections = approve::rejections(page.cluster()).await?;
    page.render(
        "approvals.html",
        context! { required, previews, rejections => Value::from(Serde(rejections)), requests => Value::from(Serde(requests)) },
    )
}

pub(super) async fn decide(page: Page, Form(Decision { id, approve }): Form<Decision>) -> Reply {
    let request = v1::DecideApprovalRequest {
        request_id: request_id(),
        id,
        approve,
    };
    page.cluster().call(Control::decide_approval, &request).await?;
    page.redirect("/approvals")
}
