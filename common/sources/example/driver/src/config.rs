//! The sections of `agent.toml` for this kind.

use holdfast_engine::config::Table;
use holdfast_example_spec::Section;

pub(crate) static SECTIONS: Table<Section> = Table::new(holdfast_example_spec::KIND, Section::check);
