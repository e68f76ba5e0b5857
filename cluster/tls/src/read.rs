//! Reads a TLS session with socket reads as large as those of plain TCP.
//!
//! rustls asks its socket for about 4 KiB at a time. This module reads the ciphertext into the
//! caller's buffer instead, and overwrites it with the plaintext, so a connection needs no further
//! buffer.

use std::io::{self, BufRead, Read, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustls::ConnectionCommon;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// For a smaller buffer, rustls reads the socket itself.
const BULK_BYTES_MIN: usize = 8 << 10;

/// Replaces the `poll_read` of a tokio-rustls stream, whose parts are `socket` and `session`.
///
/// # Errors
/// Those of the socket; `UnexpectedEof` if the peer closed it without `close_notify`; `InvalidData`
/// for a bad record.
pub fn poll_read_tls<Side>(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    session: &mut ConnectionCommon<Side>,
    cx: &mut Context<'_>,
    buf: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    let start = buf.filled().len();
    loop {
        // rustls repeats its error, so the plaintext before a bad record can be returned first.
        let processed = session.process_new_packets();
        let drained = drain(session, buf);
        if buf.filled().len() > start {
            return Poll::Ready(Ok(()));
        }
        if let Err(error) = processed {
            // The alert leaves if the socket takes it at once. A failed session refuses a flush.
            let mut socket = Polled { socket, cx };
            while session.write_tls(&mut socket).is_ok_and(|count| count > 0) {}
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, error)));
        }
        if !drained.as_ref().is_err_and(would_block) {
            return Poll::Ready(drained);
        }
        if buf.remaining() < BULK_BYTES_MIN {
            match session.read_tls(&mut Polled { socket, cx }) {
                Err(error) if would_block(&error) => return Poll::Pending,
                read => read?,
            };
        } else {
            ready!(read_bulk(socket, session, cx, buf))?;
        }
    }
}

fn would_block(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

/// Moves decrypted bytes to `buf` until it is full or the peer has closed the session.
fn drain<Side>(session: &mut ConnectionCommon<Side>, buf: &mut ReadBuf<'_>) -> io::Result<()> {
    let mut reader = session.reader();
    while buf.remaining() > 0 {
        let plaintext = reader.fill_buf()?;
        let count = plaintext.len().min(buf.remaining());
        if count == 0 {
            break;
        }
        buf.put_slice(&plaintext[..count]);
        reader.consume(count);
    }
    Ok(())
}

/// Reads the socket once, and leaves only plaintext in `buf`. The session must hold no plaintext.
fn read_bulk<Side>(
    socket: &mut (impl AsyncRead + Unpin),
    session: &mut ConnectionCommon<Side>,
    cx: &mut Context<'_>,
    buf: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    let start = buf.filled().len();
    if Pin::new(socket).poll_read(cx, buf)?.is_pending() {
        // rustls shrinks its empty record buffer only at the start of a read.
        let _ = session.read_tls(&mut NoInput);
        return Poll::Pending;
    }
    let decrypted = decrypt_in_place(session, &mut buf.filled_mut()[start..]);
    buf.set_filled(start + decrypted.as_ref().map_or(0, |count| *count));
    Poll::Ready(decrypted.map(drop))
}

/// Passes `bytes` to the session, and returns how many bytes of plaintext it wrote over them. No
/// bytes mean the end of the stream.
///
/// The plaintext exceeds the consumed ciphertext only by the part of one record that an earlier
/// read brought. The session keeps that excess, which is below its limit of 16 KiB.
fn decrypt_in_place<Side>(
    session: &mut ConnectionCommon<Side>,
    bytes: &mut [u8],
) -> io::Result<usize> {
    let mut consumed = 0;
    let mut written = 0;
    loop {
        let count = session.read_tls(&mut &bytes[consumed..])?;
        consumed += count;
        let is_valid = session.process_new_packets().is_ok();
        // The caller's next `drain` meets the same error, if there is one.
        let free = &mut bytes[written..consumed];
        written += session.reader().read(free).unwrap_or(0);
        if count == 0 || consumed == bytes.len() || !is_valid {
            return Ok(written);
        }
    }
}

/// Presents one poll of a socket as a non-blocking read or write.
struct Polled<'a, 'b, S> {
    socket: &'a mut S,
    cx: &'a mut Context<'b>,
}

impl<S: AsyncRead + Unpin> Read for Polled<'_, '_, S> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let mut buf = ReadBuf::new(bytes);
        match Pin::new(&mut *self.socket).poll_read(self.cx, &mut buf) {
            Poll::Ready(result) => result.map(|()| buf.filled().len()),
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

impl<S: AsyncWrite + Unpin> Write for Polled<'_, '_, S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match Pin::new(&mut *self.socket).poll_write(self.cx, bytes) {
            Poll::Ready(result) => result,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A socket that has no data.
struct NoInput;

impl Read for NoInput {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }
}
