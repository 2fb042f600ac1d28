//! Tests email delivery through a local SMTP server.

use super::{channel, hostile, message, receiver, receiver::Receiver};
use crate::{ChannelConfig, Message, Retry, send};
use std::fs;

fn config(receiver: &Receiver, extra_settings: &str) -> ChannelConfig {
    let server = receiver.address;
    channel(&format!(
        "email = {{ server = '{server}', tls = 'none', from = 'Höldfast <backup@example.com>', to = ['Ann <ann@example.com>', 'bob@example.org'] {extra_settings} }}"
    ))
}

#[tokio::test]
async fn a_mail_arrives_with_its_envelope_headers_and_body() {
    let mut receiver = receiver::smtp(&[]).await;
    let config = config(&receiver, "");
    send(&config, &message()).await.unwrap();
    let received = receiver.next().await;
    for command in [
        "EHLO example.com\r\n",
        "MAIL FROM:<backup@example.com>",
        "RCPT TO:<ann@example.com>",
        "RCPT TO:<bob@example.org>",
        "QUIT",
    ] {
        assert!(received.head.contains(command), "{}", received.head);
    }
    let (head, text) = received.body.split_once("\r\n\r\n").unwrap();
    for header in [
        "Subject: [prod] web1/uploads: backup failed: disk full\r\n",
        "To: Ann <ann@example.com>, bob@example.org\r\n",
        "Auto-Submitted: auto-generated\r\n",
        "Content-Type: text/plain; charset=utf-8\r\n",
        "Date: ",
    ] {
        assert!(head.contains(header), "{head}");
    }
    assert!(text.contains("web1/uploads: backup failed"), "{text}");
    // The message ID identifies the content, so a different message gets a different ID.
    let id = |mail: &str| {
        mail.lines()
            .find(|line| line.starts_with("Message-ID: <"))
            .unwrap()
            .to_owned()
    };
    assert!(id(head).ends_with("@example.com>"));
    send(&config, &Message::default()).await.unwrap();
    assert_ne!(id(&receiver.next().await.body), id(head));
}

#[tokio::test]
async fn message_text_cannot_inject_headers_or_commands() {
    let mut receiver = receiver::smtp(&[]).await;
    let mut message = hostile();
    message.cluster = "a\r\nBcc: x@example.org\r\n\r\n.\r\nQUIT\r\n".into();
    message.report = Some("x\r\n.\r\nMAIL FROM:<x@example.org>\r\n".into());
    send(&config(&receiver, ""), &message).await.unwrap();
    let received = receiver.next().await;
    let (head, _) = received.body.split_once("\r\n\r\n").unwrap();
    assert!(!head.lines().any(|line| line.starts_with("Bcc")), "{head}");
    assert_eq!(received.head.matches("MAIL FROM").count(), 1, "{}", received.head);
}

#[tokio::test]
async fn a_rejected_recipient_does_not_block_the_others() {
    let reject_one = &[("RCPT TO:<ann", "550 5.1.1 no such user")];
    let mut receiver = receiver::smtp(reject_one).await;
    let error = send(&config(&receiver, ""), &message()).await.unwrap_err();
    assert_eq!(error.retry(), Retry::Never);
    let text = error.to_string();
    assert!(
        text.contains("ann@example.com; all other recipients were accepted") && text.contains("no such user"),
        "{text}"
    );
    assert!(receiver.next().await.body.contains("web1/uploads"));

    let defer_all = &[("RCPT", "451 4.7.1 greylisted")];
    let mut receiver = receiver::smtp(defer_all).await;
    let error = send(&config(&receiver, ""), &message()).await.unwrap_err();
    assert!(
        error.retry() == Retry::Soon && error.to_string().contains("and 1 more"),
        "{error}"
    );
    assert_eq!(receiver.next().await.body, "");
}

#[tokio::test]
async fn smtp_errors_give_a_hint_and_hide_the_password() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("password");
    fs::write(&file, "hidden word \r\n").unwrap();
    let login = format!(", user = 'u', password_file = {file:?}");
    // The server echoes the password, both in plain text and as the base64 of `\0u\0hidden word\x20`.
    let echo = &[(
        "AUTH",
        "535 5.7.8 cannot take AHUAaGlkZGVuIHdvcmQg or hidden word ",
    )];
    let receiver = receiver::smtp(echo).await;
    let error = send(&config(&receiver, &login), &message()).await.unwrap_err();
    let text = format!("{error} {error:?}");
    assert!(
        text.contains("app password") && !text.contains("hidden") && !text.contains("AHUA"),
        "{text}"
    );
    assert_eq!(error.retry(), Retry::Never);

    for (answers, retry, expected) in [
        (
            &[("EHLO", "250 test")],
            Retry::Never,
            "does not support password authentication",
        ),
        (&[("AUTH", "454 4.7.0 later")], Retry::Soon, "later"),
        (
            &[("MAIL", "553 5.7.1 not yours")],
            Retry::Never,
            "sender backup@example.com",
        ),
        (&[("DATA", "554 5.7.1 spam")], Retry::Never, "spam"),
        (&[(".", "452 4.3.1 full")], Retry::Soon, "full"),
    ] as [(&'static [_], _, _); 5]
    {
        let receiver = receiver::smtp(answers).await;
        let error = send(&config(&receiver, &login), &message()).await.unwrap_err();
        assert!(
            error.retry() == retry && error.to_string().contains(expected),
            "{answers:?}: {error}"
        );
    }
}

#[tokio::test]
async fn a_deferred_recipient_can_be_retried_alone() {
    let greylisting = receiver::smtp(&[("RCPT TO:<ann", "450 4.2.0 try later")]).await;
    let error = send(&config(&greylisting, ""), &message()).await.unwrap_err();
    assert!(error.has_reached_some());
    assert_eq!(error.deferred(), ["ann@example.com"]);

    let mut receiver = receiver::smtp(&[]).await;
    let retry = config(&receiver, "").for_recipients(error.deferred());
    send(&retry, &message()).await.unwrap();
    let head = receiver.next().await.head;
    assert!(
        head.matches("RCPT TO").count() == 1 && head.contains("RCPT TO:<ann"),
        "{head}"
    );
}
