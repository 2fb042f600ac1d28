//! Measures the two largest pages. It prints the figures and asserts only that the pages are complete.

use holdfast_integration::{
    harness::{
        Cluster,
        console::{Console, encode},
        source_document,
    },
    wait,
};
use std::{fs, time::Instant};

const ROUNDS: usize = 5;

#[test]
#[ignore = "a benchmark; run it with release programs"]
fn large_pages() {
    let scale: f64 = std::env::var("HOLDFAST_BENCH_SCALE").map_or(1.0, |scale| scale.parse().unwrap());
    let (sources, entries) = ((1000.0 * scale) as usize, (100_000.0 * scale) as usize);
    let setup = Instant::now();
    let mut cluster = Cluster::start();
    let (small, large) = (cluster.dir().join("small"), cluster.dir().join("large"));
    for (dir, count) in [(&small, 1), (&large, entries)] {
        fs::create_dir(dir).unwrap();
        (0..count).for_each(|number| fs::write(dir.join(format!("file-{number:06}")), "").unwrap());
    }
    cluster.add_agent("web1", &[&small, &large]);
    let documents = (0..sources).map(|number| {
        let root = if number == 0 { &large } else { &small };
        source_document(&format!("web1/s{number}"), root, &[])
    });
    cluster.apply(&documents.collect::<Vec<_>>().join("---\n"));
    let console = Console::start(&cluster);
    for number in 0..sources {
        let _ = console
            .post("/backup", &[("source", &format!("web1/s{number}"))])
            .expect(303);
    }
    let finished = wait::poll(wait::TIMEOUT * 10, || {
        wait::pause_for(std::time::Duration::from_secs(1));
        (cluster.ctl(["status", "-o", "json"]).ok().json()["snapshots"] == sources).then_some(())
    });
    assert!(finished.is_some(), "not every source was backed up");
    println!("setup: {:.0?}", setup.elapsed());

    let measure = |label: String, path: &str, expected: &str| {
        let times = [(); ROUNDS].map(|()| {
            let start = Instant::now();
            let response = console.get(path);
            let time = start.elapsed();
            let _ = response.expect(200).shows(&[expected]);
            time
        });
        println!("{label}: {times:.0?}");
    };
    measure(format!("overview of {sources} sources"), "/", "1 snapshot Manual");
    // The protection state of every source is known.
    assert!(
        console
            .get("/?state=unknown")
            .text()
            .contains("No source matches")
    );
    let directory = format!("/files?source=web1/s0&path={}", encode(large.to_str().unwrap()));
    measure(
        format!("directory of {entries} entries"),
        &directory,
        "file-000000",
    );
}
