//! Whether the host's processors and disks are in use. The kernel also reports pressure for tasks that their own quota
//! throttles, and for idle waits on `io_uring`.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// The shortest period that is judged.
const PERIOD_MIN: Duration = Duration::from_secs(1);
/// The processors are busy if they are idle for less than this fraction of the time.
const IDLE_DIVISOR: u64 = 3;
/// The disks are busy above this rate, in KiB per second.
const DISK_RATE_MIN: u64 = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Activity {
    pub is_cpu_busy: bool,
    pub is_disk_busy: bool,
}

/// The kernel's counters since the host was started.
#[derive(Clone, Copy)]
struct Counters {
    ticks: u64,
    idle_ticks: u64,
    transferred_kib: u64,
}

impl Activity {
    /// Assumed while nothing else is known.
    pub const BUSY: Self = Self {
        is_cpu_busy: true,
        is_disk_busy: true,
    };

    /// The activity since an earlier call. `read` returns a file below `/proc`.
    pub fn recent(read: impl Fn(&str) -> String) -> Self {
        static LAST: Mutex<Option<(Instant, Counters, Activity)>> = Mutex::new(None);
        let mut last = LAST.lock();
        let Some(now) = Counters::parse(&read("stat"), &read("vmstat")) else {
            return Self::BUSY;
        };
        let activity = match *last {
            Some((at, _, activity)) if at.elapsed() < PERIOD_MIN => return activity,
            Some((at, before, _)) => Self::between(before, now, at.elapsed()),
            None => Self::BUSY,
        };
        *last = Some((Instant::now(), now, activity));
        activity
    }

    fn between(before: Counters, now: Counters, period: Duration) -> Self {
        let idle_ticks = now.idle_ticks.saturating_sub(before.idle_ticks);
        let transferred_kib = now.transferred_kib.saturating_sub(before.transferred_kib);
        Self {
            is_cpu_busy: idle_ticks <= now.ticks.saturating_sub(before.ticks) / IDLE_DIVISOR,
            is_disk_busy: transferred_kib > DISK_RATE_MIN * period.as_secs(),
        }
    }
}

impl Counters {
    fn parse(stat: &str, vmstat: &str) -> Option<Self> {
        let fields = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
        // The fields after the eighth are included in the first two.
        let times: Vec<u64> = fields.take(8).map_while(|field| field.parse().ok()).collect();
        let counter = |name: &str| {
            vmstat
                .lines()
                .find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok())
        };
        Some(Self {
            ticks: times.iter().sum(),
            // The fifth is the idle time in which a task waited for I/O.
            idle_ticks: times.get(3..5)?.iter().sum(),
            transferred_kib: counter("pgpgin ")? + counter("pgpgout ")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_tasks_do_not_make_a_host_busy() {
        let before =
            Counters::parse("cpu  100 0 100 100 100 0 0 0 0 0\n", "pgpgin 10\npgpgout 10\n").unwrap();
        for (stat, vmstat, is_busy) in [
            (
                "cpu  120 0 100 180 200 0 0 0 0 0\n",
                "pgpgin 10\npgpgout 50\n",
                false,
            ),
            (
                "cpu  280 0 110 110 100 0 0 0 0 0\n",
                "pgpgin 9000\npgpgout 10\n",
                true,
            ),
        ] {
            let activity = Activity::between(before, Counters::parse(stat, vmstat).unwrap(), PERIOD_MIN);
            assert_eq!([activity.is_cpu_busy, activity.is_disk_busy], [is_busy; 2]);
        }
    }
}
