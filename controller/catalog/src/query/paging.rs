//! Iteration over a list of the catalog, one page at a time.

use super::Page;
use crate::error::Result;
use holdfast_core::limits::LIST_PAGE;

/// Iterates over the list that `read` returns in pages, given a cursor and a limit.
///
/// A page is read only when the previous one is used up, so memory is bounded and no lock is held in between. On a live
/// view, each page shows the state at the time of its read. The iteration ends after an error.
pub fn paged<T, F>(read: F) -> Paged<T, F>
where
    F: FnMut(Option<&[u8]>, usize) -> Result<Page<T>>,
{
    Paged {
        read,
        after: None,
        limit: LIST_PAGE,
        growth: 1,
        is_finished: false,
        items: Vec::new().into_iter(),
    }
}

/// The iterator that [`paged`] returns.
#[must_use]
pub struct Paged<T, F> {
    read: F,
    after: Option<Vec<u8>>,
    limit: usize,
    /// The factor by which `limit` grows after each page, up to `LIST_PAGE`.
    growth: usize,
    is_finished: bool,
    /// The remaining records of the current page.
    items: std::vec::IntoIter<T>,
}

impl<T, F: FnMut(Option<&[u8]>, usize) -> Result<Page<T>>> Paged<T, F> {
    /// Starts after this key; `None` starts at the beginning.
    pub fn after(self, after: Option<Vec<u8>>) -> Self {
        Self { after, ..self }
    }

    /// Reads `limit` records at a time. The default, and the maximum, is `LIST_PAGE`.
    pub fn page_size(self, limit: usize) -> Self {
        Self { limit, ..self }
    }

    /// Quadruples the page size after each page, for searches that usually end early.
    pub fn growing(self) -> Self {
        Self { growth: 4, ..self }
    }

    /// Reads the next page, which may be empty; `None` at the end. Use either this or the iterator, not both.
    pub fn next_page(&mut self) -> Result<Option<Vec<T>>> {
        // Set the flag in advance, so that a failed read ends the iteration.
        if std::mem::replace(&mut self.is_finished, true) {
            return Ok(None);
        }
        let page = (self.read)(self.after.as_deref(), self.limit.min(LIST_PAGE))?;
        self.is_finished = page.next.is_none();
        self.after = page.next;
        self.limit = self.limit.saturating_mul(self.growth);
        Ok(Some(page.items))
    }

    /// Collects all records.
    pub fn into_vec(self) -> Result<Vec<T>> {
        self.collect()
    }

    /// Collects the values that `extract` returns, and skips the records for which it returns `None`.
    pub fn select<U>(self, mut extract: impl FnMut(T) -> Option<U>) -> Result<Vec<U>> {
        self.filter_map(|item| item.map(&mut extract).transpose())
            .collect()
    }
}

impl<T, F: FnMut(Option<&[u8]>, usize) -> Result<Page<T>>> Iterator for Paged<T, F> {
    type Item = Result<T>;

    fn next(&mut self) -> Option<Result<T>> {
        while self.items.as_slice().is_empty() {
            match self.next_page().transpose()? {
                Ok(items) => self.items = items.into_iter(),
                Err(error) => return Some(Err(error)),
            }
        }
        self.items.next().map(Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;

    /// A page of the numbers below 100, each of which is its own key.
    fn numbers(after: Option<&[u8]>, limit: usize) -> Result<Page<u8>> {
        let items: Vec<u8> = (after.map_or(0, |key| key[0] + 1)..100).take(limit).collect();
        let next = items.get(limit - 1).map(|last| vec![*last]);
        Ok(Page { items, next })
    }

    #[test]
    fn every_page_size_yields_all_records_after_the_key() {
        for size in [1, 7, 90, 91] {
            let found = paged(numbers).after(Some(vec![9])).page_size(size).into_vec();
            assert_eq!(found.unwrap(), (10..100).collect::<Vec<u8>>());
        }
    }

    #[test]
    fn pages_grow_and_are_read_only_when_needed() {
        let mut limits = Vec::new();
        let list = paged(|after, limit| {
            limits.push(limit);
            numbers(after, limit)
        });
        assert_eq!(list.page_size(1).growing().take(21).count(), 21);
        assert_eq!(limits, [1, 4, 16]);
    }

    #[test]
    fn an_empty_page_does_not_end_the_list_but_an_error_does() {
        let mut list = paged(|after, _| match after {
            None => Ok(Page::<u8> {
                items: Vec::new(),
                next: Some(vec![0]),
            }),
            Some(_) => Err(Error::Internal("unreadable".into())),
        });
        assert!(list.next().unwrap().is_err());
        assert!(list.next().is_none());
    }
}
