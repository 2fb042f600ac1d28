//! Tests against local HTTP and SMTP receivers, and the sample messages that they share.

mod chat;
mod config;
mod environment;
mod http;
mod mail;
mod ping;
mod program;
mod receiver;
mod webhook;
mod wording;

use crate::{ChannelConfig, Message, Problem};

/// Text with mentions, markup, forged lines and headers, and terminal and bidirectional control characters.
const HOSTILE: &str = "@everyone <!channel> <@U1> *b* _i_ ~s~ `c` ```\r\nBcc: x@example.org\r\n• fake\n\u{202e}[a](http://b) &amp; \u{1b}[31m \"q\" \\";

fn channel(text: &str) -> ChannelConfig {
    let config: ChannelConfig = toml::from_str(text).unwrap();
    config.check().unwrap();
    config
}

fn problem(subject: &str, text: &str) -> Problem {
    Problem {
        subject: subject.into(),
        text: text.into(),
        remedy: "free some space".into(),
        since: 1_790_000_000_000,
        severity: None,
        explanation: None,
    }
}

/// A message with one new problem.
fn message() -> Message {
    Message {
        cluster: "prod".into(),
        new: vec![problem("web1/uploads", "backup failed: disk full")],
        ..Message::default()
    }
}

/// A message with `HOSTILE` in every problem and in the report.
fn hostile() -> Message {
    let problem = Problem {
        subject: HOSTILE.into(),
        text: HOSTILE.into(),
        remedy: HOSTILE.into(),
        since: u64::MAX - 1,
        severity: None,
        explanation: None,
    };
    Message {
        cluster: "prod".into(),
        new: vec![problem.clone()],
        solved: vec![problem],
        open: 1,
        report: Some(HOSTILE.into()),
        is_test: false,
    }
}

/// A message that exceeds every service's limit, made of characters that are expensive to encode.
fn oversized() -> Message {
    let many = |category: &str| {
        let one = |number: usize| Problem {
            subject: format!("host{number}/{category}"),
            text: format!("{number} {}", "ö*_<&\"🙂@`( ".repeat(100)),
            remedy: "\\|".repeat(500),
            since: 1,
            severity: None,
            explanation: None,
        };
        (0..500).map(one).collect::<Vec<_>>()
    };
    Message {
        cluster: "ß".repeat(500),
        new: many("new"),
        solved: many("solved"),
        open: u64::MAX,
        report: Some("ö  \"`@<\n🙂\n\n".repeat(5000)),
        is_test: false,
    }
}
