//! The metrics of sources whose changes an agent records as a stream.

use super::{Gauge, source_label};
use holdfast_proto::v1::SourceStream;

pub(super) fn gauges(streams: &[SourceStream]) -> [Gauge; 4] {
    let gauge = |name, help, value: fn(&SourceStream) -> u64| {
        let labelled = |stream: &SourceStream| (source_label(&stream.source), value(stream));
        super::gauge(name, help, streams.iter().map(labelled))
    };
    [
        gauge(
            "source_stream_up",
            "1 while a followed source is being recorded without lagging",
            |stream| u64::from(stream.state == "streaming"),
        ),
        gauge(
            "source_stream_lag_seconds",
            "Age of the last durable record or heartbeat of a followed source",
            |stream| stream.lag_ms / 1000,
        ),
        gauge(
            "source_stream_lag_bytes",
            "Bytes written at a followed source that are not yet durable on the controllers",
            |stream| stream.lag_bytes,
        ),
        gauge(
            "source_stream_retained_bytes",
            "WAL that the replication slot of a source retains on its server",
            |stream| stream.retained_bytes,
        ),
    ]
}
