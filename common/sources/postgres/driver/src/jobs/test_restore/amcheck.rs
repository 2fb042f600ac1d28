//! Runs `pg_amcheck` on all databases of a scratch server and parses its output.
//!
//! `pg_amcheck` prints one line for each corrupt location, naming the relation, followed by indented details. It exits
//! with 0 if everything was checked and is intact, with 2 if it found corruption, and with another code if it could not
//! run. This is based on its documentation and on the output of version 15 for corrupt relations.

use super::collations::CollationMismatches;
use crate::restore::{Network, scratch_settings};
use holdfast_core::{Result, fault};
use holdfast_engine::test_restore::findings::Findings;
use holdfast_process::RunAs;
use std::{
    io::{BufRead as _, BufReader, Read},
    path::Path,
    process::Stdio,
    sync::Arc,
    thread,
    time::Duration,
};

/// The name of this check in the test report.
pub const NAME: &str = "amcheck";
/// How often the process is checked for exit or cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum length of an output line in bytes, enough for a three-part name and a message.
const LINE_MAX: u64 = 16 * 1024;
/// Maximum number of characters reported from standard error.
const STDERR_CHARS_MAX: usize = 300;
/// The remedy for corruption in the source cluster.
const FIX: &str = "in the source cluster, REINDEX a damaged index, or restore a damaged table from a snapshot in which it is \
     intact";

/// How to connect to the server, and which of its indexes cannot be checked on this host.
#[derive(Debug, Clone)]
pub struct ConnectOptions<'a> {
    /// The directory of the server's socket.
    pub socket: &'a Path,
    pub port: u16,
    /// The name of a superuser.
    pub role: &'a str,
    /// Indexes that were built with a different collation version than this host's.
    pub mismatches: Arc<CollationMismatches>,
}

/// Runs `pg_amcheck` and adds the results to `findings`. Blocks.
///
/// # Errors
/// If the job is cancelled. A failure to run the program is recorded as a check that was not run.
pub fn run(
    program: &Path,
    run_as: RunAs,
    options: &ConnectOptions<'_>,
    working_dir: &Path,
    is_cancelled: impl Fn() -> bool,
    findings: &mut Findings,
) -> Result<()> {
    if !program.is_file() {
        findings.not_run(
            NAME,
            format!("{} is not installed on this host", program.display()),
        );
        return Ok(());
    }
    let mut command = run_as.command(program, Network::Shared);
    command
        .args(["--all", "--install-missing", "--heapallindexed", "--no-password"])
        .arg("--host")
        .arg(options.socket)
        .args(["--port", &options.port.to_string(), "--username", options.role])
        .env_clear()
        .envs([
            ("PATH", "/usr/bin:/bin"),
            ("LC_ALL", "C"),
            ("PGOPTIONS", scratch_settings::SESSION),
        ])
        .current_dir(working_dir)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => {
            findings.not_run(NAME, format!("{} cannot be run: {error}", program.display()));
            return Ok(());
        }
    };
    let mismatches = Arc::clone(&options.mismatches);
    let stdout = child
        .stdout
        .take()
        .map(|out| thread::spawn(move || Damage::read(out, &mismatches)));
    let stderr = child
        .stderr
        .take()
        .map(|out| thread::spawn(move || read_stderr(out)));
    let status = loop {
        if let Some(status) = child.try_wait().map_err(fault::io_at("wait for", program))? {
            break status;
        }
        if is_cancelled() {
            let _ = child.kill();
            let _ = child.wait();
            return Err(fault::interrupted("the job was cancelled"));
        }
        thread::park_timeout(POLL_INTERVAL);
    };
    let damage = stdout.and_then(|thread| thread.join().ok()).unwrap_or_default();
    let stderr = stderr.and_then(|thread| thread.join().ok()).unwrap_or_default();
    record_outcome(status.code(), damage, &stderr, &options.mismatches, findings);
    Ok(())
}

/// Converts the exit code and the output of `pg_amcheck` to findings.
fn record_outcome(
    exit_code: Option<i32>,
    damage: Damage,
    stderr: &str,
    mismatches: &CollationMismatches,
    findings: &mut Findings,
) {
    const SCOPE: &str = "all databases, heaps against indexes (--heapallindexed)";
    let count_before = findings.count;
    let unlisted = damage.count.saturating_sub(damage.listed.len() as u64);
    for (relation, message) in damage.listed {
        findings.add(relation, message, FIX);
    }
    findings.add_unlisted(unlisted);
    match exit_code {
        Some(0) => findings.checked(NAME, count_before, SCOPE),
        // Exit code 2 means that problems were found. The ones that were printed have been added above.
        // If some indexes only disagree with this host's collations, the check counts as not run.
        Some(2) if damage.out_of_order > 0 => {
            findings.not_run(NAME, mismatches.describe(damage.out_of_order))
        }
        Some(2) => {
            if findings.count == count_before {
                findings.add("pg_amcheck", "it reported corruption without details", FIX);
            }
            findings.checked(NAME, count_before, SCOPE);
        }
        exit_code => {
            let termination = exit_code.map_or_else(
                || "it was terminated by a signal".into(),
                |exit_code| format!("it exited with status {exit_code}"),
            );
            let advice = if stderr.contains("extension \"amcheck\" is not available") {
                "; install the extension on this host (on Debian it is part of postgresql-MAJOR); it is created \
                 automatically in each database of the scratch server"
            } else {
                ""
            };
            findings.not_run(NAME, format!("{termination}: {stderr}{advice}"));
        }
    }
}

/// The number of corrupt locations, and the details of the first ones.
#[derive(Debug, Default, PartialEq, Eq)]
struct Damage {
    count: u64,
    /// The location and the message of each of the first corruptions.
    listed: Vec<(String, String)>,
    /// The number of indexes that may be out of order only under this host's collations. They do not count as corrupt.
    out_of_order: u64,
}

impl Damage {
    /// Maximum number of listed locations. Further ones are only counted.
    const LISTED_MAX: usize = 16;

    /// Parses the standard output of `pg_amcheck`.
    fn read(input: impl Read, mismatches: &CollationMismatches) -> Self {
        let mut damage = Self::default();
        let mut input = BufReader::new(input);
        let mut line = Vec::new();
        // The location that is being parsed, and its message so far.
        let mut current: Option<(String, String)> = None;
        while let Ok(1..) = input.by_ref().take(LINE_MAX).read_until(b'\n', &mut line) {
            let raw_line = String::from_utf8_lossy(&line);
            let text = raw_line.trim();
            if !raw_line.starts_with([' ', '\t']) && !text.is_empty() {
                damage.add(current.take(), mismatches);
                let location = text.strip_suffix(':').unwrap_or(text);
                current = Some((location.to_owned(), String::new()));
            } else if let Some((_, message)) = &mut current
                && !text.is_empty()
                && message.len() < LINE_MAX as usize
            {
                if !message.is_empty() {
                    message.push_str("; ");
                }
                message.push_str(text);
            }
            line.clear();
        }
        damage.add(current, mismatches);
        damage
    }

    /// Counts a parsed location and its message, unless a collation mismatch explains the message.
    fn add(&mut self, parsed: Option<(String, String)>, mismatches: &CollationMismatches) {
        let Some((relation, message)) = parsed else {
            return;
        };
        if mismatches.explains(&relation, &message) {
            self.out_of_order += 1;
            return;
        }
        self.count += 1;
        if self.listed.len() < Self::LISTED_MAX {
            self.listed.push((relation, message));
        }
    }
}

/// Returns the start of standard error, without notices. The rest is drained, so that the program never blocks.
fn read_stderr(mut input: impl Read) -> String {
    let mut bytes = Vec::new();
    let _ = input.by_ref().take(LINE_MAX).read_to_end(&mut bytes);
    let _ = std::io::copy(&mut input, &mut std::io::sink());
    let text = String::from_utf8_lossy(&bytes);
    let lines = text.lines().filter(|line| !line.starts_with("NOTICE:"));
    lines
        .collect::<Vec<_>>()
        .join(" ")
        .chars()
        .take(STDERR_CHARS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::DataDir;

    /// Sample output of version 15.
    const SAMPLE_OUTPUT: &str = "btree index \"odd name.s.T t_pkey\":\n    ERROR:  invalid leaf page level 1337 for block 1 in index \"T t_pkey\"\n\
        heap table \"postgres.public.h\", block 0, offset 1:\n    line pointer redirection to item at offset 32767 exceeds maximum offset 93\n";

    fn read(stdout: &str) -> Damage {
        Damage::read(stdout.as_bytes(), &CollationMismatches::default())
    }

    #[test]
    fn corrupt_locations_are_parsed_with_their_messages() {
        let damage = read(SAMPLE_OUTPUT);
        assert_eq!(damage.count, 2);
        assert_eq!(damage.listed[0].0, "btree index \"odd name.s.T t_pkey\"");
        assert!(
            damage.listed[0].1.starts_with("ERROR:  invalid leaf page"),
            "{damage:?}"
        );
        assert_eq!(
            damage.listed[1].0,
            "heap table \"postgres.public.h\", block 0, offset 1"
        );
        assert_eq!(read(""), Damage::default());
        let many = read(&SAMPLE_OUTPUT.repeat(1000));
        assert_eq!((many.count, many.listed.len()), (2000, Damage::LISTED_MAX));
        assert!(many.listed.iter().all(|(_, message)| !message.contains(';')));
    }

    fn findings_for(code: Option<i32>, stdout: &str, stderr: &str) -> Findings {
        let mut findings = Findings::default();
        record_outcome(
            code,
            read(stdout),
            stderr,
            &CollationMismatches::default(),
            &mut findings,
        );
        findings
    }

    #[test]
    fn incomplete_check_is_not_reported_as_ok() {
        let state = |findings: &Findings| findings.checks[0].state.clone();
        assert_eq!(state(&findings_for(Some(0), "", "")), "ok");
        let found = findings_for(Some(2), SAMPLE_OUTPUT, "");
        assert_eq!((state(&found).as_str(), found.count), ("findings", 2));
        assert_eq!(findings_for(Some(2), "", "").count, 1);
        let no_extension = findings_for(
            Some(1),
            "",
            "pg_amcheck: error: query failed: ERROR:  extension \"amcheck\" is not available",
        );
        assert_eq!(
            (state(&no_extension).as_str(), no_extension.count),
            ("not-run", 0)
        );
        assert!(no_extension.checks[0].detail.contains("install the extension"));
        // The program was killed, but its findings up to that point still count.
        let killed = findings_for(None, SAMPLE_OUTPUT, "");
        assert_eq!((state(&killed).as_str(), killed.count), ("not-run", 2));
    }

    #[test]
    fn collation_mismatch_is_not_reported_as_corruption() {
        const TEXT: &str = "btree index \"shop.public.by_name\"";
        let violated = |index: &str| {
            format!(
                "{index}:\n    ERROR:  item order invariant violated for index \"x\"\n    DETAIL:  Lower index tid=(1,2)\n"
            )
        };
        let mut mismatches = CollationMismatches::default();
        mismatches.add(TEXT.into(), "2.31", "2.36");
        let outcome = |stdout: &str| {
            let mut findings = Findings::default();
            let damage = Damage::read(stdout.as_bytes(), &mismatches);
            record_outcome(Some(2), damage, "", &mismatches, &mut findings);
            (findings.count, findings.checks.remove(0))
        };
        let (count, check) = outcome(&violated(TEXT));
        assert_eq!((count, check.state.as_str()), (0, "not-run"));
        for part in [
            "1 of the text indexes",
            "on this host, because its collations differ",
            "2.31",
            "2.36",
        ] {
            assert!(check.detail.contains(part), "{part}: {}", check.detail);
        }
        // Numbers sort the same on every host, and collations do not explain other kinds of corruption.
        let number = violated("btree index \"shop.public.by_number\"");
        let (count, check) = outcome(&format!("{}{number}", violated(TEXT)));
        assert_eq!((count, check.state.as_str()), (1, "not-run"));
        let torn = format!("{TEXT}:\n    ERROR:  invalid leaf page level 77 for block 1\n");
        let (count, check) = outcome(&torn);
        assert_eq!((count, check.state.as_str()), (1, "findings"));
    }

    #[test]
    fn missing_program_is_reported_as_not_run() {
        let dir = tempfile::tempdir().unwrap();
        let run_as = DataDir::open(dir.path()).unwrap().owner();
        let options = ConnectOptions {
            socket: dir.path(),
            port: 5432,
            role: "postgres",
            mismatches: Arc::default(),
        };
        let mut findings = Findings::default();
        let program = dir.path().join("pg_amcheck");
        run(&program, run_as, &options, dir.path(), || false, &mut findings).unwrap();
        assert_eq!(findings.checks[0].state, "not-run");
    }
}
