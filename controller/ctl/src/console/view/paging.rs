//! Splits a list into numbered pages.

use serde::Serialize;

/// One page of a list.
#[derive(Serialize)]
pub(in crate::console) struct Paged<T> {
    pub(in crate::console) items: Vec<T>,
    /// Counts from 1.
    number: usize,
    pages: usize,
    total: usize,
}

impl<T> Paged<T> {
    /// Selects a page of `size` items. A number beyond either end selects the nearest page.
    pub(in crate::console) fn of(all: Vec<T>, number: usize, size: usize) -> Self {
        let total = all.len();
        let pages = total.div_ceil(size).max(1);
        let number = number.clamp(1, pages);
        Self {
            items: all.into_iter().skip((number - 1) * size).take(size).collect(),
            number,
            pages,
            total,
        }
    }

    pub(in crate::console) fn map<U>(self, convert: impl FnMut(T) -> U) -> Paged<U> {
        Paged {
            items: self.items.into_iter().map(convert).collect(),
            number: self.number,
            pages: self.pages,
            total: self.total,
        }
    }
}
