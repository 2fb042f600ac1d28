//! The undo pages: a form, a preview, and the result.
//!
//! Both the preview and the undo run in the background, because they can outlast a request. A preview stores the prepared
//! changes, and its confirmation sends only its number.

mod runs;

pub(in crate::console) use runs::Runs;

use crate::{
    cli::UndoArgs,
    console::{
        http::{failure::Reply, page::Page},
        view::{command::CommandLine, events, zone},
    },
};
use axum::{
    Form, Router,
    extract::{Path, Query, State},
    routing::{get, post},
};
use holdfast_core::{Result, SourceRef, fault::invalid};
use holdfast_job::event::EventId;
use minijinja::{Value, context, value::Serde};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The fields of the form. A checkbox is empty unless it is checked.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Fields {
    source: String,
    event: String,
    into: String,
    password_file: String,
    tls_ca_file: String,
    agent: String,
    skip_conflicts: String,
    republish: String,
    conflicts: String,
    retry: String,
    skip_tables: String,
    from: String,
    through: String,
    /// The time zone that the form named for `from` and `through`.
    zone: String,
    tables: String,
    operation: String,
    include: String,
    exclude: String,
    prefer_old: String,
    remove_from: String,
    lock_tables: String,
}

impl Fields {
    fn operands(&self) -> Result<(SourceRef, EventId)> {
        let event = self
            .event
            .parse()
            .map_err(|_| invalid("the event's ID is not valid"));
        Ok((self.source.parse().map_err(invalid)?, event?))
    }

    fn command(&self) -> Result<CommandLine> {
        let (source, event) = self.operands()?;
        let is_set = |value: &str| !value.trim().is_empty();
        if is_set(&self.into) && is_set(&self.agent) {
            return Err(invalid("Enter either a server or an agent."));
        }
        if !is_set(&self.into) && (is_set(&self.password_file) || is_set(&self.tls_ca_file)) {
            return Err(invalid(
                "A password file and CA certificates apply only if you enter a server.",
            ));
        }
        let mut command = CommandLine::new("undo", &[&source.to_string(), &event.to_string()]);
        command.option("into", self.into.trim());
        command.option("password-file", self.password_file.trim());
        command.option("tls-ca-file", self.tls_ca_file.trim());
        command.option("agent", self.agent.trim());
        command.flag("skip-conflicts", !self.skip_conflicts.is_empty());
        command.flag("republish", !self.republish.is_empty());
        command.option("conflicts", self.conflicts.trim());
        command.option("retry", self.retry.trim());
        command.flag("lock-tables", !self.lock_tables.is_empty());
        command.option("from", zone::with_offset(self.from.trim(), &self.zone)?);
        command.option("through", zone::with_offset(self.through.trim(), &self.zone)?);
        for (option, lines) in [
            ("skip-table", &self.skip_tables),
            ("table", &self.tables),
            ("operation", &self.operation),
            ("include", &self.include),
            ("exclude", &self.exclude),
            ("remove-from", &self.remove_from),
        ] {
            for line in lines.lines() {
                command.option(option, line.trim());
            }
        }
        for table in self.prefer_old.lines().map(str::trim) {
            command.flag(&format!("prefer-old={table}"), !table.is_empty());
        }
        Ok(command)
    }

    /// The template values of the form.
    fn view(&self) -> Result<Value> {
        let kind = match self.operands()?.1 {
            EventId::Postgres(..) => "postgres",
            EventId::Files(_) => "files",
            _ => "stream",
        };
        // The ID of an event in a stream does not identify the source's kind.
        let addresses: Vec<&str> = holdfast_specs::all()
            .filter(|other| other.name == kind || (kind == "stream" && other.restore.replays_stream))
            .map(|other| &other.restore.console)
            .filter_map(|console| console.address.filter(|_| console.undoes_events))
            .collect();
        let event = events::describe(&self.source, &self.event);
        Ok(context! { kind, event, address => addresses.join(" or "), fields => Serde(self) })
    }
}

pub(super) fn routes(runs: Arc<Runs>) -> Router {
    Router::new()
        .route("/undo", get(show_form))
        .route("/undo/preview", post(create_preview))
        .route("/undo/{id}", get(show))
        .route("/undo/{id}/start", post(start))
        .route("/undo/{id}/cancel", post(cancel))
        .with_state(runs)
}

async fn show_form(page: Page, State(runs): State<Arc<Runs>>, Query(mut fields): Query<Fields>) -> Reply {
    if let (source, EventId::Files(_)) = fields.operands()? {
        fields.agent = source.agent.to_string();
    }
    page.render(
        "undo.html",
        context! { state => "form", recent => runs.list(), ..fields.view()? },
    )
}

async fn create_preview(page: Page, State(runs): State<Arc<Runs>>, Form(fields): Form<Fields>) -> Reply {
    let form = fields.view()?;
    let started = fields.command().and_then(|command| {
        let view = context! { command => command.text(page.cluster()), ..form.clone() };
        runs.preview(page.cluster().for_request(), command.parse::<UndoArgs>()?, view)
    });
    match started {
        Ok(id) => page.redirect(&format!("/undo/{id}")),
        Err(fault) => page.refuse(
            "undo.html",
            fault,
            context! { state => "form", recent => runs.list(), ..form },
        ),
    }
}

async fn show(page: Page, State(runs): State<Arc<Runs>>, Path(id): Path<usize>) -> Reply {
    page.render("undo.html", context! { id, ..runs.view(id)? })
}

async fn start(page: Page, State(runs): State<Arc<Runs>>, Path(id): Path<usize>) -> Reply {
    runs.commit(page.cluster().for_request(), id)?;
    page.redirect(&format!("/undo/{id}"))
}

async fn cancel(page: Page, State(runs): State<Arc<Runs>>, Path(id): Path<usize>) -> Reply {
    runs.cancel(id)?;
    page.redirect(&format!("/undo/{id}"))
}
