//! The list of hosts, the page that adds one with a join token, and the preview of a host's recovery.

use crate::{
    cli::TokenArgs,
    cluster::Cluster,
    commands::{access::token, apply, get, plan::host::survey::Survey, status},
    console::{
        http::{
            failure::{Reply, section},
            page::Page,
        },
        view::{command::CommandLine, paging::Paged},
    },
};
use axum::{Form, extract::Query};
use holdfast_core::{Name, Result, fault::invalid};
use holdfast_net::client::are_loopback;
use minijinja::{Value, context, value::Serde};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const PAGE_SIZE: usize = 25;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Filter {
    /// Text that the host's name must contain.
    q: String,
    page: usize,
}

/// A checkbox is set if it is not empty.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Fields {
    name: String,
    allow_protect: String,
    ttl: String,
    vault: String,
}

/// The options of `host recover` that change its preview.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Recovery {
    name: String,
    /// Sources, separated by commas or spaces.
    omit: String,
    accept_suspect: String,
}

/// Lists the hosts, the disconnected ones first.
pub(super) async fn list(page: Page, Query(filter): Query<Filter>) -> Reply {
    let cluster = page.cluster();
    let (agents, sources, status) = tokio::join!(
        get::agents(cluster),
        apply::sources(cluster),
        status::fetch_with_certificates(cluster)
    );
    let (mut agents, sources, needle) = (agents?, sources?, filter.q.trim().to_lowercase());
    let known: BTreeSet<&str> = agents.iter().map(|agent| agent.name.as_str()).collect();
    let deleted: BTreeSet<String> = sources
        .iter()
        .filter(|source| source.snapshots > 0 && !known.contains(source.name.agent.as_str()))
        .map(|source| source.name.agent.to_string())
        .filter(|name| name.to_lowercase().contains(&needle))
        .collect();
    let deleted: Value = deleted.into_iter().collect();
    agents.retain(|agent| agent.name.to_lowercase().contains(&needle));
    agents.sort_by_key(|agent| agent.connected);
    let rows = Paged::of(agents, filter.page, PAGE_SIZE).map(|agent| {
        let prefix = format!("{}/", agent.name);
        let verdicts = status.iter().flat_map(|status| &status.protection);
        context! {
            sources => sources.iter().filter(|source| source.name.agent.as_str() == agent.name).count(),
            at_risk => verdicts.filter(|found| found.state == "at-risk" && found.source.starts_with(&prefix)).count(),
            agent => Serde(&agent),
        }
    });
    page.render(
        "hosts.html",
        context! { rows => Serde(rows), deleted, status => section(status), q => filter.q },
    )
}

pub(super) async fn show_recovery(page: Page, Query(fields): Query<Recovery>) -> Reply {
    let name: Name = fields.name.parse().map_err(invalid)?;
    let cluster = page.cluster().for_request();
    let mut command = CommandLine::new("host recover", &[name.as_str()]);
    for source in fields.omit.split([',', ' ']) {
        command.option("omit", source);
    }
    command.flag("accept-suspect", !fields.accept_suspect.is_empty());
    let args = command.parse()?;
    let survey = section(Survey::take(&cluster, &args, 0).await);
    page.render(
        "host_recovery.html",
        context! { name => name.to_string(), fields => Serde(&fields), survey, command => command.text(&cluster) },
    )
}

pub(super) async fn show_form(page: Page) -> Reply {
    page.render("host.html", form(page.cluster(), &Fields::default()))
}

/// The token appears only in this response. The console does not retain it.
pub(super) async fn create_token(page: Page, Form(fields): Form<Fields>) -> Reply {
    let form = form(page.cluster(), &fields);
    match issue(&page.cluster().for_request(), &fields).await {
        Ok(created) => page.render("host.html", context! { created, ..form }),
        Err(fault) => page.refuse("host.html", fault, form),
    }
}

fn form(cluster: &Cluster, fields: &Fields) -> Value {
    let mut protect_examples = Vec::from_iter(holdfast_specs::all().filter_map(|kind| kind.protect.example));
    // The commands that need no argument come first.
    protect_examples.sort_by_key(|example| example.contains(' '));
    context! { fields => Serde(fields), protect_examples, is_loopback => are_loopback(&cluster.addresses.in_order()) }
}

async fn issue(cluster: &Cluster, fields: &Fields) -> Result<Value> {
    let name: Name = fields.name.trim().parse().map_err(invalid)?;
    let mut command = CommandLine::new("token create", &[name.as_str()]);
    command.flag("allow-protect", !fields.allow_protect.is_empty());
    command.option("ttl", fields.ttl.trim());
    command.option("vault", fields.vault.trim());
    let args: TokenArgs = command.parse()?;
    let (token, notes) = token::with_notes(cluster, &args).await?;
    Ok(context! {
        name => name.to_string(),
        token => token.to_text().to_string(),
        expires_at => token.expires_at,
        notes,
        command => command.text(cluster),
    })
}
