//! The TLS stream between two nodes, with large socket reads and writes.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use leveret_tls::poll_read_tls;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;

use super::Stream;

/// The most bytes that are encrypted for one socket write. With rustls's default of 64 KiB, a batch
/// of frames would take several writes.
const WRITE_BYTES: usize = 256 << 10;

/// The halves of an established session.
pub(super) fn split<S>(mut stream: TlsStream<S>) -> Stream
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    match &mut stream {
        TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(Some(WRITE_BYTES)),
        TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(Some(WRITE_BYTES)),
    }
    let (read, write) = tokio::io::split(PeerStream(stream));
    (Box::new(read), Box::new(write))
}

struct PeerStream<S>(TlsStream<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for PeerStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = match &mut self.0 {
            TlsStream::Client(stream) => {
                let (socket, session) = stream.get_mut();
                poll_read_tls(socket, session, cx, buf)
            }
            TlsStream::Server(stream) => {
                let (socket, session) = stream.get_mut();
                poll_read_tls(socket, session, cx, buf)
            }
        };
        // A peer that exits sends no `close_notify`. The frames' lengths reveal a truncation.
        read.map(|read| match read {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            other => other,
        })
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for PeerStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
