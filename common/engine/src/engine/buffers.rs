//! A pool of large buffers. Returning them to the allocator after each use would fragment the heap.

use parking_lot::Mutex;

/// Maximum total capacity of the pooled buffers, in bytes.
const POOLED_BYTES_MAX: usize = 8 << 20;

/// Empty buffers for the pieces of large files, available for reuse.
#[derive(Default)]
pub(super) struct BufferPool {
    free: Mutex<Vec<Vec<u8>>>,
}

impl BufferPool {
    /// Returns an empty buffer with a capacity of at least `len` bytes.
    pub fn take(&self, len: usize) -> Vec<u8> {
        let mut free = self.free.lock();
        let fitting = free.iter().position(|buffer| buffer.capacity() >= len);
        let buffer = fitting.map(|index| free.swap_remove(index));
        drop(free);
        buffer.unwrap_or_else(|| Vec::with_capacity(len))
    }

    /// Returns a buffer to the pool, or drops it if the pool is full.
    pub fn recycle(&self, mut buffer: Vec<u8>) {
        buffer.clear();
        let mut free = self.free.lock();
        let pooled: usize = free.iter().map(Vec::capacity).sum();
        if pooled + buffer.capacity() <= POOLED_BYTES_MAX {
            free.push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_buffers_are_empty_and_large_enough() {
        let buffers = BufferPool::default();
        let mut buffer = buffers.take(1000);
        buffer.extend_from_slice(&[1; 1000]);
        let address = buffer.as_ptr();
        buffers.recycle(buffer);
        let larger = buffers.take(2000);
        assert!(larger.as_ptr() != address, "too small");
        let reused = buffers.take(500);
        assert!(reused.as_ptr() == address && reused.is_empty());
        buffers.recycle(Vec::with_capacity(POOLED_BYTES_MAX + 1));
        assert!(buffers.free.lock().is_empty(), "too large to keep");
    }
}
