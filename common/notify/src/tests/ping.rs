//! Tests ping channels against stand-ins for healthchecks.io and Uptime Kuma.

use super::{channel, message, receiver};
use crate::{ChannelConfig, Message, Retry, ping, send};

fn config(url: &str) -> ChannelConfig {
    let config = channel(&format!("ping = {{ url = '{url}' }}"));
    assert!(config.is_ping());
    config
}

#[tokio::test]
async fn healthchecks_receives_success_and_failure() {
    let mut receiver = receiver::http("200 OK", "OK").await;
    let config = config(&receiver.url("/5bf66975?rid=1"));
    ping(&config, Ok(())).await.unwrap();
    assert!(receiver.next().await.head.starts_with("GET /5bf66975?rid=1 "));
    ping(&config, Err("wörse\nthan")).await.unwrap();
    let received = receiver.next().await;
    assert!(
        received.head.starts_with("POST /5bf66975/fail?rid=1 "),
        "{}",
        received.head
    );
    assert_eq!(received.body, "wörse\nthan");
    // `send` produces the same requests from a message.
    send(&config, &message()).await.unwrap();
    let received = receiver.next().await;
    assert!(
        received.head.contains("/fail") && received.body.contains("Next step: free some space"),
        "{received:?}"
    );
    send(&config, &Message::default()).await.unwrap();
    assert!(receiver.next().await.head.starts_with("GET /5bf66975?"));
}

#[tokio::test]
async fn uptime_kuma_receives_success_and_failure() {
    let mut receiver = receiver::http("200 OK", "{\"ok\":true}").await;
    let config = config(&receiver.url("/api/push/abc?status=up&msg=OK&ping="));
    ping(&config, Ok(())).await.unwrap();
    assert!(
        receiver
            .next()
            .await
            .head
            .starts_with("GET /api/push/abc?status=up&msg=OK&ping= ")
    );
    ping(&config, Err(&format!("a&b=c {}", "ö".repeat(5000))))
        .await
        .unwrap();
    let received = receiver.next().await;
    assert!(
        received
            .head
            .starts_with("GET /api/push/abc?status=down&msg=a%26b%3Dc+%C3%B6"),
        "{}",
        received.head
    );
    assert!(received.head.len() < 8000);
}

#[tokio::test]
async fn a_ping_that_the_service_ignores_is_an_error() {
    for (text, is_final) in [("OK (not found)", true), ("OK (rate limited)", false)] {
        let receiver = receiver::http("200 OK", text).await;
        let error = ping(&config(&receiver.url("/x")), Ok(())).await.unwrap_err();
        assert_eq!(error.retry() == Retry::Never, is_final, "{error}");
    }
    let other = channel("program = ['/bin/true']");
    assert!(!other.is_ping() && ping(&other, Ok(())).await.is_err());
}
