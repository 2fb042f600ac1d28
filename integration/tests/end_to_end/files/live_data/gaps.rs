//! A restore that exits with 0 has delivered the source's data as of the snapshot that it names, and a source without
//! problems has such a restore. Both hold after any sequence of mishaps, through every interface.

use super::*;
use holdfast_integration::harness::{Output, git};
use std::{
    collections::BTreeMap,
    io::Write as _,
    sync::atomic::{AtomicBool, Ordering},
};

/// The content of each file, by its path below the source's directory.
type State = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mishap {
    None,
    CorruptPages,
    DestroyedHeader,
    RunningServer,
    UnmountedRoot,
}

const MISHAPS: [Mishap; 5] = [
    Mishap::None,
    Mishap::CorruptPages,
    Mishap::DestroyedHeader,
    Mishap::RunningServer,
    Mishap::UnmountedRoot,
];

fn state_of(top: &Path) -> State {
    let (mut state, mut dirs) = (State::new(), vec![top.to_owned()]);
    while let Some(dir) = dirs.pop() {
        for path in fs::read_dir(dir)
            .into_iter()
            .flatten()
            .map(|entry| entry.unwrap().path())
        {
            if path.is_dir() {
                dirs.push(path);
            } else {
                state.insert(path.strip_prefix(top).unwrap().into(), fs::read(&path).unwrap());
            }
        }
    }
    state
}

fn printed(output: &Output) -> String {
    output.text() + &output.stderr
}

/// Returns the source's directory to a healthy state with new content, and then lets the mishap occur.
fn prepare(top: &Path, round: usize, mishap: Mishap) {
    let database = top.join("data/app.db");
    let _ = fs::remove_dir_all(top.join("data/pg"));
    let _ = fs::remove_file(&database);
    for root in ["data", "uploads"] {
        fs::create_dir_all(top.join(root)).unwrap();
        for number in 0..20 {
            fs::write(top.join(format!("{root}/{number}")), format!("file {number}")).unwrap();
        }
        fs::write(top.join(root).join("round"), round.to_string()).unwrap();
    }
    sql(
        &database,
        &format!("CREATE TABLE t AS SELECT {round}, printf('%.500c', 'x') FROM generate_series(1, 500)"),
    );
    let overwrite = |offset| {
        let file = fs::File::options().write(true).open(&database).unwrap();
        file.write_all_at(&[0; 4096], offset).unwrap();
    };
    match mishap {
        Mishap::None => {}
        Mishap::CorruptPages => overwrite(40_960),
        Mishap::DestroyedHeader => overwrite(0),
        Mishap::RunningServer => {
            fs::create_dir(top.join("data/pg")).unwrap();
            for name in ["PG_VERSION", "postmaster.pid"] {
                fs::write(top.join("data/pg").join(name), "1").unwrap();
            }
        }
        Mishap::UnmountedRoot => fs::remove_dir_all(top.join("uploads")).unwrap(),
    }
}

#[test]
fn success_means_complete_data() {
    let (cluster, top) = setup();
    let roots = [top.join("data"), top.join("uploads")];
    cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\nfiles: {{roots: {roots:?}}}\n"
    ));
    let mut rng = seed::Rng::new(seed::of_run("gaps"));
    let mut mishaps = vec![Mishap::None];
    mishaps.extend(rng.subset(&MISHAPS[1..], 4));
    mishaps.extend((0..seed::count(1, 40)).map(|_| MISHAPS[rng.index(MISHAPS.len())]));
    let mut states = BTreeMap::new();
    for (round, mishap) in mishaps.into_iter().enumerate() {
        println!("round {round}: {mishap:?}");
        prepare(&top, round, mishap);
        let _ = cluster.backup(SOURCE);
        let newest = cluster.snapshots(SOURCE).remove(0);
        states.insert(newest.clone(), state_of(&top));
        let _ = ctl(
            &cluster,
            &format!("verify {SOURCE}@{newest} --test-restore --wait"),
        );
        let is_healthy = ctl(&cluster, "status --check").code == 0;
        assert!(mishap == Mishap::None || !is_healthy);

        let target = |name: &str| top.with_file_name(format!("{name}-{round}"));
        let restore =
            |name: &str, options: &str| format!("restore {SOURCE} --to {} {options}", target(name).display());
        let steps = format!(
            "[{{name: r, restore: {{source: {SOURCE}, agent: web1, to: {:?}}}}}]",
            target("plan")
        );
        cluster.apply(&format!("kind: RecoveryPlan\nname: p{round}\nsteps: {steps}\n"));
        let store = cluster.store_dir().display().to_string();
        let recover = format!(
            "recover --kit kit.txt --from {store} {SOURCE} --to {}",
            target("offline").display()
        );
        for (name, line) in [
            ("local", restore("local", "")),
            ("agent", restore("agent", "--agent web1")),
            ("plan", format!("plan run p{round} --yes")),
            ("offline", recover),
        ] {
            let output = ctl(&cluster, &line);
            let restored = state_of(&restored_root(&target(name), &top));
            assert!(output.code == 0 || !is_healthy, "{name}: {output:?}");
            if output.code == 0 {
                let mut named = states.iter().filter(|(id, _)| printed(&output).contains(*id));
                assert!(named.any(|(_, state)| *state == restored), "{name}: {output:?}");
            }
            // Without a controller, a mishap is known only once the catalog backup has it.
            if mishap != Mishap::None && name != "offline" && name != "plan" {
                assert_eq!(output.code, PARTIAL, "{name}: {output:?}");
                let text = |path: &str| String::from_utf8_lossy(&restored[Path::new(path)]).into_owned();
                assert_eq!(text("data/round"), round.to_string(), "{name}");
                assert_eq!(text("uploads/7"), "file 7", "{name}");
                let copy = restored_root(&target(name), &top).join("data/app.db");
                assert_eq!(sql(&copy, "PRAGMA integrity_check"), "ok\n", "{name}");
            }
        }

        // Each file on its own is either current or the last intact copy.
        let [text, database] = ["data/round", "data/app.db"].map(|path| top.join(path));
        assert_eq!(
            ctl(&cluster, &format!("cat {SOURCE} {}", text.display()))
                .ok()
                .text(),
            round.to_string()
        );
        let one = ctl(
            &cluster,
            &restore("one", &format!("--path {}", database.display())),
        );
        assert!([0, PARTIAL].contains(&one.code), "{one:?}");
        assert_eq!(
            sql(
                &restored_root(&target("one"), &database),
                "PRAGMA integrity_check"
            ),
            "ok\n"
        );
        if matches!(mishap, Mishap::CorruptPages | Mishap::DestroyedHeader) {
            let _ = ctl(&cluster, &format!("cat {SOURCE} {}", database.display())).expect_code(CONFLICT);
        }
        let _ = ctl(&cluster, &format!("retention accept {SOURCE}"));
    }
}

#[test]
fn a_broken_repository_neither_ages_the_others_unnoticed_nor_blocks_them() {
    let mut cluster = Cluster::start();
    cluster.add_git_agent("");
    let root = cluster.dir().join("git");
    for name in ["shop", "attic"] {
        git::commit(&root.join(name), "first", "1");
    }
    cluster.apply_git(&format!("roots: [{root:?}]"));
    let _ = cluster.backup(git::SOURCE).ok();
    fs::write(
        root.join("attic/.git/objects/info/alternates"),
        "/nonexistent/objects\n",
    )
    .unwrap();
    git::commit(&root.join("shop"), "today", "2");
    let _ = cluster.backup(git::SOURCE).expect_code(PARTIAL);

    let restore = |options: &str| ctl(&cluster, &format!("restore {} {options}", git::SOURCE));
    assert_reports(restore("--to all"), PARTIAL, "--repository");
    let _ = restore("--repository shop --to shop").ok();
    assert_eq!(
        git::git(&cluster.dir().join("shop"), "log -1 --format=%s"),
        "today"
    );
}

#[test]
fn a_file_that_only_grows_is_no_gap_but_a_rewritten_one_is() {
    let (cluster, root) = setup();
    let document = source_document(SOURCE, &root, &[]);
    cluster.apply(&format!("{document}limits: {{read_rate: 32MiB/s}}\n"));
    let line = [b"x".repeat(99), b"\n".into()].concat();
    let logs = [("small.log", 1), ("large.log", 40_000)].map(|(name, lines)| {
        fs::write(root.join(name), line.repeat(lines)).unwrap();
        fs::File::options().append(true).open(root.join(name)).unwrap()
    });
    let back_up_during = |write: &(dyn Fn(u64) + Sync)| {
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for number in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    write(number);
                    std::thread::park_timeout(std::time::Duration::from_millis(1));
                }
            });
            let backup = cluster.backup(SOURCE);
            is_done.store(true, Ordering::Relaxed);
            backup
        })
    };
    let _ = back_up_during(&|_| logs.iter().for_each(|mut log| log.write_all(&line).unwrap())).ok();
    let _ = ctl(&cluster, &format!("restore {SOURCE} --to grown")).ok();
    for (path, content) in state_of(&restored_root(&cluster.dir().join("grown"), &root)) {
        assert!(!content.is_empty() && fs::read(root.join(path)).unwrap().starts_with(&content));
    }

    let index = fs::File::create(root.join("index")).unwrap();
    index.write_all_at(&vec![1; 16 << 20], 0).unwrap();
    let torn = back_up_during(&|number| index.write_all_at(&number.to_le_bytes(), 0).unwrap());
    assert_reports(torn, FINDINGS, "changed each time it was read");
    assert_reports(ctl(&cluster, "status --check"), FINDINGS, "index changed");
    let _ = ctl(&cluster, &format!("restore {SOURCE} --to torn")).expect_code(PARTIAL);
    let log = root.join("small.log");
    let _ = ctl(
        &cluster,
        &format!("restore {SOURCE} --to log --path {}", log.display()),
    )
    .ok();
    cluster.apply(&source_document(SOURCE, &root, &["index"]));
    let _ = cluster.backup(SOURCE).ok();
    let _ = ctl(&cluster, "status --check").ok();
}
