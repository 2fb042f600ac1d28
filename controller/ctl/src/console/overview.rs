//! The overview: all sources.

use super::{failure::Reply, page::Page};
use crate::{cluster::pages, error::Result, rows};
use holdfast_proto::v1;
use minijinja::context;

pub(super) async fn show(page: Page) -> Reply {
    let cluster = page.cluster();
    let sources = pages(|after| async {
        let request = v1::ListRequest { after, limit: 0 };
        let answer = cluster.control().list_sources(request).await?.into_inner();
        Ok((answer.sources, answer.next))
    })
    .await?;
    let sources = sources
        .into_iter()
        .map(|source| Ok(rows::source(source.r#ref)?.to_string()));
    let sources: Vec<String> = sources.collect::<Result<_>>()?;
    page.render("overview.html", context! { sources })
}
