//! How much goes into one page beside the wanted file: less on a slow link, where a full page would never be kept in time.

use super::TOGETHER;
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// Bytes of segments that go into one page, if there are as many ready: one alone if it is larger.
const PAGE_BYTES: u64 = 64 << 20;
/// The size to which pages grow on a fast link. Nothing is compressed while a page is committed.
const PAGE_BYTES_MAX: u64 = 256 << 20;
/// A page that took this share of the time may be followed by one of twice its size.
const QUICK_SHARE: u32 = 4;

/// See the module.
pub(super) struct PageRoom(AtomicU64);

impl PageRoom {
    pub fn new() -> Self {
        Self(AtomicU64::new(PAGE_BYTES))
    }

    /// Bytes of the next page.
    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// A page of several files was not kept in time: each goes alone from now on.
    pub fn was_too_much(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    /// A page of so many bytes was kept, and how long that took.
    pub fn was_kept(&self, bytes: u64, took: Duration) {
        if took < TOGETHER / QUICK_SHARE {
            let more = bytes.saturating_mul(2).min(PAGE_BYTES_MAX);
            self.0.fetch_max(more, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 16 << 20;

    #[test]
    fn on_a_slow_link_a_page_is_sent_in_vain_only_once() {
        for (secs, expected) in [(30, 0), (12, 0), (9, PAGE_BYTES), (0, PAGE_BYTES_MAX)] {
            let room = PageRoom::new();
            let mut in_vain = 0;
            for _ in 0..20 {
                let segments = (room.bytes() / SEGMENT).max(1);
                let took = Duration::from_secs(secs * segments);
                if segments > 1 && took > TOGETHER {
                    in_vain += 1;
                    room.was_too_much();
                } else {
                    room.was_kept(segments * SEGMENT, took);
                }
            }
            assert_eq!((room.bytes(), in_vain <= 1), (expected, true), "{secs} s each");
        }
    }

    #[test]
    fn pages_grow_again_when_the_link_is_faster() {
        let room = PageRoom::new();
        room.was_too_much();
        for (segments, secs, expected) in [(1, 9, 2), (2, 18, 2), (2, 4, 4), (4, 1, 8), (1, 1, 8)] {
            room.was_kept(segments * SEGMENT, Duration::from_secs(secs));
            assert_eq!(room.bytes(), expected * SEGMENT);
        }
    }
}
