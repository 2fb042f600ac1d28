//! Pins the JSON and the catalog bytes of the job records, as version 0.1.0 defined them.

use super::{ClusterReport, Finding, RecoverySpec, RestoreOptions, RunStats, TableRows, TestCheck};
use crate::kv::{decode, encode};
use serde::{Serialize, de::DeserializeOwned};
use std::fmt::Debug;

/// Asserts that the record given as `json` serialises back to the same JSON, and that `stored` is its catalog encoding.
#[track_caller]
fn assert_encodings<T: Serialize + DeserializeOwned + PartialEq + Debug>(json: &str, stored: &[u8]) {
    let record: T = serde_json::from_str(json).unwrap();
    assert_eq!(serde_json::to_string(&record).unwrap(), json);
    assert_eq!(encode(&record).unwrap(), stored);
    assert_eq!(decode::<T>(stored).unwrap(), record);
}

#[test]
fn job_records_keep_their_serialised_forms() {
    assert_encodings::<RunStats>(
        concat!(
            r#"{"files":1,"dirs":2,"symlinks":3,"others":4,"skipped":5,"bytes":6,"files_unchanged":7,"#,
            r#""bytes_read":8,"chunks_new":9,"bytes_new":10,"bytes_stored":11,"files_vanished":12,"#,
            r#""files_changing":13,"unreadable":14,"packs":15}"#
        ),
        b"\x01\x8f\xa5files\x01\xa4dirs\x02\xa8symlinks\x03\xa6others\x04\xa7skipped\x05\xa5bytes\x06\
          \xaffiles_unchanged\x07\xaabytes_read\x08\xaachunks_new\x09\xa9bytes_new\x0a\xacbytes_stored\
          \x0b\xaefiles_vanished\x0c\xaefiles_changing\x0d\xaaunreadable\x0e\xa5packs\x0f",
    );
    assert_encodings::<Finding>(
        r#"{"what":"a","why":"b","fix":"c"}"#,
        b"\x01\x83\xa4what\xa1a\xa3why\xa1b\xa3fix\xa1c",
    );
    assert_encodings::<RestoreOptions>(
        concat!(
            r#"{"dry_run":false,"keep_newer":true,"only_missing":false,"overwrite":true,"#,
            r#""no_space_check":false,"strip_prefix":"f"}"#
        ),
        b"\x01\x86\xa7dry_run\xc2\xaakeep_newer\xc3\xaconly_missing\xc2\xa9overwrite\xc3\
          \xaeno_space_check\xc2\xacstrip_prefix\xa1f",
    );
    assert_encodings::<RecoverySpec>(
        r#"{"target":"a","value":"b","timeline":"c"}"#,
        b"\x01\x83\xa6target\xa1a\xa5value\xa1b\xa8timeline\xa1c",
    );
    assert_encodings::<TestCheck>(
        r#"{"name":"a","state":"b","detail":"c"}"#,
        b"\x01\x83\xa4name\xa1a\xa5state\xa1b\xa6detail\xa1c",
    );
    assert_encodings::<TableRows>(
        r#"{"database":"a","table":"b","rows":3}"#,
        b"\x01\x83\xa8database\xa1a\xa5table\xa1b\xa4rows\x03",
    );
    assert_encodings::<ClusterReport>(
        concat!(
            r#"{"dir":"a","complete":true,"system_id":3,"server_version":"d","tablespaces":[{"oid":5,"#,
            r#""name":"f","dir":"g"}],"wal_aside":"h","recovery":{"timeline":9,"reaches":"j","#,
            r#""wal_files":11,"wal_bytes":12,"missing":"m","taken_over":["n"],"left_aside":["o"]},"#,
            r#""server":{"state":"p","recovered":{"lsn":"q","timeline":18,"last_commit_at":19,"#,
            r#""reason":"t"},"log":"u"},"damaged_count":22,"damaged":[{"file":"w","block":24}],"#,
            r#""replayed":{"until":25,"backup_started_at":26,"from_standby":false}}"#
        ),
        b"\x01\x8b\xa3dir\xa1a\xa8complete\xc3\xa9system_id\x03\xaeserver_version\xa1d\xabtablespaces\
          \x91\x83\xa3oid\x05\xa4name\xa1f\xa3dir\xa1g\xa9wal_aside\xa1h\xa8recovery\x87\xa8timeline\
          \x09\xa7reaches\xa1j\xa9wal_files\x0b\xa9wal_bytes\x0c\xa7missing\xa1m\xaataken_over\x91\
          \xa1n\xaaleft_aside\x91\xa1o\xa6server\x83\xa5state\xa1p\xa9recovered\x84\xa3lsn\xa1q\
          \xa8timeline\x12\xaelast_commit_at\x13\xa6reason\xa1t\xa3log\xa1u\xaddamaged_count\x16\
          \xa7damaged\x91\x82\xa4file\xa1w\xa5block\x18\xa8replayed\x83\xa5until\x19\
          \xb1backup_started_at\x1a\xacfrom_standby\xc2",
    );
}

#[test]
fn a_cluster_report_omits_only_the_replayed_wal_if_absent() {
    assert_encodings::<ClusterReport>(
        concat!(
            r#"{"dir":"a","complete":true,"system_id":3,"server_version":"d","tablespaces":[],"#,
            r#""wal_aside":"h","recovery":null,"server":null,"damaged_count":22,"damaged":[]}"#
        ),
        b"\x01\x8a\xa3dir\xa1a\xa8complete\xc3\xa9system_id\x03\xaeserver_version\xa1d\xabtablespaces\
          \x90\xa9wal_aside\xa1h\xa8recovery\xc0\xa6server\xc0\xaddamaged_count\x16\xa7damaged\x90",
    );
}
