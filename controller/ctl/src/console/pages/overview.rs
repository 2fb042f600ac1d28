//! The overview page: the protection state that the controller reports for each source, the most urgent first.

use crate::{
    commands::{access::approve, apply, status},
    console::{
        http::{
            failure::{Reply, section},
            page::Page,
        },
        view::{
            format,
            history::{self, History},
            paging::Paged,
            query,
        },
    },
    rows::SourceRow,
};
use axum::extract::Query;
use minijinja::{Value, context, value::Serde};
use serde::Deserialize;
use std::collections::{BTreeMap, HashMap};

const PAGE_SIZE: usize = 50;
/// The protection states in display order. `unknown` is used for a source whose state the controller did not report.
const STATES: [&str; 6] = ["at-risk", "unknown", "pending", "manual", "protected", "retired"];

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Filter {
    /// Text that the source's name must contain.
    q: String,
    state: String,
    page: usize,
}

pub(super) async fn show(page: Page, Query(filter): Query<Filter>) -> Reply {
    let (cluster, start) = (page.cluster(), history::start(format::now()));
    let (mut status, sources, recent, approvals, rejections) = tokio::join!(
        status::fetch_with_certificates(cluster),
        apply::sources(cluster),
        query::recent_jobs(cluster, None, start, history::PAGES_MAX),
        approve::list(cluster),
        approve::rejections(cluster),
    );
    let sources = sources?;
    let mut verdicts: HashMap<String, status::Protection> = HashMap::new();
    let mut recoverable: HashMap<String, status::Recoverable> = HashMap::new();
    if let Ok(status) = &mut status {
        verdicts.extend(
            status
                .protection
                .drain(..)
                .map(|found| (found.source.clone(), found)),
        );
        recoverable.extend(
            status
                .recoverable
                .drain(..)
                .map(|found| (found.source.clone(), found)),
        );
    }
    let state_of = |name: &str| {
        let state = verdicts.get(name).map(|verdict| verdict.state.as_str());
        STATES
            .into_iter()
            .find(|known| Some(*known) == state)
            .unwrap_or("unknown")
    };

    let has_sources = !sources.is_empty();
    let is_selected = query::name_filter(&filter.q);
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut listed: Vec<(&str, String, SourceRow)> = Vec::new();
    for source in sources {
        let name = source.name.to_string();
        if is_selected(&name) {
            let state = state_of(&name);
            *counts.entry(state).or_default() += 1;
            if filter.state.is_empty() || filter.state == state {
                listed.push((state, name, source));
            }
        }
    }
    listed.sort_by_key(|(state, ..)| STATES.iter().position(|known| known == state));

    let history = History::new(start, recent.as_ref().ok());
    let rows = Paged::of(listed, filter.page, PAGE_SIZE).map(|(state, name, source)| {
        context! {
            state,
            verdict => Value::from(Serde(verdicts.get(&name))),
            recoverable => Value::from(Serde(recoverable.get(&name))),
            days => Value::from(Serde(history.of(&source.name))),
            last_failure => Value::from(Serde(history::last_failure(recent.as_ref().ok(), &source.name))),
            source => Value::from(Serde(source)),
        }
    });
    let counts = STATES.map(|state| (state, counts.get(state).copied().unwrap_or_default()));
    let values = context! {
        is_all_protected => status.as_ref().is_ok_and(status::Status::is_all_protected),
        qualification => status.as_ref().map(status::Status::qualification).unwrap_or_default(),
        status => section(status),
        history_cut => section(recent.map(|recent| recent.cut_at)),
        // An error counts as no requests, because some roles may not list approval requests.
        open_requests => Value::from(Serde(approvals.map(|(_, requests)| requests).unwrap_or_default())),
        rejections => Value::from(Serde(rejections.unwrap_or_default())),
        has_sources,
        counts => Value::from(Serde(counts)),
        rows => Value::from(Serde(rows)),
        q => filter.q,
        state => filter.state,
    };
    page.render("overview.html", values)
}
