//! Restores ownership, modes, extended attributes, flags and hard links.

mod above;
mod attributes;
mod deferred;
mod hard_links;
mod owners;
mod privileges;
mod unlocked;
