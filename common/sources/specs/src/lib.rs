//! The list of source kinds.

use holdfast_kind::Descriptor;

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
