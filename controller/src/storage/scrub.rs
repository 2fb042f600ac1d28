//! Selects the objects that a scrub must read. The primary store, the members' stores and the secondary stores all use
//! it, and each records the last day whose share it has read.

use super::objects::{self, Object};
use crate::{
    blocking::blocking,
    catalog::{CatalogView, durable},
    error::Result,
};
use holdfast_core::UnixMillis;
use holdfast_policy::ScrubSchedule;
use std::{
    cell::Cell,
    path::{Path, PathBuf},
};

/// The shares of several days are read together if they have no more objects than this in total.
const COMBINED_OBJECTS_MAX: usize = 64;
/// The file in `data_dir` with the last scrubbed day of this controller's directory, in decimal.
const LAST_DAY_FILE: &str = "scrubbed-day";

/// The objects of one or more days.
pub(crate) struct Share {
    /// The last day that it covers.
    pub last_day: u64,
    /// The objects that have not been read yet.
    pub remaining: Vec<Object>,
}

impl Share {
    /// The share that follows `last_day`, if it is due. `is_held` selects the objects that the store should have.
    pub async fn next(
        view: &CatalogView,
        schedule: ScrubSchedule,
        last_day: u64,
        now: UnixMillis,
        is_held: impl Fn(&Object) -> bool + Send + 'static,
    ) -> Result<Option<Self>> {
        let Some((first_day, today)) = schedule.days_due(last_day, now).map(|days| days.into_inner()) else {
            return Ok(None);
        };
        let view = view.clone();
        blocking(move || {
            let is_due_by = |object: &Object, day| schedule.day_of(&object.hash, first_day) <= Some(day);
            let due_count = Cell::new(0);
            let mut remaining = objects::all(&view, |object| {
                let is_due = is_due_by(object, today) && is_held(object);
                due_count.set(due_count.get() + usize::from(is_due));
                is_due && (due_count.get() <= COMBINED_OBJECTS_MAX || is_due_by(object, first_day))
            })?;
            let last_day = if due_count.get() <= COMBINED_OBJECTS_MAX {
                today
            } else {
                first_day
            };
            remaining.retain(|object| is_due_by(object, last_day));
            Ok(Some(Self { last_day, remaining }))
        })
        .await
    }
}

/// The last scrubbed day of this controller's directory. A member continues from it as the leader and as a follower.
#[derive(Clone)]
pub(crate) struct LastDayFile(PathBuf);

impl LastDayFile {
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join(LAST_DAY_FILE))
    }

    pub async fn read(&self) -> Result<Option<u64>> {
        let path = self.0.clone();
        let content = blocking(move || durable::read(&path)).await?;
        Ok(content.and_then(|bytes| str::from_utf8(&bytes).ok()?.parse().ok()))
    }

    pub async fn remove(&self) -> Result<()> {
        let path = self.0.clone();
        blocking(move || durable::remove(&path)).await
    }

    pub async fn write(&self, day: u64) -> Result<()> {
        let path = self.0.clone();
        blocking(move || durable::replace(&path, day.to_string().as_bytes())).await
    }
}
