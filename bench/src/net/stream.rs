//! A connection's bytes, with or without TLS.
//!
//! A non-blocking TLS stream behaves like a socket under edge-triggered epoll: a short read means
//! that the socket is empty, and a short write that it is full.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use rustls::ClientConnection;

use crate::error::{Context, Result};
use crate::uri::Uri;

/// The most bytes that TLS reads or encrypts at once.
const CHUNK_BYTES: usize = 128 << 10;

/// A connection to a broker. After `WouldBlock`, the next write must start with the same bytes.
pub struct Stream {
    socket: TcpStream,
    tls: Option<Box<Tls>>,
}

struct Tls {
    session: ClientConnection,
    ciphertext: Vec<u8>,
    /// The part of `ciphertext` that the session has not taken yet.
    unread: Range<usize>,
    /// Bytes that are encrypted, but count as written only when the socket has their records.
    unsent: usize,
    is_blocking: bool,
}

impl Stream {
    /// Connects, and completes the TLS handshake of an `amqps://` URI. Reads end after `timeout`.
    ///
    /// # Errors
    /// The connection or the handshake failed, or a TLS file is unusable.
    pub fn connect(uri: &Uri, timeout: Duration) -> Result<Stream> {
        let session = uri.tls.as_ref().map(|options| options.session(&uri.host));
        let session = session.transpose()?;
        let address = format!("{}:{}", uri.host, uri.port);
        let mut socket = TcpStream::connect((uri.host.as_str(), uri.port))
            .context(format!("connecting to {address}"))?;
        socket.set_nodelay(true).context("TCP_NODELAY")?;
        socket
            .set_read_timeout(Some(timeout))
            .context("SO_RCVTIMEO")?;
        let Some(mut session) = session else {
            return Ok(Stream { socket, tls: None });
        };
        session.set_buffer_limit(None);
        while session.is_handshaking() {
            session
                .complete_io(&mut socket)
                .context(format!("TLS handshake with {address}"))?;
        }
        let tls = Some(Box::new(Tls {
            session,
            ciphertext: vec![0; CHUNK_BYTES],
            unread: 0..0,
            unsent: 0,
            is_blocking: true,
        }));
        Ok(Stream { socket, tls })
    }

    /// Makes reads and writes return `WouldBlock` instead of waiting.
    pub fn set_nonblocking(&mut self) -> io::Result<()> {
        if let Some(tls) = &mut self.tls {
            tls.is_blocking = false;
        }
        self.socket.set_nonblocking(true)
    }
}

impl AsRawFd for Stream {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}

impl Read for Stream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match &mut self.tls {
            Some(tls) => tls.read(&mut self.socket, buf),
            None => self.socket.read(buf),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.tls {
            Some(tls) => tls.write(&mut self.socket, bytes),
            None => self.socket.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Tls {
    fn read(&mut self, socket: &mut TcpStream, buf: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        let mut is_drained = false;
        while filled < buf.len() {
            match self.session.reader().read(&mut buf[filled..]) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(_) if !self.unread.is_empty() => self.decrypt()?,
                Err(_) if filled > 0 && (is_drained || self.is_blocking) => break,
                Err(_) => match socket.read(&mut self.ciphertext) {
                    Ok(0) => break,
                    Ok(count) => {
                        self.unread = 0..count;
                        is_drained = count < CHUNK_BYTES;
                    }
                    Err(error) if filled > 0 && error.kind() == ErrorKind::WouldBlock => break,
                    Err(error) => return Err(error),
                },
            }
        }
        Ok(filled)
    }

    fn decrypt(&mut self) -> io::Result<()> {
        let mut unread = &self.ciphertext[self.unread.clone()];
        self.unread.start += self.session.read_tls(&mut unread)?;
        self.session
            .process_new_packets()
            .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        Ok(())
    }

    fn write(&mut self, socket: &mut TcpStream, bytes: &[u8]) -> io::Result<usize> {
        let mut written = 0;
        while written < bytes.len() {
            if self.unsent == 0 {
                let end = bytes.len().min(written + CHUNK_BYTES);
                self.session.writer().write_all(&bytes[written..end])?;
                self.unsent = end - written;
            }
            while self.session.wants_write() {
                match self.session.write_tls(socket) {
                    Ok(_) => {}
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    Err(_) if written > 0 => return Ok(written),
                    Err(error) => return Err(error),
                }
            }
            written += std::mem::take(&mut self.unsent);
        }
        Ok(written)
    }
}
