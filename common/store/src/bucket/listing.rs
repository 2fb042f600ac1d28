//! One page of a bucket's listing, and the little XML that it takes.

use super::{
    access::Service,
    client::{Client, Request},
};
use crate::StoreError;
use holdfast_core::limits;
use reqwest::Method;

/// Longest page, in bytes.
pub(super) const PAGE_MAX: usize = 8 << 20;

pub(super) struct Page {
    /// Names within the store, and lengths.
    pub objects: Vec<(String, u64)>,
    pub next: Option<String>,
}

/// The page of that token, or else the first one; that may begin before `after`.
pub(super) async fn page(
    client: &Client,
    prefix: &str,
    after: Option<&str>,
    token: Option<&str>,
) -> Result<Page, StoreError> {
    let (base, mut request) = (
        &client.access.prefix,
        Request {
            max: PAGE_MAX,
            ..Request::bucket(Method::GET)
        },
    );
    let query = &mut request.query;
    query.insert("prefix", format!("{base}{prefix}"));
    let tags = match client.access.service {
        Service::S3(_) => {
            query.insert("list-type", "2".into());
            let start = after.map(|after| ("start-after", format!("{base}{after}")));
            query.extend(token.map(|token| ("continuation-token", token.into())).or(start));
            [
                "ListBucketResult",
                "Contents",
                "Key",
                "Size",
                "NextContinuationToken",
            ]
        }
        Service::Azure(_) => {
            query.extend([
                ("restype", "container".into()),
                ("comp", "list".into()),
                ("maxresults", limits::LIST_PAGE.to_string()),
            ]);
            query.extend(token.map(|token| ("marker", token.into())));
            [
                "EnumerationResults",
                "Blob",
                "Name",
                "Content-Length",
                "NextMarker",
            ]
        }
    };
    query.retain(|_, value| !value.is_empty());
    let answer = client.accept(client.send(request).await?)?;
    parse(&String::from_utf8_lossy(&answer.body), base, tags)
        .ok_or_else(|| client.error("its listing is cut short, or is none"))
}

fn parse(xml: &str, base: &str, [root, item, name, len, next]: [&str; 5]) -> Option<Page> {
    xml.trim_end().strip_suffix(&format!("</{root}>"))?;
    let object = |xml: &str| {
        Some((
            text(xml, name)?.strip_prefix(base)?.to_owned(),
            text(xml, len)?.parse().ok()?,
        ))
    };
    let objects = xml
        .split(&format!("<{item}>"))
        .skip(1)
        .map(object)
        .collect::<Option<_>>()?;
    let next = text(xml, next).filter(|token| !token.is_empty());
    (next.is_some() || text(xml, "IsTruncated").as_deref() != Some("true")).then_some(Page { objects, next })
}

/// The text of the first element of that name.
pub(super) fn text(xml: &str, tag: &str) -> Option<String> {
    let (text, _) = xml.split_once(&format!("<{tag}>"))?.1.split_once('<')?;
    let entities = [
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&quot;", "\""),
        ("&apos;", "'"),
        ("&amp;", "&"),
    ];
    Some(
        entities
            .iter()
            .fold(text.to_owned(), |text, (entity, character)| {
                text.replace(entity, character)
            }),
    )
}
