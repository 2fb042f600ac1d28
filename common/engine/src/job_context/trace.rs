//! The spans of a job: one for the attempt, and one for each of its phases.

use holdfast_core::SnapshotId;
use holdfast_net::trace::{set_attribute, set_error, set_name, set_parent};
use holdfast_proto::{
    job_state,
    v1::{JobOffer, JobResult, job_offer::Work},
};
use parking_lot::Mutex;
use tracing::Span;

/// The open spans of a running job.
#[derive(Default)]
pub struct JobTrace(Mutex<Option<Spans>>);

struct Spans {
    job: Span,
    /// The phase ends when its span is dropped.
    phase: Option<(&'static str, Span)>,
}

impl JobTrace {
    /// Makes `span` the job's span, and links it to the trace of the request that created the job. `span` must not have
    /// been entered yet.
    pub fn begin(&self, span: &Span, agent: &str, offer: &JobOffer) {
        set_parent(span, &offer.trace_parent);
        set_attribute(span, "holdfast.agent", agent.to_owned());
        if let Some(source) = &offer.source {
            set_attribute(
                span,
                "holdfast.source",
                format!("{}/{}", source.agent, source.source),
            );
        }
        set_name(span, kind_of(offer));
        *self.0.lock() = Some(Spans {
            job: span.clone(),
            phase: None,
        });
    }

    /// Ends the current phase and begins the next.
    pub fn phase(&self, name: &'static str) {
        if let Some(spans) = self.0.lock().as_mut()
            && spans.phase.as_ref().is_none_or(|(current, _)| *current != name)
        {
            // End the previous span before the next one is created.
            spans.phase = None;
            spans.phase = Some((
                name,
                tracing::info_span!(parent: &spans.job, "phase", otel.name = name),
            ));
        }
    }

    /// Records the job's result and ends its spans. `result` is `None` if the agent stops during the job.
    pub fn finish(&self, result: Option<&JobResult>) {
        let Some(Spans { job, phase }) = self.0.lock().take() else {
            return;
        };
        drop(phase);
        // Entering and exiting the span moves its end time after that of the last phase.
        let _entered = job.enter();
        let Some(result) = result else {
            return set_error(&job, "interrupted", "the agent is shutting down");
        };
        set_attribute(&job, "holdfast.job.state", result.state.clone());
        if let Ok(snapshot) = SnapshotId::try_from(&result.snapshot[..]) {
            set_attribute(&job, "holdfast.snapshot", snapshot.to_string());
        }
        if let Some(stats) = &result.stats {
            for (key, count) in [
                ("holdfast.files", stats.files),
                ("holdfast.bytes", stats.bytes),
                ("holdfast.bytes_stored", stats.bytes_stored),
            ] {
                set_attribute(&job, key, i64::try_from(count).unwrap_or(i64::MAX));
            }
        }
        match (result.state.as_str(), result.error_kind.as_str()) {
            (job_state::SUCCEEDED | job_state::CANCELLED, _) => {}
            (state, "") => set_error(&job, state, &result.error),
            (_, kind) => set_error(&job, kind, &result.error),
        }
    }
}

fn kind_of(offer: &JobOffer) -> &'static str {
    match offer.work {
        Some(Work::Backup(_)) => "backup",
        Some(Work::Action(_)) => "action",
        Some(Work::Check(_)) => "check",
        Some(Work::TestRestore(_)) => "test-restore",
        Some(Work::DrillRestore(_)) => "drill-restore",
        Some(Work::DrillCleanup(_)) => "drill-cleanup",
        Some(Work::Restore(_) | Work::ClusterRestore(_) | Work::SourceRestore(_) | Work::Undo(_)) => {
            "restore"
        }
        None => "job",
    }
}
