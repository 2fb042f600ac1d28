//! The cases for files. The peer is restic, with an empty cache and a repository in MinIO.

use super::{
    case::{Case, Distant, Fixture},
    world::World,
};
use crate::dataset::tree::{Spec, TreeGenerator};

/// The number of files in a fixture whose size counts snapshots.
pub(super) const HISTORY_FILES: u64 = 500;

pub(super) const FUNCTIONS: &str = r#"
restic() {
    RESTIC_PASSWORD=bench AWS_ACCESS_KEY_ID=tester AWS_SECRET_ACCESS_KEY=$SECRET \
        command restic --repo "s3:$S3/backups/restic" "$@"
}
init_peer() { if $HAS_PEER; then restic init; fi; }
back_up_both() {
    back_up
    if $HAS_PEER; then restic backup "$DATA"; fi
}
declare_files() { declare_source "files: {roots: [$DATA]}" "$@"; }
fill_directory() { seq "$SIZE" | split -l 1 -d -a 8 - "$DATA/file-"; }
# Lists all files in `files`, and the largest in `largest`.
list_files() {
    find "$DATA" -type f | sort >files
    find "$DATA" -type f -printf '%s %p\n' | sort -n | tail -n 1 | cut -d ' ' -f 2 >largest
}
# change_files N: appends to a tenth of the files, which N selects, and lists them in `changed`.
change_files() {
    awk -v n="$1" 'NR % 10 == n % 10' files >changed
    while read -r file; do echo "$1" >>"$file"; done <changed
}
take_two_snapshots() {
    list_files; declare_files; init_peer
    back_up_both; change_files 1; back_up_both
    holdfastctl get snapshots -o name | sed "s|^|$SOURCE@|" >snapshots
    if $HAS_PEER; then restic list snapshots >peer-snapshots; fi
}
# Takes $SIZE snapshots, of which the last lacks a directory.
take_history() {
    list_files; declare_files "$@"
    mkdir "$DATA/uploads"; seq 120 | split -l 1 - "$DATA/uploads/"
    for number in $(seq 2 "$SIZE"); do back_up; change_files "$number"; done
    rm -r "$DATA/uploads"; back_up
}
same_tree() { diff -rq --no-dereference "$DATA" "$1"; }
# printed_files LIST: the output names exactly the files in LIST.
printed_files() { grep -o "$DATA/[^ ]*" printed | sort -u | comm -12 - files | cmp - "$1"; }
"#;

const BACKUP: Case = Case {
    name: "backup",
    prepare: "declare_files",
    holdfast: "back_up",
    check: r#"holdfastctl restore "$SOURCE" --to "$OUT"; same_tree "$OUT$DATA""#,
    peer: Some(r#"restic backup "$DATA""#),
    peer_check: Some(r#"restic restore latest --target "$OUT"; same_tree "$OUT$DATA""#),
    ..Case::BASE
};

const LS: Case = Case {
    name: "ls",
    holdfast: r#"holdfastctl ls -r "$SOURCE" "$DATA" -o name"#,
    check: "printed_files files",
    peer: Some("restic ls latest"),
    ..Case::BASE
};

const DIFF: Case = Case {
    name: "diff",
    holdfast: "holdfastctl diff $(<snapshots) -o name || [ $? = 4 ]",
    check: "printed_files changed",
    peer: Some("restic diff $(<peer-snapshots)"),
    ..Case::BASE
};

const RESTORE: Case = Case {
    name: "restore",
    holdfast: r#"holdfastctl restore "$SOURCE" --to "$OUT""#,
    check: r#"same_tree "$OUT$DATA""#,
    peer: Some(r#"restic restore latest --target "$OUT"; sync -f "$OUT""#),
    ..Case::BASE
};

const FIND: Case = Case {
    name: "find",
    holdfast: r#"holdfastctl find "$SOURCE" "$(basename "$(<largest)")""#,
    check: "printed_files largest",
    peer: Some(r#"restic find "$(basename "$(<largest)")""#),
    ..Case::BASE
};

const CAT: Case = Case {
    name: "cat",
    holdfast: r#"holdfastctl cat "$SOURCE" "$(<largest)""#,
    check: r#"cmp printed "$(<largest)""#,
    peer: Some(r#"restic dump latest "$(<largest)""#),
    ..Case::BASE
};

const TREE: Fixture = Fixture {
    name: "files",
    sizes: [200, 2_000],
    unit: "files",
    distant: Distant::Controller,
    needs: &[],
    peer: "restic",
    peer_needs: &["restic", "minio"],
    start: start_with_tree,
    functions: &[FUNCTIONS],
    setup: "take_two_snapshots",
    is_reusable: true,
    cases: &[],
};

/// All files are in one directory.
const DIRECTORY: Fixture = Fixture {
    name: "directory",
    sizes: [3_000, 300_000],
    start,
    ..TREE
};

pub(super) const FIXTURES: &[Fixture] = &[
    Fixture {
        setup: "init_peer",
        is_reusable: false,
        cases: &[
            BACKUP,
            Case {
                name: "protect",
                prepare: r#"holdfastctl agent allow-protect "$AGENT""#,
                holdfast: r#"protect files "$DATA""#,
                ..BACKUP
            },
        ],
        ..TREE
    },
    Fixture {
        cases: &[
            LS,
            DIFF,
            FIND,
            CAT,
            RESTORE,
            Case {
                name: "agent-restore",
                holdfast: r#"holdfastctl restore "$SOURCE" --to "$OUT" --agent "$AGENT""#,
                ..RESTORE
            },
            Case {
                name: "console-ls",
                uses_console: true,
                holdfast: r#"page /files "path=$DATA""#,
                check: r#"for name in $(ls "$DATA" | sed -n 1,100p); do grep -qF "$name" printed; done"#,
                peer: Some(r#"restic ls latest "$DATA""#),
                ..Case::BASE
            },
            Case {
                name: "console-find",
                uses_console: true,
                holdfast: r#"page /files/search "name=$(basename "$(<largest)")""#,
                check: r#"grep -q "download?[^>]*$(basename "$(<largest)")" printed"#,
                peer_check: Some(FIND.check),
                ..FIND
            },
            Case {
                name: "console-download",
                uses_console: true,
                holdfast: r#"page /files/download "path=$(<largest)""#,
                ..CAT
            },
            Case {
                name: "verify",
                holdfast: "holdfastctl verify --read-data",
                peer: Some("restic check --read-data"),
                ..Case::BASE
            },
            Case {
                name: "export",
                holdfast: r#"holdfastctl export "$SOURCE" --to "$OUT/export""#,
                check: r#"holdfastctl recover --from "$OUT/export" --kit kit.txt "$SOURCE" --to "$OUT/back"
                    same_tree "$OUT/back$DATA""#,
                ..Case::BASE
            },
            // This case adds snapshots, so it is the last.
            Case {
                name: "unchanged",
                ..BACKUP
            },
        ],
        ..TREE
    },
    Fixture {
        sizes: [50, 500],
        cases: &[Case {
            name: "console-archive",
            uses_console: true,
            holdfast: r#"page /files/archive "path=$DATA""#,
            check: r#"tar -xzf printed -C "$OUT"; same_tree "$OUT/data""#,
            peer: Some(r#"restic dump latest "$DATA""#),
            peer_check: Some(r#"tar -xf printed -C "$OUT"; same_tree "$OUT$DATA""#),
            ..Case::BASE
        }],
        ..TREE
    },
    Fixture {
        sizes: [5, 50],
        unit: "snapshots",
        start: start_with_history,
        setup: "take_history",
        cases: &[
            Case {
                name: "events",
                holdfast: r#"holdfastctl events "$SOURCE""#,
                check: r#"grep -q "delete-files .*$DATA/uploads .*120 files" printed"#,
                ..Case::BASE
            },
            Case {
                name: "console-events",
                uses_console: true,
                holdfast: "page /source events=1",
                check: "grep -q uploads printed; grep -q '120 files' printed",
                ..Case::BASE
            },
        ],
        ..TREE
    },
    Fixture {
        setup: "fill_directory; init_peer",
        is_reusable: false,
        cases: &[BACKUP],
        ..DIRECTORY
    },
    Fixture {
        setup: "fill_directory; take_two_snapshots",
        cases: &[LS, DIFF, RESTORE],
        ..DIRECTORY
    },
];

/// Writes a tree to `$DATA`, which must not exist.
pub(super) fn generate(world: &World, files: u64) -> anyhow::Result<()> {
    let spec = Spec {
        seed: world.setting.seed,
        files: files as usize,
    };
    TreeGenerator::new(spec).make(&world.data())?;
    Ok(())
}

fn start(world: &mut World) -> anyhow::Result<()> {
    if world.setting.has_peer {
        world.start_s3();
    }
    world.start_agent("");
    Ok(())
}

fn start_with_tree(world: &mut World) -> anyhow::Result<()> {
    generate(world, world.setting.amount)?;
    start(world)
}

fn start_with_history(world: &mut World) -> anyhow::Result<()> {
    generate(world, HISTORY_FILES)?;
    world.start_agent("");
    Ok(())
}
