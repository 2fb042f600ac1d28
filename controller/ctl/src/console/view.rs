//! The templates, and the queries, formats and charts that supply their values.

pub(super) mod chart;
pub(super) mod command;
pub(super) mod difference;
pub(super) mod events;
pub(super) mod format;
pub(super) mod history;
pub(super) mod kind;
pub(super) mod paging;
pub(super) mod query;
pub(super) mod schedule;
pub(super) mod templates;
pub(super) mod timeline;
pub(super) mod zone;
