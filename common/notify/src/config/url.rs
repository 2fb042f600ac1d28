//! Validates the URLs of webhooks and pings.

use crate::config::Style;
use reqwest::Url;

/// Parses and validates a URL. Errors do not quote it.
pub(crate) fn parse_url(text: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|error| format!("not a valid URL ({error}); use https://…"))?;
    match url.scheme() {
        "http" | "https" if url.has_host() => Ok(url),
        _ => Err("the URL must start with https:// or http://".into()),
    }
}

/// Returns the URL to which messages of this style are posted.
pub(crate) fn target(style: Style, text: &str) -> Result<Url, String> {
    let mut url = parse_url(text)?;
    match style {
        Style::Telegram => {
            let path = url.path().trim_end_matches('/').to_owned();
            let bot = path.strip_suffix("/sendMessage").unwrap_or(&path);
            let is_bot = bot.rsplit('/').next().is_some_and(|name| name.starts_with("bot"));
            if !is_bot {
                return Err("the URL must be https://api.telegram.org/botTOKEN".into());
            }
            url.set_path(&format!("{bot}/sendMessage"));
        }
        Style::Discord => {
            // Without `wait=true`, Discord responds before it knows whether the message was saved.
            let other_params: Vec<_> = url
                .query_pairs()
                .into_owned()
                .filter(|(name, _)| name != "wait")
                .collect();
            url.query_pairs_mut()
                .clear()
                .extend_pairs(other_params)
                .append_pair("wait", "true");
        }
        Style::Teams
            if url
                .host_str()
                .is_some_and(|host| host.ends_with("webhook.office.com")) =>
        {
            return Err("Microsoft has retired these connectors; in Teams, create a \"When a Teams webhook request is \
                 received\" workflow and use its URL"
                .into());
        }
        Style::Ntfy => {
            topic(&url)?;
        }
        Style::Slack | Style::Teams | Style::Generic => {}
    }
    Ok(url)
}

/// Splits an ntfy URL into the server's root and the topic, which is the last path component.
pub(crate) fn topic(url: &Url) -> Result<(Url, String), String> {
    let path = url.path().trim_end_matches('/');
    let (root, topic) = path.rsplit_once('/').unwrap_or_default();
    if topic.is_empty() {
        return Err("the URL must end with the topic, as in https://ntfy.sh/TOPIC".into());
    }
    let (topic, mut url) = (topic.to_owned(), url.clone());
    url.set_path(&format!("{root}/"));
    Ok((url, topic))
}
