//! One page of a bucket's listing.

use super::{
    access::Service,
    client::{Client, Request},
    xml::{Document, decode_key},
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
    match client.access.service {
        Service::S3(_) => {
            query.insert("list-type", "2".into());
            query.insert("encoding-type", "url".into());
            let start = after.map(|after| ("start-after", format!("{base}{after}")));
            query.extend(token.map(|token| ("continuation-token", token.into())).or(start));
        }
        Service::Azure(_) => {
            query.extend([
                ("restype", "container".into()),
                ("comp", "list".into()),
                ("maxresults", limits::LIST_PAGE.to_string()),
            ]);
            query.extend(token.map(|token| ("marker", token.into())));
        }
    }
    query.retain(|_, value| !value.is_empty());
    let answer = client.accept(client.send(request).await?)?;
    parse(&answer.body, base).ok_or_else(|| client.error("its listing is cut short, or is none"))
}

fn parse(body: &[u8], base: &str) -> Option<Page> {
    let is_token = |token: &String| !token.is_empty();
    let (objects, next): (Vec<_>, _) = match Document::parse(body)? {
        Document::ListBucketResult {
            contents,
            is_truncated,
            next_continuation_token: token,
        } => (
            contents
                .into_iter()
                .map(|object| (decode_key(&object.key), object.size))
                .collect(),
            if is_truncated {
                Some(token.filter(is_token)?)
            } else {
                None
            },
        ),
        Document::EnumerationResults { blobs, next_marker } => (
            blobs
                .items
                .into_iter()
                .map(|blob| (blob.name, blob.properties.len))
                .collect(),
            next_marker.filter(is_token),
        ),
        _ => return None,
    };
    let relative = |(name, len): (String, u64)| Some((name.strip_prefix(base)?.to_owned(), len));
    Some(Page {
        objects: objects.into_iter().map(relative).collect::<Option<_>>()?,
        next,
    })
}
