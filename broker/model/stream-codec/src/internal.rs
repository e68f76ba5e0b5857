//! Interfaces between Leveret's own crates. They are not offered to programs, and may change in any
//! release.

pub use crate::batch::{Batch, BatchError, Compression, Records};
pub use crate::chunk::{CHUNK_HEADER_BYTES, Chunk, ChunkWriter};
pub use crate::client_frame::ClientFrame;
pub use crate::copied::CopiedMessage;
pub use crate::entry::{Entry, Publish, Published, put_publish};
pub use crate::field::Malformed;
pub use crate::frame::{FrameTooLarge, HEARTBEAT, SIZE_BYTES, next_frame};
pub use crate::numbers::{Code, Key};
pub use crate::request::{CommandVersion, OffsetSpec, Pairs, Request};
pub use crate::response::{Broker, Response, ResponseBody, StreamMetadata};
pub use crate::server_frame::ServerFrame;
pub use crate::stored::{CHUNK_BYTES_MAX, NewChunk, StoredChunk};
