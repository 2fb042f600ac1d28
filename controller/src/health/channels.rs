//! Stored notification channels that receive no alerts.

use super::{Concern, kinds};
use crate::{error::Result, secrets::ChannelSource};

pub(super) fn unusable(channels: &ChannelSource) -> Result<Vec<Concern>> {
    let unusable = channels
        .list()?
        .into_iter()
        .filter(|channel| !channel.error.is_empty());
    let concerns = unusable.map(|channel| {
        let subject = format!("channel {}", channel.name);
        Concern::new(
            kinds::channel_unusable(&channel.name),
            subject.clone(),
            subject,
            format!("it receives no alerts: {}", channel.error),
        )
        .broken()
    });
    Ok(concerns.collect())
}
