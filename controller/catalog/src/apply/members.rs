//! Commands for the members of the controller cluster and their sites.

mod roster;
mod sites;
mod split;
