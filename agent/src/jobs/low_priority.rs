//! Runs automatic test restores at the lowest CPU and I/O priority.

use holdfast_core::{Result, fault};
use holdfast_engine::{limits::lower_thread_priority, resources::cgroup::Groups};
use std::thread;
use tokio::{runtime::Builder, sync::oneshot};
use tracing::Instrument as _;

const THREAD_NAME: &str = "automatic-test";
/// systemd starts an instance of this unit for each job, so its control group contains no other work.
const UNIT_PREFIX: &str = "holdfast-restore@";

/// Runs `work` on threads of its own. Their priority cannot be raised again, and every thread and program that they
/// start inherits it.
pub(super) async fn run<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let (work, (sender, outcome)) = (Box::pin(work.in_current_span()), oneshot::channel());
    let run = move || {
        if let Err(why) = lower_thread_priority() {
            tracing::warn!(why, "cannot lower the priority of an automatic test restore");
        }
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name(THREAD_NAME)
            .enable_all()
            .build();
        let _ = match runtime {
            Ok(runtime) => sender.send(runtime.block_on(work)),
            Err(error) => sender.send(Err(fault::internal(error))),
        };
    };
    thread::Builder::new()
        .name(THREAD_NAME.into())
        .spawn(run)
        .map_err(fault::internal)?;
    outcome.await.map_err(fault::internal)?
}

/// Makes a restore process yield to other services, because a thread's priority applies only within its control group.
/// If the host runs out of memory, the kernel kills this process and its servers first.
pub(super) fn yield_to_other_services() {
    Groups::of_this_process().lower_weights(UNIT_PREFIX);
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", "1000") {
        tracing::warn!(%error, "cannot adjust the out-of-memory score");
    }
}
