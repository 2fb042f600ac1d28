//! Delivers the message of a `notify` step.

use holdfast_core::Name;
use holdfast_notify::{ChannelConfig, Message, Problem};
use holdfast_recovery::{NotifyStep, Run, StepOutcome};
use std::collections::BTreeMap;

/// Notification channels, by name.
pub(crate) type ChannelMap = BTreeMap<Name, ChannelConfig>;

/// Returns the channels that can receive the step's message, and one error text for each requested channel that cannot.
pub(super) fn channels(all: &ChannelMap, step: &NotifyStep) -> (ChannelMap, Vec<String>) {
    let mut usable = all.clone();
    usable.retain(|name, config| {
        !config.is_ping() && (step.channels.is_empty() || step.channels.contains(name))
    });
    let missing = step.channels.iter().filter(|name| !usable.contains_key(*name));
    let mut problems: Vec<String> = missing
        .map(|name| format!("there is no channel {name} that accepts messages"))
        .collect();
    if usable.is_empty() && problems.is_empty() {
        problems.push("there is no notification channel; add one with `holdfastctl notify add`".into());
    }
    (usable, problems)
}

/// Builds the message. A new leader builds an identical one, so that receivers can recognise a duplicate.
pub(super) fn message(cluster: String, run: &Run, step: &NotifyStep, started_at: u64) -> Message {
    let mut remedy = format!("holdfastctl plan show {}", run.id);
    if !run.plan.contacts.is_empty() {
        remedy = format!("{remedy}; contacts: {}", run.plan.contacts.join("; "));
    }
    let notice = Problem {
        subject: format!("plan {}", run.plan.name),
        text: step.message.clone(),
        remedy,
        since: started_at,
        severity: None,
        explanation: None,
    };
    Message {
        cluster,
        new: vec![notice],
        ..Message::default()
    }
}

/// Makes one delivery attempt on each channel.
pub(super) async fn send(channels: ChannelMap, mut problems: Vec<String>, message: Message) -> StepOutcome {
    let sends = channels
        .values()
        .map(|config| holdfast_notify::send(config, &message));
    let mut reached = Vec::new();
    for (name, sent) in channels.keys().zip(futures::future::join_all(sends).await) {
        match sent {
            Ok(()) => reached.push(name.as_str()),
            Err(error) => problems.push(format!("channel {name}: {error}")),
        }
    }
    if problems.is_empty() {
        StepOutcome::Succeeded(format!("sent to {}", reached.join(", ")))
    } else {
        StepOutcome::Failed(problems.join("; "))
    }
}
