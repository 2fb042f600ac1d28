//! The content of journal streams: batches of records, stored as range entries or sealed into frames.

mod batch;
mod compressed;
mod frame;

pub use batch::{Batch, Record, Records};
pub use compressed::CompressedRecord;
pub use frame::{Frame, FrameCodec};
