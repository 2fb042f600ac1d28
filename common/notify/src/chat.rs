//! Builds the JSON payload for each chat service, escaping untrusted text so that it cannot become markup or a mention.
//!
//! Each service limits the length of a message. Each builder therefore has a `cost` function, which gives the size of
//! a character after escaping, and the text is truncated to fit.

use crate::{
    message::Message,
    wording::{RenderedMessage, TextBudget},
};
use serde_json::{Value, json};

/// Maximum number of affected objects, such as sources, that are listed for a problem that they share.
const SUBJECTS_MAX: usize = 5;

/// Slack recommends at most 4 000 characters in `text` and truncates at 40 000:
/// docs.slack.dev/reference/methods/chat.postMessage.
const SLACK_TEXT_MAX: usize = 3_800;

/// Discord allows 4 096 characters in an embed's description and 6 000 in all embeds:
/// docs.discord.com/developers/resources/message#embed-limits.
const DISCORD_TEXT_MAX: usize = 4_000;

/// Telegram allows 4 096 characters: core.telegram.org/bots/api#sendmessage. Lengths are counted in UTF-16 units, like
/// Telegram's offsets. The remainder is reserved for the subject.
const TELEGRAM_TEXT_MAX: usize = 3_700;

/// Teams documents a limit of 28 KB, but some users report failures at 21 KB:
/// learn.microsoft.com/microsoftteams/platform/webhooks-and-connectors/how-to/add-incoming-webhook.
const TEAMS_TEXT_MAX: usize = 18_000;
/// Bytes of JSON that each line of a Teams card needs in addition to its text.
const TEAMS_LINE_OVERHEAD: usize = 120;

/// ntfy turns a message over 4 096 bytes into an attachment, and accepts twice that as JSON:
/// docs.ntfy.sh/publish/#limitations.
const NTFY_TEXT_MAX: usize = 3_800;

/// The number of bytes that a character takes in a JSON string.
fn json_bytes(char: char) -> usize {
    match char {
        '"' | '\\' | '\n' => 2,
        char => char.len_utf8(),
    }
}

/// An invisible character that is inserted to break up markup and mentions.
const WORD_JOINER: char = '\u{2060}';

/// Breaks up each `@name` so that it does not mention anyone. Telegram and Slack-compatible servers (Mattermost) detect
/// mentions even in plain text. Addresses such as `user@host` are not mentions and are left intact, so that they can be
/// copied.
fn without_mentions(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    let mut follows_word = false;
    for char in text.chars() {
        safe.push(char);
        if char == '@' && !follows_word {
            safe.push(WORD_JOINER);
        }
        follows_word = char.is_alphanumeric() || char == '_';
    }
    safe
}

/// Wraps text in a triple-backtick code fence that the text itself cannot close.
fn fenced(text: &str) -> String {
    format!("```\n{}\n```", text.replace('`', &format!("`{WORD_JOINER}")))
}

/// Builds a Slack payload, `{"text": …}`: docs.slack.dev/messaging/sending-messages-using-incoming-webhooks.
///
/// Markup (`mrkdwn`) is off, and `&`, `<` and `>` are escaped, or `<!channel>` would notify everyone
/// (docs.slack.dev/messaging/formatting-message-text). A report is sent as an attachment, which keeps its columns
/// aligned.
pub(crate) fn slack(message: &Message) -> Value {
    let cost = |char: char| match char {
        '&' => 5,
        '<' | '>' => 4,
        '@' | '`' => 2,
        _ => 1,
    };
    let escape = |text: &str| {
        let text = without_mentions(text).replace('&', "&amp;");
        text.replace('<', "&lt;").replace('>', "&gt;")
    };
    let rendered = RenderedMessage::new(message, budget(SLACK_TEXT_MAX, cost));
    let text = format!("{}\n{}", rendered.subject, rendered.body);
    let mut body = json!({ "text": escape(text.trim_end()), "mrkdwn": false });
    if !rendered.report.is_empty() {
        body["attachments"] = json!([{
            "text": escape(&fenced(&rendered.report)),
            "mrkdwn_in": ["text"],
        }]);
    }
    body
}

/// Builds a Discord payload: docs.discord.com/developers/resources/webhook#execute-webhook.
///
/// The subject is the `content`, which phones display, and the rest is an embed. `allowed_mentions` disables all
/// mentions, and markup characters are escaped with a backslash.
pub(crate) fn discord(message: &Message) -> Value {
    fn is_markup(char: char) -> bool {
        matches!(char, '\\' | '`' | '*' | '_' | '~' | '|' | '<' | '>')
    }
    let cost = |char: char| char.len_utf16() + usize::from(is_markup(char) || char == '(');
    // Markup that applies only at the start of a line needs no escaping, because every line starts with our own text.
    let escape = |text: &str| {
        let mut safe = String::with_capacity(text.len());
        for char in text.chars() {
            if is_markup(char) {
                safe.push('\\');
            }
            safe.push(char);
        }
        // Break up masked links, `[text](url)`.
        safe.replace("](", &format!("]{WORD_JOINER}("))
    };
    let rendered = RenderedMessage::new(message, budget(DISCORD_TEXT_MAX, cost));
    let mut description = escape(&rendered.body);
    if !rendered.report.is_empty() {
        description = format!("{description}\n{}", fenced(&rendered.report));
    }
    const RED: u32 = 0x00d9_3025;
    const GREEN: u32 = 0x001e_8e3e;
    let is_healthy = message.new.is_empty() && message.open == 0;
    let mut body = json!({ "content": escape(&rendered.subject), "allowed_mentions": { "parse": [] } });
    if !description.trim().is_empty() {
        let color = if is_healthy { GREEN } else { RED };
        body["embeds"] = json!([{ "description": description.trim(), "color": color }]);
    }
    body
}

/// Builds a Telegram payload: core.telegram.org/bots/api#sendmessage. The text is plain, and `entities` mark the bold
/// and preformatted ranges, so nothing needs escaping.
pub(crate) fn telegram(message: &Message, chat: &str) -> Value {
    let utf16_len = |text: &str| text.encode_utf16().count();
    let cost = |char: char| char.len_utf16() + usize::from(char == '@');
    let rendered = RenderedMessage::new(message, budget(TELEGRAM_TEXT_MAX, cost));
    let mut text = without_mentions(&rendered.subject);
    let mut entities = vec![json!({ "type": "bold", "offset": 0, "length": utf16_len(&text) })];
    if !rendered.body.is_empty() {
        text = format!("{text}\n\n{}", without_mentions(&rendered.body));
    }
    if !rendered.report.is_empty() {
        text.push_str("\n\n");
        let report = without_mentions(&rendered.report);
        entities.push(json!({ "type": "pre", "offset": utf16_len(&text), "length": utf16_len(&report) }));
        text.push_str(&report);
    }
    json!({
        "chat_id": chat,
        "text": text,
        "entities": entities,
        "link_preview_options": { "is_disabled": true },
    })
}

/// Builds an Adaptive Card for the workflow "When a Teams webhook request is received", which replaced the old
/// connectors.
///
/// Each line is a separate block with a `TextRun`, because Teams interprets Markdown in a `TextBlock` but not in a
/// `TextRun` (learn.microsoft.com/microsoftteams/platform/task-modules-and-cards/cards/cards-format).
pub(crate) fn teams(message: &Message) -> Value {
    let cost = |char: char| match char {
        '\n' => TEAMS_LINE_OVERHEAD,
        ' ' => 2,
        char => json_bytes(char),
    };
    let block = |run: Value| json!({ "type": "RichTextBlock", "spacing": "None", "inlines": [run] });
    let rendered = RenderedMessage::new(message, budget(TEAMS_TEXT_MAX, cost));
    let mut blocks = vec![block(
        json!({ "type": "TextRun", "text": rendered.subject, "weight": "Bolder" }),
    )];
    let body = rendered.body.lines().filter(|line| !line.is_empty());
    blocks.extend(body.map(|line| block(json!({ "type": "TextRun", "text": line }))));
    blocks.extend(rendered.report.lines().map(|line| {
        // Teams collapses consecutive spaces, and a block must not be empty.
        let line = match line {
            "" => "\u{a0}".to_owned(),
            line => line.replace("  ", "\u{a0} "),
        };
        block(json!({ "type": "TextRun", "text": line, "fontType": "Monospace" }))
    }));
    json!({
        "type": "message",
        "attachments": [{
            "contentType": "application/vnd.microsoft.card.adaptive",
            "contentUrl": null,
            "content": {
                "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
                "type": "AdaptiveCard",
                "version": "1.4",
                "body": blocks,
                "msteams": { "width": "Full" },
            },
        }],
    })
}

/// Builds an ntfy payload, which is posted to the server's root: docs.ntfy.sh/publish/#publish-as-json. JSON is used
/// because a title in an HTTP header cannot hold arbitrary text.
pub(crate) fn ntfy(message: &Message, topic: &str) -> Value {
    const HIGH_PRIORITY: u8 = 4;
    const DEFAULT_PRIORITY: u8 = 3;
    let rendered = RenderedMessage::new(message, budget(NTFY_TEXT_MAX, json_bytes));
    let has_new_problems = !message.new.is_empty();
    let tags: &[&str] = match (has_new_problems, message.solved.is_empty()) {
        (true, _) => &["warning"],
        (false, false) => &["white_check_mark"],
        (false, true) => &[],
    };
    json!({
        "topic": topic,
        "title": rendered.subject,
        "message": rendered.text(),
        "priority": if has_new_problems { HIGH_PRIORITY } else { DEFAULT_PRIORITY },
        "tags": tags,
    })
}

/// A limit of `max` on the text, where `cost` is the size of a character after the service's escaping and encoding.
fn budget(max: usize, cost: fn(char) -> usize) -> TextBudget {
    TextBudget {
        max,
        cost,
        subjects_max: SUBJECTS_MAX,
    }
}
