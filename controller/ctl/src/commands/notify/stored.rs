//! `notify add`, `notify list` and `notify remove`: manage the channels that the cluster stores.

use crate::{
    cli::settings::{AddChannelArgs, ChangeArgs},
    cluster::{Cluster, Control, request_id},
    commands::{apply::outcome_of, policy::set_given},
    effects::{CHANNEL_REMOVED, CHANNEL_REPLACED},
    output::{self, Format, columns},
    prompt,
};
use holdfast_core::{Name, Result, fault::invalid, message};
use holdfast_proto::v1;
use serde::Serialize;
use serde_json::json;
use std::path::Path;
use zeroize::Zeroizing;

#[derive(Serialize)]
pub(crate) struct ChannelRow {
    name: String,
    destination: String,
    /// `cluster` or `controller.toml`.
    defined_in: &'static str,
    /// Why the channel is not used.
    error: Option<String>,
    /// Why the last delivery failed.
    delivery_error: Option<String>,
}

columns! {
    row: ChannelRow, list = "ChannelList", name = row.name;
    let destination = match (&row.error, &row.delivery_error) {
        (Some(error), _) => format!("{} (not used: {error})", row.destination),
        (None, Some(error)) => format!("{} (failing: {error})", row.destination),
        (None, None) => row.destination.clone(),
    };

    "NAME" => row.name,
    "DEFINED IN" => row.defined_in,
    "DESTINATION" => destination,
}

pub(super) async fn list(cluster: &Cluster, format: Format) -> Result<()> {
    output::print(&output::rows(&rows(cluster).await?, format)?)
}

pub(super) async fn add(cluster: &Cluster, args: &AddChannelArgs) -> Result<()> {
    let mut request = preview_request(args)?;
    let mut response = put(cluster, &request).await?;
    let warnings = Vec::from_iter((response.changed && !response.created).then_some(CHANNEL_REPLACED));
    warn(&args.name, &warnings);
    if !args.change.dry_run {
        request.dry_run = false;
        response = put(cluster, &request).await?;
    }
    report(
        &args.name,
        outcome_of((response.created, response.changed)),
        &warnings,
        args.change,
    )?;
    let destination = holdfast_core::escape(&response.description);
    if args.change.dry_run {
        message!("No test message was sent ({destination}).");
    } else {
        message!("The test message was accepted ({destination}); check that it arrived.");
    }
    Ok(())
}

pub(super) async fn remove(cluster: &Cluster, name: &Name, args: ChangeArgs) -> Result<()> {
    let warnings = check_removal(cluster, name).await?;
    warn(name, &warnings);
    if !args.dry_run {
        delete(cluster, name, false).await?;
    }
    report(name, "deleted", &warnings, args)
}

/// Checks that a channel can be removed, and returns the warnings about that.
pub(crate) async fn check_removal(cluster: &Cluster, name: &Name) -> Result<Vec<&'static str>> {
    delete(cluster, name, true).await?;
    let mut warnings = vec![CHANNEL_REMOVED];
    if rows(cluster).await?.len() == 1 {
        warnings.push("it is the only channel, so nobody is notified of failures");
    }
    Ok(warnings)
}

pub(crate) async fn delete(cluster: &Cluster, name: &Name, dry_run: bool) -> Result<()> {
    let request = v1::DeleteChannelRequest {
        request_id: request_id(),
        name: name.to_string(),
        dry_run,
    };
    cluster.call(Control::delete_channel, &request).await?;
    Ok(())
}

/// Except in a dry run, the controller sends a test message, and stores the channel only if it is accepted.
pub(crate) async fn put(
    cluster: &Cluster,
    request: &v1::PutChannelRequest,
) -> Result<v1::PutChannelResponse> {
    cluster
        .call(Control::put_channel, request)
        .await
        .map_err(name_options)
}

/// Builds the request that stores a channel. `url` is ignored for mail, and `secret` may be empty.
pub(crate) fn put_request(args: &AddChannelArgs, url: &str, secret: &str) -> v1::PutChannelRequest {
    let mut given = if args.email.is_empty() {
        let method = if args.ping { "ping" } else { "webhook" };
        json!({method: {"style": args.webhook, "url": url.trim(), "chat": args.chat}})
    } else {
        json!({"email": {"to": args.email, "server": args.server, "from": args.from, "user": args.user, "tls": args.tls}})
    };
    given["min_severity"] = json!(args.min_severity);
    let mut settings = json!({});
    set_given(&mut settings, given);
    v1::PutChannelRequest {
        request_id: request_id(),
        name: args.name.to_string(),
        settings: settings.to_string(),
        secret: secret.to_owned(),
        replace: args.replace,
        dry_run: false,
    }
}

pub(crate) async fn rows(cluster: &Cluster) -> Result<Vec<ChannelRow>> {
    let response = cluster
        .call(Control::list_channels, &v1::ListChannelsRequest {})
        .await?;
    let rows = response.channels.into_iter().map(|channel| ChannelRow {
        delivery_error: Some(channel.delivery_error)
            .filter(|error| !error.is_empty())
            .map(|error| holdfast_core::escape(&error)),
        name: channel.name,
        destination: channel.description,
        defined_in: if channel.is_stored {
            "cluster"
        } else {
            "controller.toml"
        },
        error: Some(channel.error).filter(|error| !error.is_empty()),
    });
    Ok(rows.collect())
}

/// Rewords an error of the controller, which names the settings of controller.toml, for the options of `notify add`.
fn name_options(mut fault: holdfast_core::Fault) -> holdfast_core::Fault {
    const OPTIONS: [(&str, &str); 11] = [
        ("set tls = \"none\"", "add --tls none"),
        ("remove user and password_file", "omit --user"),
        ("email.tls", "--tls"),
        ("email.server:", "--server:"),
        ("email.from:", "--from:"),
        ("email.to:", "--email:"),
        ("email.to has", "--email has"),
        ("webhook.chat", "--chat"),
        ("webhook.token_file", "--secret-file"),
        ("webhook.secret_file", "--secret-file"),
        ("style = ", "--webhook "),
    ];
    for text in fault.hint.iter_mut().chain([&mut fault.message]) {
        for (setting, option) in OPTIONS {
            *text = text.replace(setting, option);
        }
    }
    fault
}

/// Reads the secrets, and builds the request for a dry run.
fn preview_request(args: &AddChannelArgs) -> Result<v1::PutChannelRequest> {
    let (url_file, secret_file) = (args.url_file.as_deref(), args.secret_file.as_deref());
    if [url_file, secret_file] == [Some(Path::new("-")); 2] && !prompt::is_interactive() {
        return Err(invalid(
            "only one of --url-file and --secret-file can read standard input",
        ));
    }
    let url = if args.email.is_empty() {
        prompt::secret("URL", "--url-file", url_file)?
    } else {
        Zeroizing::default()
    };
    let secret = match (&args.user, secret_file) {
        (None, None) => Zeroizing::default(),
        (Some(_), _) => prompt::secret("password", "--secret-file", secret_file)?,
        (None, Some(_)) => prompt::secret("token or key", "--secret-file", secret_file)?,
    };
    Ok(v1::PutChannelRequest {
        dry_run: true,
        ..put_request(args, &url, &secret)
    })
}

fn warn(name: &Name, warnings: &[&str]) {
    for warning in warnings {
        message!("warning: channel {name}: {warning}");
    }
}

fn report(name: &Name, outcome: &str, warnings: &[&str], args: ChangeArgs) -> Result<()> {
    let result = json!({"channel": name, "outcome": outcome, "dry_run": args.dry_run, "warnings": warnings});
    output::report_as(&result, args.output.output, || match args.output.output {
        Format::Name => format!("{name}\n"),
        _ if args.dry_run => format!("channel {name}: would be {outcome}\n"),
        _ => format!("channel {name}: {outcome}\n"),
    })
}
