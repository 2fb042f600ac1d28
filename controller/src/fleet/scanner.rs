//! Requests discovery scans on one agent's control stream, and caches the latest report.
//!
//! A report is valid only for the sources that were sent with its request. An agent opens a new stream when it reloads
//! its settings, so a cached report never outlives those either.

use crate::catalog::discovery::ITEM_LEN_MAX;
use holdfast_core::UnixMillis;
use holdfast_proto::v1::{
    AskDiscovery, ControllerMessage, DiscoveryReport, ServedSource, controller_message::Body,
};
use prost::Message as _;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

/// How long a scan is reused, unless the caller needs a fresh one.
const REUSE_PERIOD: Duration = Duration::from_secs(300);
/// How long to wait for a fresh scan. An agent waits 3 s for each unresponsive directory.
const FRESH_TIMEOUT: Duration = Duration::from_secs(15);
/// How long other callers wait, counted from the request, so that a stalled agent does not delay every `status`.
const BRIEF_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a request. One above the message limit would end the agent's stream.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// Maximum number of items in a report.
const ITEMS_MAX: usize = 520;
/// Maximum number of gaps in a report, and of sources of an item.
const TEXTS_MAX: usize = 8;
/// Maximum length of a text in a report, in bytes.
const TEXT_MAX: usize = 256;

/// Why there is no report from a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NotScanned {
    Offline,
    Unsupported,
    Disabled,
    NoAnswer,
}

impl NotScanned {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Offline => "offline",
            Self::Unsupported => "unsupported",
            Self::Disabled => "disabled",
            Self::NoAnswer => "no-answer",
        }
    }
}

/// A report, and when it was received.
pub(crate) type Scanned = (Arc<DiscoveryReport>, UnixMillis);

/// The discovery scans of one control stream.
pub struct Scanner {
    /// The agent's setting; `None` if its version has no discovery.
    is_enabled: Option<bool>,
    messages: mpsc::WeakSender<ControllerMessage>,
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    last_request: AskDiscovery,
    requested_at: Option<Instant>,
    latest: Option<Scanned>,
    is_closed: bool,
}

impl Scanner {
    pub(crate) fn new(is_enabled: Option<bool>, messages: &mpsc::Sender<ControllerMessage>) -> Self {
        Self {
            is_enabled,
            messages: messages.downgrade(),
            state: watch::Sender::default(),
        }
    }

    /// Returns a scan that reflects `sources` or a later caller's. With `is_fresh`, it starts after this call.
    pub(crate) async fn scan(
        &self,
        sources: Vec<ServedSource>,
        is_fresh: bool,
    ) -> Result<Scanned, NotScanned> {
        if !self.is_enabled.ok_or(NotScanned::Unsupported)? {
            return Err(NotScanned::Disabled);
        }
        let mut request = None;
        self.state
            .send_modify(|state| request = self.request(state, sources, is_fresh));
        let (question, requested_at) = request.ok_or_else(|| self.failure())?;
        let deadline = requested_at + if is_fresh { FRESH_TIMEOUT } else { BRIEF_TIMEOUT };
        let answer = |state: &State| {
            state
                .latest
                .clone()
                .filter(|(report, _)| report.question >= question)
        };
        let mut changes = self.state.subscribe();
        let is_over = |state: &State| state.is_closed || answer(state).is_some();
        let _ = tokio::time::timeout_at(deadline, changes.wait_for(is_over)).await;
        let scanned = answer(&self.state.borrow());
        scanned.ok_or_else(|| self.failure())
    }

    /// Ends the waiting scans, because the stream has ended.
    pub(crate) fn close(&self) {
        self.state.send_modify(|state| state.is_closed = true);
    }

    /// Why a request was not sent or not answered.
    fn failure(&self) -> NotScanned {
        let is_open = self
            .messages
            .upgrade()
            .is_some_and(|messages| !messages.is_closed());
        if is_open && !self.state.borrow().is_closed {
            NotScanned::NoAnswer
        } else {
            NotScanned::Offline
        }
    }

    /// Sends a request unless the last one can be reused. Returns its number and time.
    fn request(
        &self,
        state: &mut State,
        sources: Vec<ServedSource>,
        is_fresh: bool,
    ) -> Option<(u64, Instant)> {
        let is_recent = state.requested_at.is_some_and(|at| at.elapsed() < REUSE_PERIOD);
        if is_fresh || !is_recent || state.last_request.sources != sources {
            let request = AskDiscovery {
                question: state.last_request.question + 1,
                sources,
            };
            let messages = self.messages.upgrade()?;
            // Half of the queue is left for the messages of jobs.
            if request.encoded_len() > REQUEST_BYTES_MAX || messages.capacity() <= messages.max_capacity() / 2
            {
                return None;
            }
            let body = Some(Body::AskDiscovery(request.clone()));
            messages.try_send(ControllerMessage { body }).ok()?;
            (state.last_request, state.requested_at) = (request, Some(Instant::now()));
        }
        Some((state.last_request.question, state.requested_at?))
    }

    /// Records the agent's report.
    pub(crate) fn record(&self, report: DiscoveryReport, now: UnixMillis) {
        let report = Arc::new(truncated(report));
        self.state.send_modify(|state| {
            if report.question <= state.last_request.question {
                state.latest = Some((report, now));
            }
        });
    }
}

/// Limits the size of a report, because agents are not trusted to. A location is never shortened, since it would then
/// name another path.
fn truncated(mut report: DiscoveryReport) -> DiscoveryReport {
    let count = report.items.len();
    report
        .items
        .retain(|item| item.kind.len() + item.location.len() < ITEM_LEN_MAX);
    report.items.truncate(ITEMS_MAX);
    report.gaps.truncate(TEXTS_MAX);
    if report.items.len() < count {
        report
            .gaps
            .push("some items are omitted, because they are too many or their paths are too long".into());
    }
    let texts = report.items.iter_mut().flat_map(|item| {
        item.sources.truncate(TEXTS_MAX);
        item.sources
            .iter_mut()
            .chain([&mut item.description, &mut item.note])
    });
    for text in texts.chain(&mut report.gaps) {
        text.truncate(text.floor_char_boundary(TEXT_MAX));
    }
    // The copy has no spare capacity.
    report.clone()
}
