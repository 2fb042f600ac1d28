//! Tests delivery to an external program.

use super::{channel, hostile, message};
use crate::{ChannelConfig, Retry, send};
use std::fs;

fn shell(script: &str) -> ChannelConfig {
    channel(&format!(
        "program = ['/bin/sh', '-c', '''{script}''', 'sh', '$(id) a b']"
    ))
}

#[tokio::test]
async fn a_program_receives_the_message_and_arguments_verbatim() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("out");
    let config = shell(&format!(
        "cat > {0}.part; echo >> {0}.part; echo \"$1\" >> {0}.part; mv {0}.part {0}",
        out.display()
    ));
    send(&config, &hostile()).await.unwrap();
    let text = fs::read_to_string(out).unwrap();
    let (json, argument) = text.split_once('\n').unwrap();
    assert_eq!(argument, "$(id) a b\n");
    let json: serde_json::Value = serde_json::from_str(json).unwrap();
    assert_eq!(json["new"][0]["text"], super::HOSTILE);
}

#[tokio::test]
async fn a_failure_reports_the_end_of_standard_error() {
    let error = send(&shell("seq 100000 >&2; echo no route >&2; exit 3"), &message())
        .await
        .unwrap_err();
    let text = error.to_string();
    assert!(
        text.ends_with("no route") && text.contains("exit status: 3") && text.len() < 1200,
        "{text}"
    );
    assert_eq!(error.retry(), Retry::Soon);
    let error = send(&channel("program = ['/no/such']"), &message())
        .await
        .unwrap_err();
    assert!(
        error.retry() == Retry::Never && error.to_string().contains("cannot start /no/such"),
        "{error}"
    );
}

#[tokio::test]
async fn unread_input_and_background_processes_do_not_block_delivery() {
    let mut long = message();
    long.report = Some("x".repeat(1 << 20));
    send(&shell("exit 0"), &long).await.unwrap();
    // The background process holds standard input and standard error open.
    send(&shell("sleep 5 <&0 & exit 0"), &long).await.unwrap();
}
