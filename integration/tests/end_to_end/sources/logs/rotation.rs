//! Tests that numbered log lines survive the real logrotate while the agent is killed repeatedly.

use super::{AGENT, append, apply, logs, shell, start};
use holdfast_integration::{
    harness::Cluster,
    seed::{self, Rng},
    wait,
};
use std::{
    collections::BTreeSet,
    fs,
    io::Write as _,
    ops::Range,
    path::Path,
    time::{Duration, Instant},
};

/// Each log with its logrotate options.
const LOGS: [(&str, &str); 4] = [
    ("rename", "create\ncompress\ndelaycompress"),
    ("copy", "copytruncate\ncompress"),
    (
        "zstd",
        "create\ncompress\ncompresscmd zstd\ncompressext .zst\ncompressoptions -3\nolddir old",
    ),
    ("date", "create\ncompress\ndateext\ndateformat -%Y%m%d-%s"),
];
/// Number of writes in one phase.
const BATCHES: usize = 60;

#[test]
fn every_line_is_stored_once_across_rotations_and_kills() {
    let mut rng = Rng::new(seed::of_run("log rotation"));
    let (mut cluster, dir) = start("");
    let kills = seed::count(5, 25);
    let per_log = seed::count(50_000, 1_000_000) / LOGS.len();
    let per_phase = per_log / kills / 2;
    fs::create_dir(dir.join("old")).unwrap();
    for (name, options) in LOGS {
        // The lock stands in for the signal that makes a server reopen its log.
        let (path, lock) = (dir.join(format!("{name}.log")), dir.join("lock"));
        let reopen = format!("postrotate\nflock {} true\nendscript", lock.display());
        let config = format!(
            "{} {{\nrotate 200\nnotifempty\n{options}\n{reopen}\n}}\n",
            path.display()
        );
        fs::write(dir.join(format!("{name}.conf")), config).unwrap();
    }
    apply(
        &cluster,
        &format!("files: ['{}/*.log'], olddir: old", dir.display()),
    );
    catch_up(&cluster, &dir, "start");

    let mut dated_at = Instant::now();
    // Even phases end by killing the agent. Odd phases run without the agent, and end by restarting it.
    for phase in 0..2 * kills {
        std::thread::scope(|scope| {
            scope.spawn(|| write(&dir, phase * per_phase..(phase + 1) * per_phase));
            for _ in 0..2 {
                wait::pause_for(Duration::from_millis(rng.below(300)));
                shell(&dir, "logrotate -f -s state rename.conf copy.conf zstd.conf");
                // Dated file names have a resolution of one second, so rotate at most once a second.
                if dated_at.elapsed() > Duration::from_millis(1100) {
                    shell(&dir, "logrotate -f -s state date.conf");
                    dated_at = Instant::now();
                }
            }
            if phase % 2 == 0 {
                cluster.kill_agent(AGENT);
            }
        });
        if phase % 2 == 1 {
            cluster.start_agent(AGENT, None);
            // Wait only every other time, so that the next kill can hit an agent that is still catching up.
            if phase % 4 == 1 {
                catch_up(&cluster, &dir, &format!("phase {phase}"));
            }
        }
    }
    catch_up(&cluster, &dir, "end");

    for (name, _) in LOGS {
        let output = logs(&cluster, &format!("--file {name}.log")).ok();
        let stored = numbers(&output.text());
        let distinct: BTreeSet<usize> = stored.iter().copied().collect();
        assert_eq!(distinct.len(), stored.len(), "{name}: lines were stored twice");
        let missing = per_log - stored.len();
        println!("{name}: {} of {per_log} lines, {missing} missing", stored.len());
        if name != "copy" {
            assert_eq!(missing, 0, "{name}: {}", output.stderr);
            continue;
        }
        // copytruncate itself destroys the lines that are written between the copy and the truncation.
        let on_disk = numbers(&shell(&dir, "gzip -cdf copy.log*").text());
        assert!(on_disk.len() > per_log / 2);
        assert!(on_disk.iter().all(|number| distinct.contains(number)));
        assert!(output.stderr.contains("was truncated"), "{}", output.stderr);
    }
}

fn write(dir: &Path, numbers: Range<usize>) {
    let lock = fs::File::create(dir.join("lock")).unwrap();
    let numbers: Vec<usize> = numbers.collect();
    for batch in numbers.chunks(numbers.len().div_ceil(BATCHES)) {
        let lines = batch
            .iter()
            .map(|number| format!("<{number:07}> GET /index.html 200\n"));
        let lines = lines.collect::<Vec<_>>().concat();
        lock.lock().unwrap();
        for (name, _) in LOGS {
            let path = dir.join(format!("{name}.log"));
            let mut file = wait::until("the new log", || {
                fs::File::options().append(true).open(&path).ok()
            });
            file.write_all(lines.as_bytes()).unwrap();
        }
        lock.unlock().unwrap();
        wait::pause_for(Duration::from_millis(10));
    }
}

/// Appends a marker line to every log and waits until all markers are stored.
fn catch_up(cluster: &Cluster, dir: &Path, label: &str) {
    let (mark, began) = (format!("mark {label}\n"), Instant::now());
    for (name, _) in LOGS {
        append(&dir.join(format!("{name}.log")), mark.as_bytes());
    }
    wait::until(&mark, || {
        let recent = logs(cluster, &format!("--since {}s", began.elapsed().as_secs() + 60));
        (recent.text().matches(&mark).count() >= LOGS.len()).then_some(())
    });
}

/// Extracts the line numbers from `text`. copytruncate can cut a line, so this does not rely on line breaks.
fn numbers(text: &str) -> Vec<usize> {
    let parts = text.split('<');
    parts
        .filter_map(|part| part.get(..8)?.strip_suffix('>')?.parse().ok())
        .collect()
}
