//! The pages that list, add, test and remove notification channels, with the code of the `notify` commands.

use crate::{
    cli::settings::AddChannelArgs,
    cluster::Cluster,
    commands::notify::{self, stored},
    console::{
        http::{failure::Reply, page::Page},
        view::command::CommandLine,
    },
};
use axum::{
    Form, Router,
    extract::Query,
    routing::{get, post},
};
use holdfast_core::{Name, Result, fault::invalid};
use minijinja::{Value, context, value::Serde};
use serde::{Deserialize, Serialize};
use std::mem::take;
use zeroize::Zeroizing;

const FORM: &str = "channel_form.html";

/// The fields of the form. Those without a comment are the options of `notify add`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Fields {
    name: String,
    /// `email`, `ping` or the style of a webhook.
    method: String,
    /// This field and the next are never sent back to the browser.
    #[serde(skip_serializing)]
    url: String,
    #[serde(skip_serializing)]
    secret: String,
    /// Addresses, separated by commas or spaces.
    email: String,
    chat: String,
    server: String,
    from: String,
    user: String,
    tls: String,
    min_severity: String,
    replace: String,
}

#[derive(Deserialize)]
struct Selection {
    name: Name,
}

#[derive(Deserialize)]
struct TestSelection {
    /// `None` selects all channels.
    name: Option<Name>,
}

pub(super) fn routes() -> Router {
    Router::new()
        .route("/channels", get(list))
        .route("/channels/add", get(show_form).post(add))
        .route("/channels/test", post(test))
        .route("/channels/remove", get(confirm_removal).post(remove))
}

async fn list(page: Page) -> Reply {
    list_with(&page, context! {}).await
}

/// Renders the list below the template values of an action.
async fn list_with(page: &Page, values: Value) -> Reply {
    let channels = stored::rows(page.cluster()).await?;
    page.render(
        "channels.html",
        context! { channels => Serde(channels), ..values },
    )
}

async fn show_form(page: Page, Query(fields): Query<Fields>) -> Reply {
    page.render(FORM, context! { fields => Serde(fields) })
}

async fn add(page: Page, Form(mut fields): Form<Fields>) -> Reply {
    let url = Zeroizing::new(take(&mut fields.url));
    let secret = Zeroizing::new(take(&mut fields.secret));
    match store(page.cluster(), &fields, &url, &secret).await {
        Ok(added) => list_with(&page, added).await,
        Err(fault) => page.refuse(FORM, fault, context! { fields => Serde(fields) }),
    }
}

async fn store(cluster: &Cluster, fields: &Fields, url: &str, secret: &str) -> Result<Value> {
    let name: Name = fields.name.trim().parse().map_err(invalid)?;
    let mut command = CommandLine::new("notify add", &[name.as_str()]);
    match fields.method.as_str() {
        "email" => {
            for address in fields.email.split([',', ' ']) {
                command.option("email", address);
            }
        }
        "ping" => command.flag("ping", true),
        style => command.option("webhook", style),
    }
    for (option, value) in [
        ("chat", &fields.chat),
        ("server", &fields.server),
        ("from", &fields.from),
        ("user", &fields.user),
        ("tls", &fields.tls),
        ("min-severity", &fields.min_severity),
    ] {
        command.option(option, value.trim());
    }
    if !secret.is_empty() {
        command.option("secret-file", "-");
    }
    command.flag("replace", !fields.replace.is_empty());
    let args: AddChannelArgs = command.parse()?;
    stored::put(cluster, &stored::put_request(&args, url, secret)).await?;
    Ok(context! { added => name.to_string(), command => command.text(cluster) })
}

async fn test(page: Page, Form(TestSelection { name }): Form<TestSelection>) -> Reply {
    let results = notify::send_tests(page.cluster(), name.as_ref()).await?;
    list_with(&page, context! { results => Serde(results) }).await
}

async fn confirm_removal(page: Page, Query(Selection { name }): Query<Selection>) -> Reply {
    let warnings = stored::check_removal(page.cluster(), &name).await?;
    let values = context! { removing => name.to_string(), warnings => Serde(warnings) };
    list_with(&page, values).await
}

async fn remove(page: Page, Form(Selection { name }): Form<Selection>) -> Reply {
    stored::delete(page.cluster(), &name, false).await?;
    page.redirect("/channels")
}
