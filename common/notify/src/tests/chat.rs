//! Tests each chat service's payload format, size limits and escaping of untrusted text.

use super::{hostile, message, oversized};
use crate::{Message, chat};
use serde_json::{Value, json};

fn with_report() -> Message {
    Message {
        report: Some("a  b".into()),
        ..message()
    }
}

fn utf16_len(text: &Value) -> usize {
    text.as_str().unwrap().encode_utf16().count()
}

#[test]
fn slack() {
    let body = chat::slack(&with_report());
    let text = body["text"].as_str().unwrap();
    assert!(
        text.starts_with("[prod] web1/uploads: backup failed: disk full\n• web1/uploads: "),
        "{text}"
    );
    assert_eq!(body["mrkdwn"], false);
    assert_eq!(body["attachments"][0]["text"], "```\na  b\n```");
    assert_eq!(chat::slack(&message())["attachments"], Value::Null);

    let body = chat::slack(&hostile());
    let (text, report) = (
        body["text"].as_str().unwrap(),
        body["attachments"][0]["text"].as_str().unwrap(),
    );
    for text in [text, report] {
        assert!(
            !text.contains(['<', '>']) && !text.contains("@everyone"),
            "{text}"
        );
        assert!(text.contains("x@example.org"), "{text}");
        assert!(
            text.contains("&lt;!channel&gt;") && text.contains("&amp;amp;"),
            "{text}"
        );
    }
    assert_eq!(report.matches("```").count(), 2, "{report}");
    assert!(utf16_len(&chat::slack(&oversized())["text"]) <= 4000);
}

#[test]
fn discord() {
    let body = chat::discord(&with_report());
    assert_eq!(body["content"], "[prod] web1/uploads: backup failed: disk full");
    assert_eq!(body["allowed_mentions"], json!({ "parse": [] }));
    let text = body["embeds"][0]["description"].as_str().unwrap();
    assert!(
        text.starts_with("• web1/uploads") && text.ends_with("```\na  b\n```"),
        "{text}"
    );
    assert!(body["embeds"][0]["color"].is_u64());

    let body = chat::discord(&hostile());
    let text = body["embeds"][0]["description"].as_str().unwrap();
    for markup in [
        "\\<@U1\\>",
        "\\*b\\*",
        "\\_i\\_",
        "\\~s\\~",
        "\\`c\\`",
        "[a]\u{2060}(http",
    ] {
        assert!(text.contains(markup), "{markup}: {text}");
    }
    assert_eq!(text.matches("```").count(), 2, "{text}");
    let body = chat::discord(&oversized());
    assert!(utf16_len(&body["embeds"][0]["description"]) <= 4096 && utf16_len(&body["content"]) <= 2000);
    assert_eq!(chat::discord(&Message::default())["embeds"], Value::Null);
}

#[test]
fn telegram() {
    let entity_text = |body: &Value, entity: usize| {
        let at = |name| usize::try_from(body["entities"][entity][name].as_u64().unwrap()).unwrap();
        let text: Vec<u16> = body["text"].as_str().unwrap().encode_utf16().collect();
        String::from_utf16(&text[at("offset")..at("offset") + at("length")]).unwrap()
    };
    let mut message = with_report();
    message.cluster = "🙂".into();
    let body = chat::telegram(&message, "-100");
    assert_eq!(body["chat_id"], "-100");
    assert_eq!(body["parse_mode"], Value::Null);
    assert_eq!(body["link_preview_options"]["is_disabled"], true);
    assert_eq!(
        entity_text(&body, 0),
        "[🙂] web1/uploads: backup failed: disk full"
    );
    assert_eq!(
        (&body["entities"][1]["type"], entity_text(&body, 1)),
        (&json!("pre"), "a  b".to_owned())
    );

    let body = chat::telegram(&hostile(), "@ops");
    assert!(!body["text"].as_str().unwrap().contains("@everyone"));
    let body = chat::telegram(&oversized(), "-100");
    assert!(
        (3500..=4096).contains(&utf16_len(&body["text"])),
        "{}",
        utf16_len(&body["text"])
    );
    assert!(entity_text(&body, 1).ends_with('…'));
}

#[test]
fn teams() {
    let body = chat::teams(&with_report());
    assert_eq!(body["type"], "message");
    let attachment = &body["attachments"][0];
    assert_eq!(
        attachment["contentType"],
        "application/vnd.microsoft.card.adaptive"
    );
    assert_eq!(attachment["content"]["type"], "AdaptiveCard");
    let blocks = attachment["content"]["body"].as_array().unwrap();
    assert_eq!(blocks.len(), 4, "subject, problem, remedy, report");
    assert_eq!(
        blocks[0]["inlines"][0]["text"],
        "[prod] web1/uploads: backup failed: disk full"
    );
    assert_eq!(blocks[3]["inlines"][0]["text"], "a\u{a0} b");

    // Teams interprets markup only in a `TextBlock`.
    let body = chat::teams(&hostile());
    let blocks = body["attachments"][0]["content"]["body"].as_array().unwrap();
    assert!(blocks.iter().all(|block| block["type"] == "RichTextBlock"));
    let length = chat::teams(&oversized()).to_string().len();
    assert!((15_000..=21_000).contains(&length), "{length}");
}

#[test]
fn ntfy() {
    let body = chat::ntfy(&with_report(), "backups");
    assert_eq!(body["topic"], "backups");
    assert_eq!(body["title"], "[prod] web1/uploads: backup failed: disk full");
    assert!(
        body["message"]
            .as_str()
            .unwrap()
            .ends_with("free some space\n\na  b")
    );
    assert_eq!(
        (&body["priority"], &body["tags"]),
        (&json!(4), &json!(["warning"]))
    );
    let body = chat::ntfy(&oversized(), "backups");
    assert!((3000..=4096).contains(&body["message"].as_str().unwrap().len()));
    assert!(body.to_string().len() <= 2 * 4096);
}
