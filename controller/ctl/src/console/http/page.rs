//! The state that requests share, and the extractor through which a handler uses it.

use super::{
    access::{Person, Rights},
    failure::{Failure, Reply},
    login::Login,
    session::Session,
    shared::Shared,
};
use crate::{
    cluster::Cluster,
    console::view::{command, format, templates::Templates, zone},
};
use axum::{
    extract::FromRequestParts,
    http::{HeaderValue, header, request::Parts},
    response::{Html, IntoResponse as _, Redirect, Response},
};
use holdfast_core::{Fault, Result, fault::internal};
use minijinja::{Value, context};
use parking_lot::Mutex;
use std::sync::Arc;

/// The cookie that is `off` if the browser's user has turned automatic reloads off. A reload resets the keyboard focus
/// and the position of a screen reader.
pub(in crate::console) const RELOAD_COOKIE: &str = "holdfast_reload";

/// The state that all requests share while the console runs.
pub(in crate::console) struct Console {
    login: Mutex<Arc<Login>>,
    pub(in crate::console) mode: Mode,
    pub(in crate::console) templates: Templates,
}

/// How the console authenticates requests.
pub(in crate::console) enum Mode {
    Personal(Session),
    Shared(Box<Shared>),
}

impl Console {
    pub(in crate::console) fn new(cluster: Cluster, mode: Mode) -> Result<Self> {
        Ok(Self {
            login: Mutex::new(Arc::new(Login::new(cluster))),
            mode,
            templates: Templates::load()?,
        })
    }

    /// The login for an admitted request. That of the shared console was checked at its start, and never changes.
    pub(super) async fn login(&self) -> Arc<Login> {
        let mut login = Arc::clone(&self.login.lock());
        if matches!(self.mode, Mode::Personal(_)) {
            if let Some(renewed) = login.renewed().await {
                login = Arc::new(renewed);
                *self.login.lock() = Arc::clone(&login);
            }
            login.learn_role().await;
        }
        login
    }

    /// The error page for a request that was not admitted. It reveals neither the base path nor the cluster.
    pub(in crate::console) fn refusal(&self, theme: Theme, failure: &Failure) -> Response {
        let values = context! { theme => theme.name(), failure => failure.view() };
        let rendered = self.templates.render("refused.html", values);
        error_page(failure, rendered.map(|page| Html(page.html).into_response()))
    }
}

/// The colour scheme that the browser's user chose.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::console) enum Theme {
    #[default]
    System,
    Light,
    Dark,
}

impl Theme {
    pub(in crate::console) const COOKIE: &str = "holdfast_theme";

    pub(in crate::console) fn parse(name: &str) -> Option<Self> {
        [Self::System, Self::Light, Self::Dark]
            .into_iter()
            .find(|theme| theme.name() == name)
    }

    pub(in crate::console) fn name(self) -> &'static str {
        match self {
            Self::System => "system",
            Self::Light => "light",
            Self::Dark => "dark",
        }
    }
}

/// The authenticated sender of a request.
#[derive(Clone)]
pub(in crate::console) struct Visitor {
    /// The prefix of every page's path. It is empty in the shared console.
    pub(in crate::console) base: String,
    /// The value that this visitor's forms must carry in their `csrf` field.
    pub(in crate::console) csrf: String,
    /// `None` in the personal console.
    pub(in crate::console) person: Option<Person>,
}

/// An admitted request. It is cheap to clone, and may be moved into a task.
#[derive(Clone)]
pub(in crate::console) struct Page {
    pub(in crate::console) console: Arc<Console>,
    login: Arc<Login>,
    pub(in crate::console) visitor: Visitor,
    theme: Theme,
    /// Whether pages may reload automatically.
    reloads: bool,
    /// Whether the browser's user has chosen a time zone.
    has_chosen_zone: bool,
    /// The request's path and query below the base path, if the request can be repeated safely.
    here: Option<String>,
}

impl Page {
    pub(super) fn new(
        console: Arc<Console>,
        login: Arc<Login>,
        visitor: Visitor,
        theme: Theme,
        reloads: bool,
        has_chosen_zone: bool,
        here: Option<String>,
    ) -> Self {
        Self {
            console,
            login,
            visitor,
            theme,
            reloads,
            has_chosen_zone,
            here,
        }
    }

    pub(in crate::console) fn cluster(&self) -> &Cluster {
        &self.login.cluster
    }

    pub(in crate::console) fn is_shared(&self) -> bool {
        self.visitor.person.is_some()
    }

    /// The value for the field `on_behalf_of`. Every action of the shared console must send it, for the audit log.
    pub(in crate::console) fn on_behalf_of(&self) -> String {
        let person = self.visitor.person.as_ref();
        person.map(|person| person.name.clone()).unwrap_or_default()
    }

    /// Renders a template. Besides `values`, it sees `base` (the prefix of every link), `csrf`, `here` and `now`. It
    /// uses `is_shared`, `can_restore` and the fields of [`Rights`] to omit the links and buttons that the visitor cannot
    /// use. A value named `refresh` reloads the page after that many seconds, unless the user has turned that off.
    pub(in crate::console) fn render(&self, template: &str, values: Value) -> Reply {
        Ok(self.html(template, values)?)
    }

    /// Renders a form again, with the reason why its input was refused as `failure`.
    pub(in crate::console) fn refuse(&self, template: &str, fault: Fault, values: Value) -> Reply {
        let failure = Failure::from(fault);
        let html = self.html(template, context! { failure => failure.view(), ..values })?;
        Ok((failure.status(), html).into_response())
    }

    /// Redirects to a path below the base path, such as `/jobs`. The path must already be URL-encoded.
    pub(in crate::console) fn redirect(&self, path: &str) -> Reply {
        Ok(Redirect::to(&format!("{}{path}", self.visitor.base)).into_response())
    }

    pub(in crate::console) fn failure(&self, failure: &Failure) -> Response {
        error_page(
            failure,
            self.html("error.html", context! { failure => failure.view() }),
        )
    }

    fn html(&self, template: &str, values: Value) -> Result<Response> {
        let (cluster, person) = (self.cluster(), self.visitor.person.as_ref());
        let (program, identity) = match person {
            // The person runs commands with their own configuration directory.
            Some(person) => ("holdfastctl".to_owned(), person.name.clone()),
            None => (
                command::program(cluster),
                cluster.context.tls.identity().name.to_string(),
            ),
        };
        let rights = person.map_or_else(|| self.login.rights(), Rights::of_person);
        let values = context! {
            base => self.visitor.base.clone(),
            csrf => self.visitor.csrf.clone(),
            is_shared => self.is_shared(),
            can_operate => rights.can_operate,
            can_restore => rights.can_operate && !self.is_shared(),
            can_audit => rights.can_audit,
            can_administer => rights.can_administer,
            here => self.here.clone(),
            now => format::now(),
            theme => self.theme.name(),
            reloads => self.reloads,
            zone => zone::name(&zone::current()),
            has_chosen_zone => self.has_chosen_zone,
            program,
            cluster_name => cluster.context.cluster_name.to_string(),
            identity,
            ..values
        };
        let rendered = self.console.templates.render(template, values)?;
        let mut response = Html(rendered.html).into_response();
        if let Some(seconds) = rendered.refresh_seconds.filter(|_| self.reloads) {
            response
                .headers_mut()
                .insert(header::REFRESH, HeaderValue::from(seconds));
        }
        Ok(response)
    }
}

impl<S: Sync> FromRequestParts<S> for Page {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        let page = parts.extensions.get::<Self>().cloned();
        page.ok_or_else(|| internal("the request bypassed the guard").into())
    }
}

fn error_page(failure: &Failure, html: Result<Response>) -> Response {
    match html {
        Ok(html) => (failure.status(), html).into_response(),
        Err(fault) => (failure.status(), fault.message).into_response(),
    }
}
