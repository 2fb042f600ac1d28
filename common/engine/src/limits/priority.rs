//! Sets the CPU and I/O priority of threads, and reads it back.
//!
//! For I/O, this runs `ionice` from util-linux, because no maintained crate offers `ioprio_set` without unsafe code,
//! which this crate forbids. The program runs only when limits are applied, not during the work itself.

use holdfast_core::IoClass;
use rustix::{io::Errno, process, thread::Pid};
use std::{path::Path, process::Command};

/// The paths at which distributions install `ionice`. The search path is not trusted, because the agent may run as
/// root.
const IONICE_PATHS: [&str; 2] = ["/usr/bin/ionice", "/bin/ionice"];

/// Returns a thread's nice value.
pub(super) fn nice_of(thread: Pid) -> Result<i32, String> {
    process::getpriority_process(Some(thread))
        .map_err(|errno| format!("cannot read a thread's nice value: {errno}"))
}

/// Sets a thread's nice value, and verifies it by reading it back.
pub(super) fn set_nice(thread: Pid, nice: i32) -> Result<(), String> {
    let before = nice_of(thread)?;
    if before == nice {
        return Ok(());
    }
    process::setpriority_process(Some(thread), nice)
        .map_err(|errno| describe_nice_error(before, nice, errno))?;
    match nice_of(thread)? {
        actual if actual == nice => Ok(()),
        actual => Err(format!("requested nice {nice}, but the kernel reports {actual}")),
    }
}

fn describe_nice_error(from: i32, to: i32, errno: Errno) -> String {
    if matches!(errno, Errno::ACCESS | Errno::PERM) && to < from {
        format!(
            "running threads remain at nice {from}: raising their priority to nice {to} needs CAP_SYS_NICE; \
             threads of the next job start at the agent's original priority"
        )
    } else {
        format!("nice {to} was refused: {errno}")
    }
}

/// Returns the I/O class of each thread, in order.
pub(super) fn io_classes_of(threads: &[Pid]) -> Result<Vec<IoClass>, String> {
    let output = ionice(&[], threads)?;
    let classes: Vec<IoClass> = output.lines().map(parse_class).collect();
    if classes.len() == threads.len() {
        Ok(classes)
    } else {
        Err(format!(
            "ionice reported {} classes for {} threads",
            classes.len(),
            threads.len()
        ))
    }
}

/// Sets the I/O class of the threads, and verifies it. Returns the classes that were read back.
pub(super) fn set_io_class(threads: &[Pid], class: IoClass) -> Result<Vec<IoClass>, String> {
    let priority = class.priority().unwrap_or(0).to_string();
    let arguments: &[&str] = match class {
        IoClass::None => &["-c", "0"],
        IoClass::BestEffort(_) => &["-c", "2", "-n", &priority],
        IoClass::Idle => &["-c", "3"],
    };
    ionice(arguments, threads)?;
    let actual = io_classes_of(threads)?;
    match actual.iter().find(|actual| !is_met_by(class, **actual)) {
        None => Ok(actual),
        Some(other) => Err(format!(
            "requested I/O class {}, but the kernel reports {}",
            format_class(class),
            format_class(*other)
        )),
    }
}

/// Whether the `actual` class satisfies the `requested` one. Kernels before 5.18 report a thread without a class as
/// best-effort with the middle priority.
fn is_met_by(requested: IoClass, actual: IoClass) -> bool {
    actual == requested || (requested == IoClass::None && actual == IoClass::BestEffort(4))
}

fn format_class(class: IoClass) -> String {
    match class.priority() {
        Some(priority) => format!("{} {priority}", class.as_str()),
        None => class.as_str().into(),
    }
}

/// Parses one line of `ionice` output, such as `best-effort: prio 6`.
fn parse_class(line: &str) -> IoClass {
    match line.split_once(": prio ") {
        Some(("best-effort", priority)) => IoClass::BestEffort(priority.trim().parse().unwrap_or(4)),
        _ if line.trim() == "idle" => IoClass::Idle,
        // The agent never requests the real-time class, so it is treated like no class.
        _ => IoClass::None,
    }
}

fn ionice(arguments: &[&str], threads: &[Pid]) -> Result<String, String> {
    let program = IONICE_PATHS.iter().find(|path| Path::new(path).exists());
    let program = program.ok_or("I/O classes require ionice from util-linux, which is not installed")?;
    let output = Command::new(program)
        .env_clear()
        .args(arguments)
        .arg("-p")
        .args(threads.iter().map(|thread| thread.as_raw_pid().to_string()))
        .output()
        .map_err(|error| format!("run {program}: {error}"))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        let stderr = String::from_utf8_lossy(&output.stderr);
        Err(format!("the I/O class was refused: {}", stderr.trim()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::thread::gettid;

    #[test]
    fn priorities_are_set_and_read_back() {
        // Use a separate thread, because an unprivileged process cannot raise the priority again.
        let worker = std::thread::spawn(|| {
            let me = gettid();
            assert_eq!(set_nice(me, 10), Ok(()));
            assert_eq!(nice_of(me), Ok(10));
            for class in [IoClass::Idle, IoClass::BestEffort(7), IoClass::BestEffort(0)] {
                assert_eq!(set_io_class(&[me], class), Ok(vec![class]));
                assert_eq!(io_classes_of(&[me, me]), Ok(vec![class; 2]));
            }
            assert!(set_io_class(&[me], IoClass::None).is_ok());
        });
        worker.join().unwrap();
    }

    #[test]
    fn errors_name_the_missing_capability() {
        let text = describe_nice_error(10, 0, Errno::ACCESS);
        assert!(
            text.contains("CAP_SYS_NICE") && text.contains("nice 10"),
            "{text}"
        );
        assert!(describe_nice_error(0, 5, Errno::INVAL).contains("nice 5"));
        let missing_thread = Pid::from_raw(i32::MAX).unwrap();
        assert!(set_nice(missing_thread, 5).is_err());
        assert!(set_io_class(&[missing_thread], IoClass::Idle).is_err());
    }
}
