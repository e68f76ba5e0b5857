//! Sends long responses in chunks, so that a response is never in memory whole.
//!
//! A handler returns [`Pieces`], which renders one item at a time from a compact snapshot. Each
//! chunk is rendered on a blocking thread once the client has taken the one before. No thread waits
//! for a slow client.

use std::io::{self, Write};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use hyper::body::Frame;
use tokio::sync::mpsc;

/// The size of a chunk. A response that is not longer has a `Content-Length`.
const CHUNK_BYTES: usize = 128 << 10;
/// The time in which a client must take a chunk. After it the response fails, which frees its
/// snapshot and its permit.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);

/// The text of a response, in pieces that are rendered on demand.
pub struct Pieces(Box<dyn Iterator<Item = String> + Send>);

impl std::fmt::Debug for Pieces {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pieces")
    }
}

impl Iterator for Pieces {
    type Item = String;

    fn next(&mut self) -> Option<String> {
        self.0.next()
    }
}

impl Pieces {
    /// Wraps an iterator, which may block.
    pub fn new(pieces: impl Iterator<Item = String> + Send + 'static) -> Pieces {
        Pieces(Box::new(pieces.fuse()))
    }

    /// Renders the next chunk, and says whether it is the last.
    fn chunk(&mut self) -> (Bytes, bool) {
        let mut chunk = String::new();
        while chunk.len() < CHUNK_BYTES {
            match self.next() {
                Some(piece) => chunk.push_str(&piece),
                None => return (chunk.into(), true),
            }
        }
        (chunk.into(), false)
    }

    /// Renders the first chunk and starts a task for the others, which holds `permit`. Must be
    /// called on a blocking thread of the runtime.
    pub(crate) fn into_body(mut self, permit: impl Send + 'static) -> Body {
        body_of(move || self.chunk(), permit)
    }

    /// Like [`Pieces::into_body`], in the content coding `gzip`.
    pub(crate) fn into_gzip_body(mut self, permit: impl Send + 'static) -> Body {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        let chunk = move || {
            let (text, is_last) = self.chunk();
            // Writing to a vector cannot fail.
            let _ = encoder.write_all(&text);
            let _ = if is_last {
                encoder.try_finish()
            } else {
                encoder.flush()
            };
            (std::mem::take(encoder.get_mut()).into(), is_last)
        };
        body_of(chunk, permit)
    }
}

/// `chunk` renders the next chunk, and says whether it is the last.
fn body_of(
    mut chunk: impl FnMut() -> (Bytes, bool) + Send + 'static,
    permit: impl Send + 'static,
) -> Body {
    let (first, is_last) = chunk();
    if is_last {
        return Body::from(first);
    }
    let (sender, chunks) = mpsc::channel(1);
    leveret_host::spawn(async move {
        let _permit = permit;
        let mut next = (first, false);
        loop {
            let is_last = next.1;
            let sent = tokio::time::timeout(CHUNK_TIMEOUT, sender.send(next)).await;
            if is_last || !matches!(sent, Ok(Ok(()))) {
                return;
            }
            match leveret_host::spawn_blocking(move || (chunk(), chunk)).await {
                Ok(rendered) => (next, chunk) = rendered,
                Err(_) => return,
            }
        }
    });
    Body::new(Chunked {
        chunks,
        is_complete: false,
    })
}

/// The receiving end of a response's chunks.
struct Chunked {
    chunks: mpsc::Receiver<(Bytes, bool)>,
    is_complete: bool,
}

impl hyper::body::Body for Chunked {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.is_complete {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(match std::task::ready!(self.chunks.poll_recv(cx)) {
            Some((chunk, is_last)) => {
                self.is_complete = is_last;
                Ok(Frame::data(chunk))
            }
            // The error closes the connection, so that the client cannot take a part for the whole.
            None => Err(io::Error::other("the response was abandoned")),
        }))
    }
}
