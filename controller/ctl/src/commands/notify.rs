//! The `notify` commands, and in particular `notify test`, which sends a test message to the channels.

pub(crate) mod stored;

use crate::{
    cli::NotifyCommand,
    cluster::Cluster,
    output::{self, Format, columns},
};
use holdfast_core::{Name, Result, fault::findings};
use holdfast_net::status::from_status;
use holdfast_proto::v1;
use serde::Serialize;

/// The result of testing one channel.
#[derive(Serialize)]
pub(crate) struct ChannelResult {
    channel: String,
    /// Whether the channel accepted the message.
    taken: bool,
    /// The reason why the delivery failed.
    error: Option<String>,
}

columns! {
    row: ChannelResult, list = "TestedChannelList", name = row.channel;
    let result = row
        .error
        .clone()
        .unwrap_or_else(|| "accepted; check that the message arrived".into());

    "CHANNEL" => row.channel,
    "RESULT" => result,
}

pub(crate) async fn run(cluster: &Cluster, command: NotifyCommand) -> Result<()> {
    match command {
        NotifyCommand::Add(args) => stored::add(cluster, &args).await,
        NotifyCommand::List { output } => stored::list(cluster, output.output).await,
        NotifyCommand::Remove { name, change } => stored::remove(cluster, &name, change).await,
        NotifyCommand::Test { channel, output } => test(cluster, channel.as_ref(), output.output).await,
    }
}

/// Sends a test message to one channel, or to all.
pub(crate) async fn send_tests(cluster: &Cluster, channel: Option<&Name>) -> Result<Vec<ChannelResult>> {
    let request = v1::TestChannelsRequest {
        channel: channel.map(ToString::to_string).unwrap_or_default(),
    };
    let response = cluster
        .control()
        .test_channels(request)
        .await
        .map_err(from_status)?
        .into_inner();
    let tested = response.channels.into_iter().map(|tested| ChannelResult {
        channel: tested.name,
        taken: tested.error.is_empty(),
        error: Some(tested.error).filter(|error| !error.is_empty()),
    });
    Ok(tested.collect())
}

async fn test(cluster: &Cluster, channel: Option<&Name>, format: Format) -> Result<()> {
    let tested = send_tests(cluster, channel).await?;
    output::print(&output::rows(&tested, format)?)?;
    match tested.iter().filter(|tested| !tested.taken).count() {
        0 => Ok(()),
        count => Err(findings(format!(
            "delivery failed for {count} of {}",
            output::count_of(tested.len(), "channel")
        ))),
    }
}
