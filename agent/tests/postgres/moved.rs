//! Tests PostgreSQL clusters in which parts of the data directory were moved elsewhere and replaced by symlinks.

use crate::{backup::Backups, server::Server};
use holdfast_integration::harness;
use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, symlink},
    path::Path,
};

/// Moves `path` out of the data directory and leaves a symlink in its place.
fn move_out(server: &Server, path: &Path) {
    let outside = server.dir().join("outside");
    fs::create_dir_all(&outside).unwrap();
    let to = outside.join(path.file_name().unwrap());
    #[expect(
        clippy::disallowed_methods,
        reason = "simulates a user's rename, which needs no fsync"
    )]
    fs::rename(path, &to).unwrap();
    symlink(&to, path).unwrap();
}

#[test]
fn symlinked_data_is_reported_as_missing_along_with_damaged_pages() {
    let mut server = Server::new();
    server.execute("CREATE DATABASE moved");
    server.execute("CREATE TABLE large AS SELECT generate_series(1, 1000) AS n");
    server.execute("CREATE TABLE damaged AS SELECT generate_series(1, 1000) AS n");
    let oid = server.query("SELECT oid FROM pg_database WHERE datname = 'moved'");
    let (large, damaged) = (server.file_of("large"), server.file_of("damaged"));
    server.stop_with("fast");
    let database = server.data().join("base").join(oid);
    let parts = [database, large, server.data().join("pg_xact")];
    parts.iter().for_each(|part| move_out(&server, part));
    // A symlinked configuration file is common and allowed.
    move_out(&server, &server.data().join("pg_hba.conf"));
    harness::Server::chown_all(server.dir());
    let file = File::options().write(true).open(damaged).unwrap();
    file.write_all_at(&[0x55; 100], 8000).unwrap();
    server.start();

    let mut expected: Vec<String> = parts
        .iter()
        .map(|part| {
            let relative = part.strip_prefix(server.data()).unwrap();
            format!("/postgresql/data/{}", relative.display())
        })
        .collect();
    expected.sort();
    let mut backups = Backups::of(&server);
    // The second backup must report the same symlinks as the first.
    for round in 0..2 {
        let (outcome, stats) = backups.back_up();
        let links = outcome
            .problems
            .iter()
            .filter(|problem| problem.reason.contains("it is a symbolic link to "));
        let mut links: Vec<_> = links
            .map(|problem| String::from_utf8(problem.path.to_vec()).unwrap())
            .collect();
        links.sort();
        assert_eq!(links, expected, "round {round}: {:?}", outcome.problems);
        assert_eq!(stats.snapshot().unreadable, 4, "round {round}");
        let manifest = backups.manifest(&outcome);
        assert_eq!(
            (&manifest["damaged_count"], &manifest["unreadable_count"]),
            (&1.into(), &3.into()),
            "round {round}"
        );
    }
}
