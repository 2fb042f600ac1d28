//! Collects the statistics of a restored database, on as many connections as loaded it.

use crate::{Client, DumpError, Result, database::Archive, sql::literal};
use holdfast_core::ErrorKind;
use std::thread;

/// Numbers the restored relations. A partition is analysed with its parent, and the catalogs are left to autovacuum.
const RELATIONS: &str =
    "SELECT oid::regclass::text AS name, row_number() OVER (ORDER BY oid) AS number FROM pg_class
    WHERE oid >= 16384 AND relkind IN ('r', 'm', 'p') AND relpersistence <> 't' AND NOT relispartition
        AND has_schema_privilege(relnamespace, 'USAGE')";

impl Archive<'_> {
    /// Runs `ANALYZE` on all tables and materialized views.
    pub(super) fn analyze(&self, client: &Client) -> Result<()> {
        // `ANALYZE` evaluates index expressions, so it needs the search path.
        let path = literal(self.search_path.unwrap_or_default());
        let jobs = self.jobs;
        thread::scope(|scope| {
            let start = |job: usize| {
                // The names pass through `psql` without conversion, because they may have no form in UTF-8.
                let script = format!(
                    "SET client_encoding = 'SQL_ASCII';
                     SELECT coalesce('ANALYZE ' || string_agg(name, ', '), '') AS statement FROM ({RELATIONS}) r
                     WHERE number % {jobs} = {job} \\gset
                     SET client_encoding = 'UTF8';
                     SELECT FROM set_config('search_path', {path}, false);
                     SET client_encoding = 'SQL_ASCII';
                     :statement;"
                );
                scope.spawn(move || client.execute(&script))
            };
            let threads: Vec<_> = (0..jobs).map(start).collect();
            for thread in threads {
                let panicked = |_| DumpError::new(ErrorKind::Internal, "a thread that runs ANALYZE failed");
                thread.join().map_err(panicked)??;
            }
            Ok(())
        })
    }
}
