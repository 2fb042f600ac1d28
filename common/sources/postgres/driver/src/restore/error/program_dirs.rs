//! The directories in which distributions install the programs of PostgreSQL.

/// Where Debian, Red Hat, SUSE, Alpine and a build from source put the programs.
pub fn package_bin_dirs(major: u32) -> [String; 5] {
    [
        format!("/usr/lib/postgresql/{major}/bin"),
        format!("/usr/pgsql-{major}/bin"),
        format!("/usr/lib/postgresql{major}/bin"),
        format!("/usr/libexec/postgresql{major}"),
        "/usr/local/pgsql/bin".into(),
    ]
}
