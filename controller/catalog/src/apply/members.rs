//! Commands for the members of the controller cluster and their sites.

pub(super) mod roster;
mod sites;
pub(super) mod split;
