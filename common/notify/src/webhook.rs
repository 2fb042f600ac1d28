//! Sends messages to chat and generic webhooks: derives the target URL, and authenticates or signs the request.

use crate::{
    chat,
    config::{
        Style, Webhook,
        url::{target, topic},
    },
    error::SendError,
    http::Request,
    message::Message,
    secret::{Redactor, Secret},
    wording,
};
use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use reqwest::Url;
use zeroize::Zeroizing;

const JSON: &str = "application/json";

/// Hints for ambiguous HTTP statuses, from each service's documentation (Telegram:
/// core.telegram.org/bots/api#making-requests).
const TELEGRAM_HINTS: &[(u16, &str)] = &[
    (
        400,
        "set `chat` to the chat ID or a channel's @name; the bot must be a member of the chat or have received a \
         message from it",
    ),
    (
        401,
        "the URL must be https://api.telegram.org/botTOKEN, with the token from @BotFather",
    ),
    (403, "the bot was removed or blocked; add it to the chat again"),
    (
        404,
        "the URL must be https://api.telegram.org/botTOKEN, with the token from @BotFather",
    ),
];
const NTFY_HINTS: &[(u16, &str)] = &[
    (
        401,
        "this topic needs an access token; store it in a file and set token_file or --secret-file",
    ),
    (403, "this user or token is not allowed to publish to the topic"),
];

pub(crate) async fn send(config: &Webhook, message: &Message) -> Result<(), SendError> {
    let text = config.address().load().await?;
    let invalid_url = |reason| SendError::never(format!("url: {reason}"));
    let url = target(config.style, text.expose()).map_err(invalid_url)?;
    let chat = config.chat.as_deref().unwrap_or_default();
    let secret = match config.token_file.as_ref().or(config.secret_file.as_ref()) {
        Some(file) => Some(Secret::read_word(file).await?),
        None => config.secret.clone(),
    };
    let request = match config.style {
        Style::Slack => post(url, &chat::slack(message)),
        Style::Discord => post(url, &chat::discord(message)),
        Style::Teams => post(url, &chat::teams(message)),
        Style::Telegram => Request {
            hints: TELEGRAM_HINTS,
            ..post(url, &chat::telegram(message, chat))
        },
        Style::Ntfy => {
            let (root, topic) = topic(&url).map_err(invalid_url)?;
            let mut redactor = Redactor::default();
            // The topic is a secret, because anyone who knows its name can read its messages.
            redactor.add(&topic);
            let mut headers = Vec::new();
            if let Some(token) = &secret {
                redactor.add(token.expose());
                headers.push(("authorization", format!("Bearer {}", token.expose())));
            }
            Request {
                headers,
                redactor,
                hints: NTFY_HINTS,
                ..post(root, &chat::ntfy(message, &topic))
            }
        }
        Style::Generic => {
            let body = message.document(&wording::subject(message));
            let headers = match &secret {
                Some(secret) => signature_headers(secret, &message.id(), &body)?,
                None => Vec::new(),
            };
            Request {
                headers,
                ..Request::new(url, Some((JSON, body)))
            }
        }
    };
    request.send().await.map(drop)
}

fn post(url: Url, body: &serde_json::Value) -> Request {
    Request::new(url, Some((JSON, body.to_string().into_bytes())))
}

/// Returns the headers that let a receiver verify the sender and the time and detect duplicates, as specified by
/// github.com/standard-webhooks/standard-webhooks. The key is the secret's text, or the decoded base64 after a `whsec_`
/// prefix.
fn signature_headers(
    secret: &Secret,
    id: &str,
    body: &[u8],
) -> Result<Vec<(&'static str, String)>, SendError> {
    let key = match secret.expose().strip_prefix("whsec_") {
        Some(encoded) => Zeroizing::new(BASE64.decode(encoded).map_err(|_| {
            SendError::never("secret_file: the text after whsec_ is not valid base64")
                .hint("copy the secret again")
        })?),
        None => Zeroizing::new(secret.expose().as_bytes().to_vec()),
    };
    let id = format!("msg_{id}");
    let time = (holdfast_core::unix_millis(holdfast_core::now()) / 1000).to_string();
    let signature = format!("v1,{}", sign(&key, &id, &time, body));
    Ok(vec![
        ("webhook-id", id),
        ("webhook-timestamp", time),
        ("webhook-signature", signature),
    ])
}

/// HMAC-SHA256 over `ID.TIME.BODY`, in base64.
pub(crate) fn sign(key: &[u8], id: &str, time: &str, body: &[u8]) -> String {
    let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    mac.update(format!("{id}.{time}.").as_bytes());
    mac.update(body);
    BASE64.encode(mac.sign())
}
