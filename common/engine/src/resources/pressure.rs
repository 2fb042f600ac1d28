//! Decides whether the host is too busy for an automatic test restore or an extra backup.

use super::activity::Activity;
use crate::config::Config;
use holdfast_core::{Clock as _, SystemClock};
use std::{
    fmt, fs,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    time::Duration,
};
use tokio::{sync::Mutex, time::Instant};

/// The default of `test_pressure_limit`, in percent.
const DEFAULT_LIMIT: u8 = 20;
/// Tests wait for this long after the last pressure, so that none starts between two bursts of work.
const QUIET_PERIOD: Duration = Duration::from_secs(120);
/// How often a running test reads the pressure.
const GATE_INTERVAL: Duration = Duration::from_millis(250);
/// The pressure that a test causes itself subsides within this many intervals.
const LONG_PAUSE_INTERVALS: u64 = 120;

/// Follows the pressure for one control stream.
#[derive(Default)]
pub struct Watch {
    /// The end of the quiet period, by the boot clock.
    defers_until: Duration,
    is_deferring: bool,
}

impl Watch {
    /// Returns whether such work must wait, if that has changed since the last call.
    pub fn poll(&mut self, config: &Config) -> Option<bool> {
        let now = SystemClock.boot();
        if is_above(config.test_pressure_limit) {
            self.defers_until = now + QUIET_PERIOD;
        }
        let was_deferring = std::mem::replace(&mut self.is_deferring, now < self.defers_until);
        (self.is_deferring != was_deferring).then_some(self.is_deferring)
    }
}

/// Pauses the reads of a running test while the host is under pressure, whether from the test or from other work. A low
/// priority is not enough, because it does not apply when the kernel writes the restored data to the disk.
pub struct Gate {
    is_under_pressure: Box<dyn Fn() -> bool + Send + Sync>,
    interval: Duration,
    /// Set only while data is copied. The few reads of the checks must not hold up a verdict.
    is_active: AtomicBool,
    paused_ms: AtomicU64,
    /// When the pressure must be read again. Locked during a pause, so that concurrent readers count it once.
    open_until: Mutex<Instant>,
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gate").finish_non_exhaustive()
    }
}

impl Gate {
    pub fn new(config: &Config) -> Self {
        let limit = config.test_pressure_limit;
        Self::with(GATE_INTERVAL, move || is_above(limit))
    }

    fn with(interval: Duration, is_under_pressure: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self {
            is_under_pressure: Box::new(is_under_pressure),
            interval,
            is_active: AtomicBool::new(false),
            paused_ms: AtomicU64::new(0),
            open_until: Mutex::new(Instant::now()),
        }
    }

    /// Runs `copy` with the gate in effect, and also returns the milliseconds for which it was paused.
    pub async fn apply_to<T>(&self, copy: impl Future<Output = T>) -> (T, u64) {
        self.is_active.store(true, SeqCst);
        let outcome = copy.await;
        self.is_active.store(false, SeqCst);
        (outcome, self.paused_ms.swap(0, SeqCst))
    }

    /// Waits until the host is not under pressure. The caller bounds the wait. `on_long_pause` runs once a pause has lasted
    /// for `LONG_PAUSE_INTERVALS`.
    pub async fn pass(&self, on_long_pause: impl Future<Output = ()>) {
        let mut open_until = self.open_until.lock().await;
        if Instant::now() < *open_until {
            return;
        }
        if !self.wait(LONG_PAUSE_INTERVALS).await {
            tracing::info!("the automatic test restore is paused until the host is no longer under pressure");
            on_long_pause.await;
            self.wait(u64::MAX).await;
        }
        *open_until = Instant::now() + self.interval;
    }

    /// Returns whether the gate has opened within this many intervals.
    async fn wait(&self, intervals: u64) -> bool {
        for _ in 0..intervals {
            if !(self.is_active.load(SeqCst) && (self.is_under_pressure)()) {
                return true;
            }
            let started = Instant::now();
            tokio::time::sleep(self.interval).await;
            self.paused_ms
                .fetch_add(started.elapsed().as_millis() as u64, SeqCst);
        }
        false
    }
}

/// Whether the host's pressure has reached this `test_pressure_limit`.
fn is_above(limit: Option<u8>) -> bool {
    let limit = limit.unwrap_or(DEFAULT_LIMIT);
    let read = |name: &str| fs::read_to_string(format!("/proc/{name}")).unwrap_or_default();
    limit < 100 && pressure(read, Activity::recent(read)) >= f64::from(limit)
}

/// The recent share of time, in percent, in which tasks waited for the most contended resource. `read` returns a file
/// below `/proc`.
fn pressure(read: impl Fn(&str) -> String, activity: Activity) -> f64 {
    let resources = [
        ("cpu", activity.is_cpu_busy),
        ("io", activity.is_disk_busy),
        ("memory", true),
    ];
    let in_use = resources.into_iter().filter(|(_, is_busy)| *is_busy);
    let files = Vec::from_iter(in_use.map(|(name, _)| read(&format!("pressure/{name}"))));
    let lines = files.iter().flat_map(|text| text.lines());
    let fields = lines
        .filter_map(|line| line.strip_prefix("some "))
        .flat_map(str::split_whitespace);
    let shares = fields.filter_map(|field| field.strip_prefix("avg10=")?.parse().ok());
    shares
        .reduce(f64::max)
        .or_else(|| estimate(&read("loadavg"), &read("stat")))
        .unwrap_or(0.0)
}

/// For kernels without pressure stall information: the load per CPU beyond a half, in percent.
fn estimate(loadavg: &str, stat: &str) -> Option<f64> {
    let load: f64 = loadavg.split(' ').next()?.parse().ok()?;
    let cpus = stat
        .lines()
        .filter(|line| line.starts_with("cpu") && !line.starts_with("cpu "));
    Some((100.0 * load / cpus.count().max(1) as f64 - 50.0).max(0.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::sync::Arc;

    #[tokio::test]
    async fn reads_wait_for_low_pressure_only_during_the_copy() {
        let is_high = Arc::new(AtomicBool::new(true));
        let gate = Gate::with(Duration::from_millis(1), {
            let is_high = Arc::clone(&is_high);
            move || is_high.load(SeqCst)
        });
        let read = || gate.pass(async { is_high.store(false, SeqCst) });
        let (_, paused_ms) = gate.apply_to(async { tokio::join!(read(), read()) }).await;
        assert!(!is_high.load(SeqCst) && paused_ms > 0);

        is_high.store(true, SeqCst);
        tokio::time::sleep(gate.interval).await;
        assert!(read().now_or_never().is_some());
    }

    #[test]
    fn the_most_contended_resource_or_else_the_load_decides() {
        let without_stalls = |name: &str| match name {
            "loadavg" => "1.50 9.00 9.00 3/120 99\n".into(),
            "stat" => "cpu  2 0\ncpu0 1 0\ncpu1 1 0\nctxt 5\n".into(),
            _ => String::new(),
        };
        let with_stalls = |name: &str| match name {
            "pressure/cpu" => "some avg10=3.00 avg60=1.00 avg300=80.00 total=900\n".into(),
            "pressure/io" => "some avg10=7.50 avg60=9.00 avg300=0.00 total=9\nfull avg10=1.00\n".into(),
            _ => without_stalls(name),
        };
        let idle_disk = Activity {
            is_disk_busy: false,
            ..Activity::BUSY
        };
        assert_eq!(pressure(with_stalls, idle_disk), 3.0);
        assert_eq!(pressure(with_stalls, Activity::BUSY), 7.5);
        assert_eq!(pressure(without_stalls, Activity::BUSY), 25.0);
        assert_eq!(pressure(|_| String::new(), Activity::BUSY), 0.0);
    }
}
