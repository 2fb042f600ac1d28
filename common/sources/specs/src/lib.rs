//! The list of source kinds.

use holdfast_kind::{Descriptor, protect::Protect, snapshots::Snapshots};

static DESCRIPTORS: &[&Descriptor] = &[
    &holdfast_files_spec::DESCRIPTOR,
    &holdfast_postgres_spec::DESCRIPTOR,
    &holdfast_dump_spec::DESCRIPTOR,
    &holdfast_redis_spec::DESCRIPTOR,
    &holdfast_git_spec::DESCRIPTOR,
    &holdfast_kubernetes_spec::DESCRIPTOR,
    &holdfast_volumes_spec::DESCRIPTOR,
    &holdfast_bucket_spec::DESCRIPTOR,
    &holdfast_logs_spec::DESCRIPTOR,
    &holdfast_command_spec::DESCRIPTOR,
];

/// All kinds, in the order in which help and forms list them.
pub fn all() -> impl Iterator<Item = &'static Descriptor> + Clone {
    DESCRIPTORS.iter().copied()
}

/// Returns the descriptor of a kind, or `None` if this version does not have the kind.
#[must_use]
pub fn find(name: &str) -> Option<&'static Descriptor> {
    all().find(|descriptor| descriptor.name == name)
}

/// Describes the snapshots of a kind, which may be unknown.
#[must_use]
pub fn snapshots(name: &str) -> &'static Snapshots {
    find(name).map_or(&Snapshots::DEFAULT, |descriptor| &descriptor.snapshots)
}

/// Describes how the sources of a kind, which may be unknown, are set up.
#[must_use]
pub fn protect(name: &str) -> &'static Protect {
    find(name).map_or(&Protect::DEFAULT, |descriptor| &descriptor.protect)
}

#[cfg(test)]
mod tests {
    use holdfast_kind::snapshots::Role;

    #[test]
    fn the_role_depends_on_the_kind_and_its_settings() {
        for (kind, settings, role) in [
            ("kubernetes", "{}", Role::Other),
            ("kubernetes", r#"{"claims":{}}"#, Role::Files),
            ("postgres_dump", "{}", Role::Database),
            ("redis", "{}", Role::Database),
            ("bucket", "{}", Role::Files),
            ("future", "{}", Role::Other),
        ] {
            assert_eq!(super::snapshots(kind).role_with(settings), role, "{kind}");
        }
    }
}
