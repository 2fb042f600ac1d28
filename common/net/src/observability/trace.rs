//! Propagates W3C trace context through gRPC metadata and job offers, so that one backup produces one trace.

mod call;

pub(crate) use call::{is_worth_tracing, record_response, server_span};

use holdfast_core::SourceRef;
use opentelemetry::{
    Context, Value,
    propagation::{Extractor, Injector, TextMapPropagator as _},
    trace::TraceContextExt as _,
};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use std::{collections::HashMap, pin::Pin};
use tonic::{Request, Status, metadata::MetadataMap, service::Interceptor};
use tracing::{Instrument as _, Span, instrument::Instrumented};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

const TRACEPARENT: &str = "traceparent";
/// A traceparent of version 00 has 55 characters; later versions may be longer, but not by much.
const TRACEPARENT_MAX: usize = 128;
/// Maximum number of characters of an error message in a span.
const MESSAGE_MAX: usize = 1024;

/// Puts the current span's context into every call.
#[derive(Debug, Clone, Copy, Default)]
pub struct CallMetadata;

impl Interceptor for CallMetadata {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert(
            holdfast_proto::protocol::METADATA_KEY,
            holdfast_proto::protocol::CURRENT.into(),
        );
        inject(request.metadata_mut());
        Ok(request)
    }
}

/// Puts the current span's context into metadata; does nothing when no trace is recorded.
pub fn inject(metadata: &mut MetadataMap) {
    let text = current_traceparent();
    if !text.is_empty()
        && let Ok(value) = text.parse()
    {
        metadata.insert(TRACEPARENT, value);
    }
}

/// The current span as a W3C traceparent; empty when no trace is recorded.
pub fn current_traceparent() -> String {
    let context = Span::current().context();
    if !context.span().span_context().is_valid() {
        return String::new();
    }
    let mut carrier = Carrier(HashMap::new());
    TraceContextPropagator::new().inject_context(&context, &mut carrier);
    carrier.0.remove(TRACEPARENT).unwrap_or_default()
}

/// Makes `span` a child of the remote span that `traceparent` identifies. Call it before the span is first entered. An
/// empty or malformed value is ignored, because tracing must never make a request fail.
pub fn set_parent(span: &Span, traceparent: &str) {
    if traceparent.is_empty() || traceparent.len() > TRACEPARENT_MAX {
        return;
    }
    let carrier = Carrier(HashMap::from([(TRACEPARENT.to_owned(), traceparent.to_owned())]));
    let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &carrier);
    if parent.span().span_context().is_valid() {
        // This fails only if no trace is being recorded.
        let _ = span.set_parent(parent);
    }
}

/// Runs `work` in the span of a phase that names its source. The future is boxed, because those of restores are large.
pub fn in_phase<F: Future>(name: &'static str, source: &SourceRef, work: F) -> Instrumented<Pin<Box<F>>> {
    let span = tracing::info_span!("phase", otel.name = name);
    set_attribute(&span, "holdfast.source", source.to_string());
    Box::pin(work).instrument(span)
}

/// Sets the exported name of a span. This starts the span, so call [`set_parent`] first.
pub fn set_name(span: &Span, name: &str) {
    span.context().span().update_name(name.to_owned());
}

/// Adds an attribute that is exported but, unlike a field of the span, not logged.
pub fn set_attribute(span: &Span, key: &'static str, value: impl Into<Value>) {
    span.set_attribute(key, value);
}

/// Gives a span the error status. The message is exported, so it must be one that a controller may see.
pub fn set_error(span: &Span, kind: &str, message: &str) {
    let message: String = message.chars().take(MESSAGE_MAX).collect();
    span.set_attribute("error.type", kind.to_owned());
    span.set_status(opentelemetry::trace::Status::error(message));
}

struct Carrier(HashMap<String, String>);

impl Injector for Carrier {
    fn set(&mut self, key: &str, value: String) {
        self.0.insert(key.to_owned(), value);
    }
}

impl Extractor for Carrier {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(String::as_str).collect()
    }
}
