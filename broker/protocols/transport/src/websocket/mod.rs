//! WebSockets (RFC 6455) as a byte stream, for AMQP, MQTT and STOMP.
//!
//! tungstenite does the handshake and the frame headers. Payloads pass through without being
//! collected, so the inner protocol's size limits apply, and an idle connection has no buffer.

mod decode;
mod handshake;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

use crate::probe::OverTcp;
use decode::Decoder;
pub(super) use handshake::accept;

/// An open WebSocket. Each write becomes one message. After a short or pending write, the caller
/// must offer the remaining bytes again.
pub(super) struct WebSocket<S> {
    stream: S,
    decoder: Decoder,
    /// Messages that are UTF-8 are sent as text.
    prefers_text: bool,
    /// Unwritten headers and control frames.
    prefix: Vec<u8>,
    /// The payload bytes that the current message still needs.
    owed: usize,
    has_sent_close: bool,
}

impl<S: OverTcp> OverTcp for WebSocket<S> {
    fn socket(&self) -> &leveret_host::net::TcpStream {
        self.stream.socket()
    }
}

impl<S: AsyncWrite + Unpin> WebSocket<S> {
    fn put_header(&mut self, opcode: OpCode, length: usize) {
        let header = FrameHeader {
            opcode,
            ..FrameHeader::default()
        };
        // Writing to a vector cannot fail.
        let _ = header.format(length as u64, &mut self.prefix);
    }

    /// Writes the control frames that are due, unless a message is half written.
    fn poll_control(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.owed == 0 {
            if self.prefix.is_empty() {
                let Some(payload) = self.decoder.ping.take().filter(|_| !self.has_sent_close)
                else {
                    break;
                };
                self.put_header(OpCode::Control(Control::Pong), payload.len());
                self.prefix.extend(payload);
            }
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.prefix))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.prefix.drain(..written),
            };
        }
        Poll::Ready(Ok(()))
    }

    fn put_close(&mut self, code: CloseCode) {
        if !std::mem::replace(&mut self.has_sent_close, true) && self.owed == 0 {
            self.put_header(OpCode::Control(Control::Close), size_of::<u16>());
            self.prefix.extend(u16::from(code).to_be_bytes());
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for WebSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Some(code) = this.decoder.end {
            this.put_close(code);
        }
        if this.decoder.ping.is_some() || !this.prefix.is_empty() {
            // Input does not wait for these frames, and the read below notices a broken socket.
            let _ = Pin::new(&mut *this).poll_flush(cx);
        }
        match this.decoder.end {
            None => {}
            Some(CloseCode::Normal) => return Poll::Ready(Ok(())),
            Some(code) => {
                let why = format!("the client sent an invalid WebSocket frame (close code {code})");
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, why)));
            }
        }
        let start = buf.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
        let raw = buf.filled_mut().get_mut(start..).unwrap_or_default();
        let (read, payload) = (raw.len(), this.decoder.decode(raw));
        buf.set_filled(start + payload);
        if payload == 0 && this.decoder.end.is_some() {
            return Pin::new(this).poll_read(cx, buf);
        }
        if read > 0 && payload == 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WebSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let (this, length) = (self.get_mut(), parts.iter().map(|part| part.len()).sum());
        if this.has_sent_close || length == 0 {
            // An error would drop the input that the client sent before its close frame.
            return Poll::Ready(Ok(length));
        }
        if this.owed == 0 {
            ready!(this.poll_control(cx))?;
            let is_text = this.prefers_text && parts.iter().all(|it| str::from_utf8(it).is_ok());
            this.put_header(
                OpCode::Data(if is_text { Data::Text } else { Data::Binary }),
                length,
            );
            this.owed = length;
        }
        loop {
            let payload = parts.iter().scan(this.owed, |left, part| {
                let part = part.get(..*left).unwrap_or(part);
                *left -= part.len();
                Some(part)
            });
            let slices = [&*this.prefix].into_iter().chain(payload);
            let slices: Vec<_> = slices
                .filter(|it| !it.is_empty())
                .map(IoSlice::new)
                .collect();
            let written = ready!(Pin::new(&mut this.stream).poll_write_vectored(cx, &slices))?;
            let of_payload = written.saturating_sub(this.prefix.len());
            this.prefix.drain(..written - of_payload);
            this.owed -= of_payload;
            if of_payload > 0 || written == 0 {
                return Poll::Ready(Ok(of_payload));
            }
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = match ready!(self.poll_control(cx)) {
            Ok(()) => ready!(Pin::new(&mut self.stream).poll_flush(cx)),
            failed => failed,
        };
        Poll::Ready(if self.has_sent_close { Ok(()) } else { flushed })
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.put_close(CloseCode::Normal);
        ready!(self.poll_control(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
