//! Sends long responses in chunks, so that a response is never in memory whole.
//!
//! A handler returns [`Pieces`], which renders one item at a time from a compact snapshot. Each
//! chunk is rendered on a blocking thread once the client has taken the one before. No thread waits
//! for a slow client.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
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
    pub fn into_body(mut self, permit: impl Send + 'static) -> Body {
        let (first, is_last) = self.chunk();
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
                match leveret_host::spawn_blocking(move || (self.chunk(), self)).await {
                    Ok(rendered) => (next, self) = rendered,
                    Err(_) => return,
                }
            }
        });
        Body::new(Chunked {
            chunks,
            is_complete: false,
        })
    }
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
