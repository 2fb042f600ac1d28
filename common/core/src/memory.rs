//! Tunes how glibc's allocator treats large freed buffers.

use std::{env, os::unix::process::CommandExt as _, process::Command};

/// The largest block that still raises glibc's mmap threshold (`DEFAULT_MMAP_THRESHOLD_MAX` is 32 MiB), less space for
/// its header.
const THRESHOLD_BLOCK_LEN: usize = (32 << 20) - (64 << 10);

/// Makes the allocator keep freed multi-megabyte buffers for reuse, up to some tens of MiB per thread. Otherwise each
/// one is returned to the kernel and zeroed again, which costs a few percent of a restore's CPU time. Programs that
/// stream data should call this first.
///
/// glibc maps each block above a threshold separately, and raises the threshold when such a block is freed (mallopt(3),
/// `M_MMAP_THRESHOLD`). The amount that it keeps at the end of a heap grows with the threshold. This function therefore
/// allocates one large block and frees it untouched. With other allocators it has no effect.
pub fn keep_freed_buffers() {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(
        THRESHOLD_BLOCK_LEN,
    )));
}

/// glibc's environment variables for its thresholds and the number of arenas (mallopt(3)). Programs that run with
/// more privileges than their caller ignore them.
const MMAP_THRESHOLD_VARIABLE: &str = "MALLOC_MMAP_THRESHOLD_";
const TRIM_THRESHOLD_VARIABLE: &str = "MALLOC_TRIM_THRESHOLD_";
const ARENA_MAX_VARIABLE: &str = "MALLOC_ARENA_MAX";
/// Blocks of at least this size are mapped separately. This covers the buffers for chunks, packs and file reads, which
/// are megabytes long.
const MMAP_THRESHOLD: &str = "1048576";
/// A heap keeps this much free memory at its end. With the default of 128 KiB, the buffer of each gRPC message would be
/// returned to the kernel, and faulted in again.
const TRIM_THRESHOLD: &str = "2097152";
/// Maximum number of arenas; more are no faster.
const ARENAS_MAX: usize = 8;
/// The environment variable that marks a process as already re-executed, whether or not its settings took effect.
const REEXECUTED_VARIABLE: &str = "HOLDFAST_HEAP";

/// Makes the allocator return every freed buffer of a megabyte or more to the kernel. This is the opposite of
/// [`keep_freed_buffers`], for programs that run for months next to a more important workload.
///
/// By default, once one such block has been freed, glibc allocates them from the threads' arenas, which then become
/// fragmented. After archiving 64 WAL segments, an agent had 180 MiB resident without this call and 19 MiB with it.
/// Each arena keeps some free memory, so their number is limited as in [`share_heaps`].
///
/// The threshold can only be set through the environment, so the program re-executes itself with the same process ID.
/// Call this before anything else. If it fails, the program only uses more memory.
pub fn give_freed_buffers_back() {
    reexec_with(&[
        (MMAP_THRESHOLD_VARIABLE, MMAP_THRESHOLD),
        (TRIM_THRESHOLD_VARIABLE, TRIM_THRESHOLD),
        (ARENA_MAX_VARIABLE, &arena_count()),
    ]);
}

/// Limits the number of arenas to the number of processors, for programs with short-lived threads. By default glibc has
/// eight per processor, and memory freed in one arena cannot be reused by the others. The program re-executes itself,
/// as in [`give_freed_buffers_back`].
pub fn share_heaps() {
    reexec_with(&[(ARENA_MAX_VARIABLE, &arena_count())]);
}

fn arena_count() -> String {
    let processors = std::thread::available_parallelism().map_or(2, usize::from);
    processors.clamp(2, ARENAS_MAX).to_string()
}

/// Environment variables that are meant for this process only, and must be removed for child processes.
///
/// With systemd's variables, a child could notify systemd in place of this process. With those of the re-execution, it
/// would keep this process's allocator settings, possibly for months. The OTLP headers can contain the collector's
/// token.
pub const OWN_ENVIRONMENT: [&str; 9] = [
    "OTEL_EXPORTER_OTLP_HEADERS",
    "OTEL_EXPORTER_OTLP_TRACES_HEADERS",
    "NOTIFY_SOCKET",
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
    ARENA_MAX_VARIABLE,
    MMAP_THRESHOLD_VARIABLE,
    TRIM_THRESHOLD_VARIABLE,
    REEXECUTED_VARIABLE,
];

/// Re-executes this program with these environment variables, unless that was done before or one of them is already set.
fn reexec_with(settings: &[(&str, &str)]) {
    let is_set = |variable| env::var_os(variable).is_some();
    if is_set(REEXECUTED_VARIABLE) || settings.iter().any(|(variable, _)| is_set(variable)) {
        return;
    }
    let Ok(program) = env::current_exe() else { return };
    let mut args = env::args_os();
    let name = args.next().unwrap_or_default();
    // `exec` returns only on failure.
    let _ = Command::new(program)
        .arg0(name)
        .args(args)
        .envs(settings.iter().copied())
        .env(REEXECUTED_VARIABLE, "1")
        .exec();
}
