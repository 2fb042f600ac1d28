//! Tests how HTTP errors, redirects and network failures are reported to the caller.

use super::{channel, message, receiver};
use crate::{Retry, SendError, send, send_with_timeout};
use std::time::Duration;
use tokio::net::TcpListener;

const PATH: &str = "/services/T00000000/hidden-token";

/// Sends a message to a webhook at `url`, and returns the error after checking that it contains no secret.
async fn error(url: &str) -> SendError {
    let config = channel(&format!(
        "webhook = {{ style = 'slack', url = '{url}?sig=hidden-too' }}"
    ));
    let error = send(&config, &message()).await.unwrap_err();
    assert!(!format!("{error} {error:?}").contains("hidden"), "{error:?}");
    error
}

#[tokio::test]
async fn the_http_status_determines_the_retry_advice() {
    let minute = Retry::After(Duration::from_secs(60));
    for (status, text, retry, expected) in [
        (
            "500 Internal Server Error",
            "<html>hidden-token</html>",
            Retry::Soon,
            "500",
        ),
        ("503 Service Unavailable\r\nretry-after: 60", "", minute, "503"),
        (
            "429 Too Many Requests\r\nretry-after: 60",
            "{\"message\": \"slow down\"}",
            minute,
            "slow down",
        ),
        (
            "429 Too Many Requests\r\nretry-after: Mon, 1 Jan",
            "",
            Retry::Soon,
            "429",
        ),
        ("401 Unauthorized", "", Retry::Never, "get a new one"),
        (
            "404 Not Found",
            "no_service for hidden-token",
            Retry::Never,
            "no_service for (secret)",
        ),
        (
            "400 Bad Request",
            "{\"error\": {\"message\": \"bad\\u001b[2J card\"}}",
            Retry::Never,
            ": bad [2J card",
        ),
    ] {
        let receiver = receiver::http(status, text).await;
        let error = error(&receiver.url(PATH)).await;
        assert_eq!(error.retry(), retry, "{status}");
        assert!(
            error.to_string().contains(expected) && !error.to_string().contains("html"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn redirects_are_not_followed() {
    let mut other = receiver::http("200 OK", "").await;
    for status in ["302 Found", "307 Temporary Redirect"] {
        let status = format!("{status}\r\nlocation: {}", other.url("/hidden-login"));
        let receiver = receiver::http(&status, "").await;
        let error = error(&receiver.url(PATH)).await;
        assert_eq!(error.retry(), Retry::Never);
        assert!(
            error.to_string().contains("redirects to http://127.0.0.1;"),
            "{error}"
        );
    }
    assert!(other.received.try_recv().is_err());
}

#[tokio::test]
async fn unresponsive_and_unreachable_receivers_can_be_retried() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    for config in [
        format!("webhook = {{ style = 'slack', url = 'http://{address}{PATH}' }}"),
        format!(
            "email = {{ server = '{address}', tls = 'none', from = 'a@example.com', to = ['b@example.com'] }}"
        ),
        "program = ['/bin/sleep', '1000']".to_owned(),
    ] {
        let limit = Duration::from_millis(200);
        let error = send_with_timeout(limit, &channel(&config), &message())
            .await
            .unwrap_err();
        assert_eq!(error.retry(), Retry::Soon);
        assert!(error.to_string().contains("timed out after"), "{error}");
    }
    drop(listener);
    let error = error(&format!("http://{address}{PATH}")).await;
    assert_eq!(error.retry(), Retry::Soon);
    assert!(
        error
            .to_string()
            .contains("127.0.0.1 cannot be reached: Connection refused"),
        "{error}"
    );
}
