//! Tests channel configuration: documented samples are valid, errors suggest a correction, and secrets are hidden.

use crate::ChannelConfig;
use std::collections::BTreeMap;

#[test]
fn documented_samples_are_valid() {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../deploy/examples/controller.toml"
    );
    let text = std::fs::read_to_string(path).unwrap();
    let (_, samples) = text.split_once("# [notify.").unwrap();
    let samples = format!("# [notify.{samples}");
    // Settings start with a key or a section's bracket. The other comment lines are explanations.
    let is_setting = |line: &&str| {
        let word = line.split([' ', '.']).next().unwrap_or_default();
        line.starts_with('[') || ["email", "webhook", "ping", "program"].contains(&word)
    };
    let lines = samples
        .lines()
        .filter_map(|line| line.strip_prefix("# "))
        .filter(is_setting);
    let samples = lines.collect::<Vec<_>>().join("\n");
    let samples: BTreeMap<String, BTreeMap<String, ChannelConfig>> = toml::from_str(&samples).unwrap();
    assert!(samples["notify"].len() >= 9, "{samples:?}");
    for (name, sample) in &samples["notify"] {
        assert_eq!(sample.check(), Ok(()), "{name}");
    }
}

#[test]
fn invalid_settings_are_reported_with_a_correction() {
    let email = |rest: &str| format!("email = {{ from = 'a@example.com', to = ['b@example.com'], {rest} }}");
    let webhook = |rest: &str| format!("webhook = {{ {rest} }}");
    for (text, expected) in [
        (String::new(), "one of email"),
        (
            "program = ['/bin/true']\nping = { url = 'https://a' }".into(),
            "more than one",
        ),
        ("program = []".into(), "empty"),
        ("program = ['tell']".into(), "absolute"),
        ("ping = {}".into(), "url or url_file"),
        ("ping = { url = 'hc-ping.com/secret-id' }".into(), "https://"),
        ("ping = { url = 'ftp://a/secret-id' }".into(), "https://"),
        ("ping = { url_file = 'ping.url' }".into(), "absolute"),
        (email("server = 'smtp://mail:25'"), "HOST:PORT"),
        (email("server = 'mail:70000'"), "HOST:PORT"),
        (email("server = 'mail', user = 'u'"), "password_file"),
        (email("server = 'mail', password_file = '/p'"), "email.user"),
        (
            email("server = 'mail', user = 'u', password_file = 'p'"),
            "absolute",
        ),
        (
            email("server = 'mail', user = 'u', password_file = '/p', tls = 'none'"),
            "sent unencrypted",
        ),
        (
            "email = { server = 'mail', from = 'a@b', to = [] }".into(),
            "0 addresses",
        ),
        (
            "email = { server = 'mail', from = 'a@b', to = ['ops'] }".into(),
            "\"ops\"",
        ),
        (
            "email = { server = 'mail', from = 'a@büro.example', to = ['a@b'] }".into(),
            "xn--",
        ),
        (
            webhook("style = 'slack', url = 'https://a', chat = 'x'"),
            "telegram",
        ),
        (
            webhook("style = 'slack', url = 'https://a', token_file = '/t'"),
            "ntfy",
        ),
        (
            webhook("style = 'slack', url = 'https://a', secret_file = '/t'"),
            "generic",
        ),
        (
            webhook("style = 'telegram', url = 'https://api.telegram.org/bot1:secret-id'"),
            "chat",
        ),
        (
            webhook("style = 'telegram', chat = 5, url = 'https://api.telegram.org/1:secret-id'"),
            "botTOKEN",
        ),
        (webhook("style = 'ntfy', url = 'https://ntfy.sh/'"), "TOPIC"),
        (
            webhook("style = 'teams', url = 'https://x.webhook.office.com/webhookb2/secret-id'"),
            "workflow",
        ),
    ] {
        let config: ChannelConfig = toml::from_str(&text).unwrap_or_else(|error| panic!("{text}: {error}"));
        let message = config.check().unwrap_err();
        assert!(
            message.contains(expected) && !message.contains("secret-id"),
            "{text}: {message}"
        );
    }
    for unknown in [
        "mail = {}",
        "ping = { uri = 'https://a' }",
        "webhook = { style = 'irc', url = 'https://a' }",
    ] {
        assert!(toml::from_str::<ChannelConfig>(unknown).is_err(), "{unknown}");
    }
}

#[test]
fn a_bare_url_is_rejected_with_the_expected_syntax() {
    let error = toml::from_str::<ChannelConfig>("ping = 'https://a'").unwrap_err();
    assert!(
        error
            .message()
            .ends_with("expected { url_file = \"/path\" } or { url = \"https://…\" }"),
        "{error}"
    );
}

#[test]
fn secrets_are_not_shown() {
    for text in [
        "webhook = { style = 'telegram', chat = -100, url = 'https://api.telegram.org/bot1:hidden' }",
        "ping = { url = 'https://hc-ping.com/hidden' }",
        "program = ['/bin/tell', '--token=hidden']",
    ] {
        let config: ChannelConfig = toml::from_str(text).unwrap();
        assert_eq!(config.check(), Ok(()));
        assert!(!format!("{config:?}").contains("hidden"), "{config:?}");
    }
}
