//! Has the agent of a database undo an accident.

use super::CANCEL_POLL_INTERVAL;
use crate::{
    cli::UndoArgs,
    cluster::{Cluster, Control, job_id, request_id},
    commands::backup::job,
};
use holdfast_client::cluster::wire_source;
use holdfast_core::{
    Code, ErrorKind, Fault, Result,
    fault::{internal, invalid},
};
use holdfast_job::undo::{Order, Report, Undo};
use holdfast_proto::v1;
use parking_lot::Mutex;
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

pub(super) struct Prepared {
    request: v1::RunUndoRequest,
    /// A preview fixes its end.
    order: Mutex<Order>,
    cancel: Arc<AtomicBool>,
}

pub(super) fn prepare(args: &UndoArgs, order: Order) -> Result<Prepared> {
    if args.conflicts.is_some() {
        return Err(invalid("an agent lists the conflicts on its own host")
            .with_hint("omit --conflicts, or use --into"));
    }
    let agent = args.agent.as_ref().map(ToString::to_string).unwrap_or_default();
    let request = v1::RunUndoRequest {
        source: Some(wire_source(&args.source)),
        agent,
        ..v1::RunUndoRequest::default()
    };
    Ok(Prepared {
        request,
        order: Mutex::new(order),
        cancel: Arc::clone(&args.cancel),
    })
}

impl Prepared {
    pub(super) async fn run(&self, cluster: &Cluster, commit: bool) -> Result<Report> {
        let order = Box::new(self.order.lock().clone());
        let request = v1::RunUndoRequest {
            request_id: request_id(),
            mode: if commit { "commit" } else { "preview" }.into(),
            options: Undo::Events { order, commit }.options().to_string(),
            ..self.request.clone()
        };
        let id = job_id(&cluster.call(Control::run_undo, &request).await?.job)?;
        let signalled = async {
            while !self.cancel.load(Relaxed) {
                tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
            }
        };
        let finished = tokio::select! {
            finished = job::follow(cluster, id) => finished,
            () = signalled => Err(Fault::new(ErrorKind::Interrupted, "cancelled")),
        };
        if finished
            .as_ref()
            .is_err_and(|error| error.kind == ErrorKind::Interrupted)
        {
            cluster.cancel_job(id).await?;
            return Err(Fault::new(ErrorKind::Interrupted, format!("cancelled job {id}"))
                .with_hint("repeat the command with --dry-run to see what remains to be undone"));
        }
        let job = finished?;
        job::outcome(&job).map_err(|error| match job.error.as_deref() {
            _ if error.kind == ErrorKind::Interrupted => {
                Fault::new(error.kind, format!("job {id} was interrupted"))
                    .with_hint("repeat the command with --dry-run to see what remains to be undone")
            }
            Some(reason) => Fault::new(error.kind, format!("agent {}: {reason}", job.agent)),
            None => error,
        })?;
        let finding = job
            .findings
            .iter()
            .find(|finding| finding.code() == Code::UndoReport);
        let report: Report = serde_json::from_str(
            &finding
                .ok_or_else(|| internal(format!("job {id} reported no result")))?
                .why,
        )
        .map_err(invalid)?;
        self.order.lock().end = report.end;
        Ok(report)
    }
}
