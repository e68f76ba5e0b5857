//! A socket of a node, to a client or a peer, with its buffers.

use std::io::{self, ErrorKind, Read, Write};

use mio::net::TcpStream;
use mio::{Interest, Registry, Token};

pub struct Link {
    stream: TcpStream,
    /// The bytes that were read and not used yet.
    pub input: Vec<u8>,
    pub output: Vec<u8>,
}

impl Link {
    pub fn new(mut stream: TcpStream, registry: &Registry, token: usize) -> io::Result<Link> {
        stream.set_nodelay(true)?;
        registry.register(
            &mut stream,
            Token(token),
            Interest::READABLE | Interest::WRITABLE,
        )?;
        Ok(Link {
            stream,
            input: Vec::new(),
            output: Vec::new(),
        })
    }

    /// Reads until the socket is empty. Fails at the end of the input.
    pub fn read(&mut self, scratch: &mut [u8]) -> io::Result<()> {
        loop {
            let read = match self.stream.read(scratch) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                read => read?,
            };
            self.input.extend_from_slice(&scratch[..read]);
            // A stream socket that gives less than was asked is empty (epoll(7)).
            if read < scratch.len() {
                return Ok(());
            }
        }
    }

    /// Writes as much of the output as the socket takes.
    pub fn flush(&mut self) -> io::Result<()> {
        while !self.output.is_empty() {
            match self.stream.write(&self.output) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                written => drop(self.output.drain(..written?)),
            }
        }
        Ok(())
    }
}
