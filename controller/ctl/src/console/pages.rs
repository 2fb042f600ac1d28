//! The pages and their routes.
//!
//! To add a page, write a handler that takes a [`Page`](super::http::page::Page), add its route here and its template to
//! [`templates`](super::view::templates). A `GET` handler must not change anything. The shared console refuses the route
//! until [`access`](super::http::access) lists it.

mod approvals;
mod audit;
mod channels;
mod discovery;
mod files;
mod hosts;
mod infrastructure;
mod jobs;
mod overview;
mod plans;
mod preferences;
mod reports;
pub(super) mod restore;
mod settings;
mod source;
mod storage;
pub(super) mod undo;

use axum::{
    Router,
    routing::{get, post},
};
use std::sync::Arc;

/// The routes, relative to the session's base path.
pub(super) fn routes(restores: Arc<restore::Runs>, undos: Arc<undo::Runs>) -> Router {
    Router::new()
        .route("/", get(overview::show))
        .route("/source", get(source::show))
        .route("/backup", post(source::back_up))
        .route("/test-restore", post(source::test_restore))
        .route("/jobs", get(jobs::list))
        .route("/job", get(jobs::show))
        .route("/job/cancel", post(jobs::cancel))
        .route("/plans", get(plans::list))
        .route("/plan", get(plans::show))
        .route("/run", get(plans::run))
        .route("/report", get(reports::show))
        .route("/report/download", get(reports::download))
        .route("/cluster", get(infrastructure::show))
        .route("/storage", get(storage::show))
        .route("/approvals", get(approvals::show))
        .route("/approvals/decide", post(approvals::decide))
        .route("/discovery", get(discovery::show).post(discovery::decide))
        .route("/audit", get(audit::show))
        .route("/theme", post(preferences::set_theme))
        .route("/reload", post(preferences::set_reload))
        .route("/zone", get(preferences::show_zones).post(preferences::set_zone))
        .route("/hosts", get(hosts::list))
        .route("/hosts/recover", get(hosts::show_recovery))
        .route("/hosts/add", get(hosts::show_form).post(hosts::create_token))
        .merge(channels::routes())
        .merge(files::routes())
        .merge(settings::routes())
        .merge(restore::routes(restores, Arc::clone(&undos)))
        .merge(undo::routes(undos))
}
