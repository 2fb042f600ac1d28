//! A clock offset for tests, in debug builds only. A shared file advances the clocks of all processes that use it, so
//! that months can pass instantly.

use std::{
    env, fs,
    path::PathBuf,
    sync::LazyLock,
    time::{Duration, SystemTime},
};

/// The environment variable that names the offset file, which is replaced atomically. The file holds `AHEAD [PID
/// STEP]`: all clocks are `AHEAD` seconds ahead, and the wall clock of the process `PID` is off by another `STEP`
/// seconds.
const OFFSET_FILE_VARIABLE: &str = "HOLDFAST_TEST_CLOCK";

pub(super) fn ahead() -> Duration {
    read_offsets().0
}

/// The wall-clock time that this process sees.
pub(super) fn wall_time(real: SystemTime) -> SystemTime {
    let (ahead, step) = read_offsets();
    let by = Duration::from_secs(step.unsigned_abs());
    if step < 0 {
        real + ahead - by
    } else {
        real + ahead + by
    }
}

/// Returns the offset of all clocks, and the additional seconds for this process's wall clock.
fn read_offsets() -> (Duration, i64) {
    static PATH: LazyLock<Option<PathBuf>> =
        LazyLock::new(|| env::var_os(OFFSET_FILE_VARIABLE).map(PathBuf::from));
    let Some(path) = PATH.as_deref() else {
        return (Duration::ZERO, 0);
    };
    let text = fs::read_to_string(path).unwrap_or_default();
    let mut words = text.split_whitespace();
    let [ahead, process, step] = [(); 3].map(|()| {
        words
            .next()
            .and_then(|word| word.parse::<i64>().ok())
            .unwrap_or(0)
    });
    let is_this_process = process == i64::from(std::process::id());
    (
        Duration::from_secs(ahead.unsigned_abs()),
        if is_this_process { step } else { 0 },
    )
}
