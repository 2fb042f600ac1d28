//! A pool of large buffers. Returning them to the allocator after each use would fragment the heap.

use parking_lot::Mutex;

/// Maximum total capacity of the pooled buffers, in bytes.
const KEPT_MAX: usize = 8 << 20;

/// The buffers of stored pieces, available for reuse.
#[derive(Default)]
pub(super) struct Buffers {
    free: Mutex<Vec<Vec<u8>>>,
}

impl Buffers {
    /// Returns an empty buffer with a capacity of at least `len` bytes.
    pub fn take(&self, len: usize) -> Vec<u8> {
        let mut free = self.free.lock();
        let fitting = free.iter().position(|buffer| buffer.capacity() >= len);
        let buffer = fitting.map(|index| free.swap_remove(index));
        drop(free);
        buffer.unwrap_or_else(|| Vec::with_capacity(len))
    }

    /// Returns a buffer to the pool, or drops it if the pool is full.
    pub fn give(&self, mut buffer: Vec<u8>) {
        buffer.clear();
        let mut free = self.free.lock();
        let pooled: usize = free.iter().map(Vec::capacity).sum();
        if pooled + buffer.capacity() <= KEPT_MAX {
            free.push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_comes_back_empty_and_large_enough() {
        let buffers = Buffers::default();
        let mut buffer = buffers.take(1000);
        buffer.extend_from_slice(&[1; 1000]);
        let address = buffer.as_ptr();
        buffers.give(buffer);
        let larger = buffers.take(2000);
        assert!(larger.as_ptr() != address, "too small");
        let reused = buffers.take(500);
        assert!(reused.as_ptr() == address && reused.is_empty());
        buffers.give(Vec::with_capacity(KEPT_MAX + 1));
        assert!(buffers.free.lock().is_empty(), "too large to keep");
    }
}
