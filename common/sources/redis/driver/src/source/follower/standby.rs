//! Lets one member of a source store its stream, while the others wait.
//!
//! The controllers admit one writer at a time, and release it when its connection ends. Its successor finds the
//! replication ID and the offset in the journal, and continues from the server's backlog.

use holdfast_core::{ErrorKind, Result};
use holdfast_engine::{
    follow::{FollowerContext, FollowerState},
    journal::{Resume, StreamWriter, WriterOptions},
};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::sleep;

/// Pause between two attempts of a waiting member.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before a member's first attempt. It gives precedence to a writer that reconnects after an outage of the
/// controllers, and to a waiting member after this one has released the stream.
const FIRST_PAUSE: Duration = Duration::from_secs(3);

/// Opens the source's writer, as soon as no other member has one.
pub(super) async fn open_writer(
    context: &FollowerContext,
    has_members: bool,
    warnings: &Mutex<Vec<String>>,
) -> Result<(StreamWriter, Option<Resume>)> {
    let options = WriterOptions {
        take_over: !has_members,
        ..WriterOptions::default()
    };
    if has_members {
        // The pause begins when the controllers respond.
        context.journal_end().await?;
        sleep(FIRST_PAUSE).await;
    }
    loop {
        match context.open_writer(options).await {
            Err(error) if has_members && error.kind == ErrorKind::Conflict => context.report(|report| {
                report.state = FollowerState::Standby;
                report.detail = error.to_string();
                report.warnings.clone_from(&warnings.lock());
            }),
            opened => return opened,
        }
        sleep(POLL_INTERVAL).await;
    }
}
