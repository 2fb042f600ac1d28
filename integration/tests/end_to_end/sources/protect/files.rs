//! Restores to the original location, and later additions to a file source.

use super::Host;
use holdfast_integration::{
    harness::{
        Output,
        exit_code::{CONFLICT, DENIED, FINDINGS, INVALID, NOT_FOUND},
    },
    wait,
};
use serde_json::json;
use std::{fs, path::Path};

/// Creates a directory with the file `a`, and returns its absolute path.
fn directory(host: &Host, name: &str) -> String {
    fs::create_dir(host.path(name)).unwrap();
    fs::write(host.path(name).join("a"), name).unwrap();
    host.path(name).canonicalize().unwrap().to_str().unwrap().into()
}

/// The rest of the line in which an error advises a command that starts with `start`.
#[track_caller]
fn advised(output: &Output, start: &str) -> String {
    let rest = output
        .stderr
        .lines()
        .find_map(|line| Some(line.rsplit_once(start)?.1));
    rest.unwrap_or_else(|| panic!("{output:?}")).into()
}

/// Runs `protect` on a terminal, and types `answers`.
fn answer(host: &Host, line: &str, answers: &str) -> Output {
    let agent = host.cluster.binaries().agent();
    let protect = format!("{} protect {line} --config agent.toml", agent.display());
    let mut command = host.cluster.command(Path::new("sh"));
    command.args([
        "-c",
        r#"printf '%s\n' $1 | script -qec "$2" /dev/null"#,
        "sh",
        answers,
        &protect,
    ]);
    Output::of(command)
}

#[test]
fn a_deleted_file_is_put_back_only_with_the_hosts_consent() {
    let host = Host::join("");
    let (uploads, other) = (directory(&host, "uploads"), directory(&host, "other"));
    let file = format!("{uploads}/a");
    let restore = |target: &str| {
        host.ctl(&format!(
            "restore db1/files --agent db1 --in-place --path {file} {target}"
        ))
    };
    assert!(
        host.protect("files uploads")
            .ok()
            .text()
            .contains("--allow-in-place")
    );
    fs::remove_file(&file).unwrap();

    // Both advised commands work as printed, and `--yes` alone has allowed nothing.
    let refused = restore("--to /").expect_code(DENIED);
    assert!(!refused.stderr.contains("add it to"), "{}", refused.stderr);
    let target = format!("--to {}", advised(&refused, "    --to "));
    assert_eq!(target, format!("--to {uploads} --strip-prefix {uploads}"));
    let refused = restore(&target).expect_code(DENIED);
    let allow = advised(&refused, "holdfast-agent protect ");
    assert!(allow.contains(" --config /"), "{allow}");
    let _ = host.protect(&allow).ok();
    let _ = restore(&target).ok();
    assert_eq!(fs::read_to_string(&file).unwrap(), "uploads");
    assert!(host.protect(&allow).ok().text().contains("Nothing to do"));
    let _ = restore("--to /").expect_code(DENIED);
    let _ = restore(&format!("--to {other}")).expect_code(DENIED);

    host.assert_refused("files --undo --allow-in-place", INVALID, "entire set-up");
    let _ = host.protect("files --undo").ok();
    let _ = restore(&target).expect_code(CONFLICT);
    let _ = restore(&format!("{target} --at now")).expect_code(DENIED);
    host.assert_refused(&allow, NOT_FOUND, "restore_targets");
    host.assert_refused(
        "files other/a --name single --allow-in-place",
        INVALID,
        "only to directories",
    );

    // A terminal is asked, separately from the confirmation of the plan.
    let asked = answer(&host, "files uploads --name files", "n y").ok().text();
    assert!(asked.contains("original location? [y/N]"), "{asked}");
    let _ = restore(&target).expect_code(DENIED);
    let _ = answer(&host, "files uploads --name files", "y y").ok();
    let _ = restore(&target).ok();
}

#[test]
fn a_file_is_put_back_with_only_its_source_and_path() {
    let host = Host::join("");
    let (uploads, inner) = (directory(&host, "uploads"), directory(&host, "uploads/inner"));
    let (file, sibling) = (format!("{inner}/a"), format!("{inner}/b"));
    let read = |path: &str| fs::read_to_string(path).unwrap();
    let restore = |options: &str| host.ctl(&format!("restore db1/files --path {file} --in-place {options}"));
    fs::write(&sibling, "old").unwrap();
    let _ = host.protect("files uploads").ok();

    // This machine could write the file, but the agent has no permission yet.
    let refused = restore("").expect_code(DENIED);
    assert!(refused.stderr.contains("with --agent db1"), "{refused:?}");
    let _ = host.protect(&advised(&refused, "holdfast-agent protect ")).ok();
    for path in [&file, &sibling] {
        fs::write(path, "changed").unwrap();
    }
    let _ = restore("--dry-run").ok();
    assert_eq!(read(&file), "changed");
    let _ = restore("").ok();
    assert_eq!([read(&file), read(&sibling)], ["uploads/inner", "changed"]);

    // A file in place of the parent directory is retained, and a missing directory is created.
    fs::remove_dir_all(&inner).unwrap();
    fs::write(&inner, "unrelated").unwrap();
    assert_ne!(restore("").code, 0);
    assert_eq!(read(&inner), "unrelated");
    fs::remove_file(&inner).unwrap();
    let _ = restore("").ok();
    assert_eq!(read(&file), "uploads/inner");
    assert!(!Path::new(&sibling).exists());
    assert_eq!(read(&format!("{uploads}/a")), "uploads");
}

#[test]
fn a_protected_directory_is_put_back_and_failures_have_usable_advice() {
    let host = Host::join("");
    let (uploads, inner) = (directory(&host, "uploads"), directory(&host, "uploads/inner"));
    let file = format!("{uploads}/a");
    let put_back = |host: &Host, path: &str| host.ctl(&format!("restore db1/files --path {path} --in-place"));
    let _ = host.protect("files uploads --allow-in-place").ok();
    fs::write(&file, "changed").unwrap();
    let _ = put_back(&host, &uploads).ok();
    assert_eq!(fs::read_to_string(&file).unwrap(), "uploads");

    // The advice for a symbolic link keeps the agent in the command, and that for a directory omits --delete.
    fs::remove_dir_all(&inner).unwrap();
    directory(&host, "uploads/moved");
    std::os::unix::fs::symlink("moved", &inner).unwrap();
    let link = put_back(&host, &inner);
    assert!(link.stderr.contains("command with --strip-prefix"), "{link:?}");
    fs::remove_file(&file).unwrap();
    fs::create_dir(&file).unwrap();
    let dir = put_back(&host, &file);
    assert!(
        dir.stderr.contains("move that directory away") && !dir.stderr.contains("--delete"),
        "{dir:?}"
    );

    let missing = put_back(&host, &format!("{uploads}/elsewhere/a"));
    let found = host.ctl(&advised(&missing, "holdfastctl ")).ok();
    assert!(found.text().contains(&file), "{found:?}");

    // A queued restore could replace what is written before the agent returns.
    let jobs = host.ctl("get jobs -o json").ok().rows().len();
    host.agent.kill();
    wait::until("the agent to disconnect", || {
        (host.ctl("get agents -o json").ok().rows()[0]["connected"] == false).then_some(())
    });
    let offline = put_back(&host, &file);
    assert!(
        offline.code != 0 && offline.stderr.contains("not connected"),
        "{offline:?}"
    );
    assert_eq!(host.ctl("get jobs -o json").ok().rows().len(), jobs);
}

#[test]
fn a_restore_without_a_destination_needs_exact_paths_and_a_named_host() {
    let host = Host::join("");
    let uploads = directory(&host, "uploads");
    let file = format!("{uploads}/a");
    let _ = host.protect("files uploads --allow-in-place").ok();
    let snapshots = host.ctl("get snapshots -o json").ok().rows();
    let id = snapshots[0]["id"].as_str().unwrap();
    fs::write(&file, "changed").unwrap();
    for (arguments, expected) in [
        ("db1/files".to_owned(), "--to"),
        ("db1/files --path a".to_owned(), "absolute"),
        (format!("db1/files --path {uploads}/*"), "pattern"),
        (format!("db1/files --path {uploads}/../uploads/a"), "`..`"),
        (
            format!("db1/files --path {file} --path {uploads}"),
            "one directory",
        ),
        (format!("db1/files --path {file} --delete"), "require --to"),
        (format!("{id} --path {file}"), "does not name"),
    ] {
        let refused = host
            .ctl(&format!("restore {arguments} --in-place"))
            .expect_code(INVALID);
        assert!(refused.stderr.contains(expected), "{refused:?}");
    }
    let _ = host
        .ctl(&format!("restore db1/files --path {file}"))
        .expect_code(INVALID);
    assert_eq!(fs::read_to_string(&file).unwrap(), "changed");
}

#[test]
fn paths_and_exclusions_are_added_by_the_host_and_an_administrator() {
    let host = Host::join("");
    let (first, second) = (directory(&host, "first"), directory(&host, "second"));
    let _ = host.protect("files first --exclude old --allow-in-place").ok();
    let settings = || host.ctl("get sources db1/files -o json").ok().rows()[0]["document"]["files"].clone();
    host.assert_refused("files --add", INVALID, "needs a path");
    host.assert_refused("files --add missing", NOT_FOUND, "missing");
    host.assert_refused("files --add first/a", INVALID, "is inside");

    for addition in ["files --add second", "files --add --exclude tmp"] {
        let before = settings();
        let pending = host.protect(addition).expect_code(FINDINGS);
        assert_eq!(settings(), before);
        let added = host.ctl(&advised(&pending, "holdfastctl ")).ok();
        assert_eq!(
            added.stderr.contains("now omits tmp"),
            addition.contains("tmp"),
            "{added:?}"
        );
        let _ = host.protect(addition).ok();
    }
    assert_eq!(settings()["roots"], json!([first, second]));
    assert_eq!(settings()["exclude"], json!(["old", "tmp"]));
    assert_eq!(
        host.ctl(&format!("cat db1/files {second}/a")).ok().text(),
        "second"
    );

    // The consent to overwrite the first directory does not extend to the second.
    for (dir, code) in [(&first, 0), (&second, DENIED)] {
        let line = format!("restore db1/files --agent db1 --in-place --to {dir} --strip-prefix {dir}");
        let _ = host.ctl(&line).expect_code(code);
    }
    let _ = host.protect("files first second --undo").ok();
    assert!(host.source_files().is_empty());
}

#[test]
fn linked_data_is_reported_until_it_is_protected_or_dismissed() {
    let host = Host::join("");
    let [_, pictures, cache, _] = ["app", "pictures", "cache", "covered"].map(|name| directory(&host, name));
    for (link, target) in [
        ("pictures", "../pictures"),
        ("cache", &cache),
        ("covered", "../covered/a"),
        ("inner", "a"),
        ("shell", "/bin/sh"),
        ("dangling", "../missing"),
    ] {
        std::os::unix::fs::symlink(target, host.path("app").join(link)).unwrap();
    }
    let _ = host.protect("files covered --name covered").ok();
    let printed = host.protect("files app").ok().text();
    assert_eq!(printed.matches("no source covers").count(), 2, "{printed}");
    let uncovered = || host.ctl("status -o json").json()["discovery"]["link_targets"].clone();
    let status = host.ctl("status").ok().text();
    assert!(
        status.lines().next().unwrap().contains("2 linked paths"),
        "{status}"
    );

    let (protect, dismiss) = (
        format!("files {pictures}"),
        format!("discover ignore db1:files:{cache}"),
    );
    assert!(status.contains(&protect) && status.contains(&dismiss), "{status}");
    let _ = host.protect(&protect).ok();
    assert_eq!(uncovered(), 1);
    let _ = host.ctl(&dismiss).ok();
    let _ = host.cluster.backup("db1/files").ok();
    assert_eq!(uncovered(), 0);
    assert!(!host.ctl("status").ok().text().contains("symbolic link"));
}

#[test]
fn each_directory_gets_a_valid_and_unused_name() {
    let host = Host::join("");
    for (dir, name) in [
        ("a", "files"),
        ("My+Pics", "files-my-pics"),
        ("my-pics", "files-my-pics-2"),
    ] {
        let printed = host
            .protect(&format!("files {}", directory(&host, dir)))
            .ok()
            .text();
        assert!(printed.contains(&format!("db1/{name} is protected")), "{printed}");
    }
}
