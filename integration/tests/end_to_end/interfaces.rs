//! The command line, the web console, the API and their reference pages.

mod console;
mod destructive_changes;
mod help_topics;
mod listings;
mod reference;
mod released_surface;
mod restore_agreement;
mod third_party_clients;
mod version;
