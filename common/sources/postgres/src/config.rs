//! Reads and writes the configuration files of a server.

mod includes;
mod restored_settings;
mod standby_limits;
mod standby_names;
