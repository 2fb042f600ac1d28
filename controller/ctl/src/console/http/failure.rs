//! The error type of handlers. The guard renders it as an error page.

use axum::{
    http::StatusCode,
    response::{IntoResponse, Response},
};
use holdfast_core::{ErrorKind, Fault};
use minijinja::{Value, context, value::Serde};
use serde::Serialize;
use std::sync::Arc;

/// What a handler returns.
pub(in crate::console) type Reply = Result<Response, Failure>;

/// A [`Fault`] that can become a response; `?` converts to it.
#[derive(Clone)]
pub(in crate::console) struct Failure(Arc<Fault>);

impl<E: Into<Fault>> From<E> for Failure {
    fn from(error: E) -> Self {
        let fault = error.into();
        Self(Arc::new(fault))
    }
}

/// A section of a page that can fail without failing the page: it has either a `value` or a `failure`.
pub(in crate::console) fn section(result: Result<impl Serialize, Fault>) -> Value {
    match result {
        Ok(value) => context! { value => Value::from(Serde(value)) },
        Err(fault) => context! { failure => Failure::from(fault).view() },
    }
}

impl Failure {
    pub(in crate::console) fn status(&self) -> StatusCode {
        self.classify().0
    }

    /// Returns the argument of the template macro `failure`, for a whole page or for one section of it.
    pub(in crate::console) fn view(&self) -> Value {
        context! {
            title => self.classify().1,
            message => self.0.message.clone(),
            hint => self.0.hint.clone(),
            is_transient => self.0.kind.is_transient(),
            needs_approval => self.0.kind == ErrorKind::ApprovalNeeded,
            is_denied => self.0.kind == ErrorKind::Denied,
        }
    }

    /// The HTTP status and the page title for this error.
    fn classify(&self) -> (StatusCode, &'static str) {
        match self.0.kind {
            ErrorKind::Invalid | ErrorKind::Unsupported => (StatusCode::BAD_REQUEST, "Request not accepted"),
            ErrorKind::NotFound => (StatusCode::NOT_FOUND, "Not found"),
            ErrorKind::Conflict => (StatusCode::CONFLICT, "Not possible now"),
            ErrorKind::Denied => (StatusCode::FORBIDDEN, "Not permitted"),
            ErrorKind::Unauthenticated => (StatusCode::FORBIDDEN, "Not signed in"),
            ErrorKind::ApprovalNeeded => (StatusCode::FORBIDDEN, "Approval required"),
            ErrorKind::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "Too large"),
            ErrorKind::Unavailable | ErrorKind::NoQuorum => {
                (StatusCode::SERVICE_UNAVAILABLE, "Cluster unavailable")
            }
            ErrorKind::Timeout => (StatusCode::GATEWAY_TIMEOUT, "No answer in time"),
            _ => (StatusCode::INTERNAL_SERVER_ERROR, "Request failed"),
        }
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = self.status().into_response();
        // The guard finds the failure here and renders the error page.
        response.extensions_mut().insert(self);
        response
    }
}
