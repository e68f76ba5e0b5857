//! Reads only the definitions of a running node, which are the first records of a backup.

use std::io::{self, Cursor, Read};
use std::time::Duration;

use leveret_ctl::protocol::{Failure, exit};
use leveret_ctl::remote::Remote;
use leveret_topology::Command;

use super::Client;
use crate::format::{FormatError, Reader, Record, VERSION};
use crate::protocol::Step;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The commands that create the node's objects. Starts a backup, and ends it before its messages.
///
/// # Errors
/// The node refuses a backup, or its data are invalid.
pub fn read_definitions(remote: Remote) -> Result<Vec<Command>, Failure> {
    let mut client = Client {
        remote,
        timeout: TIMEOUT,
    };
    let opened = client.start(&Step::Open {
        vhost: None,
        lease_s: TIMEOUT.as_secs(),
        format: Some(VERSION),
    })?;
    let token = opened.token.unwrap_or_default();
    let commands = definitions_of(Chunks {
        client: &client,
        token: &token,
        chunk: Cursor::default(),
    });
    // The lease ends by itself if this fails.
    let _ = client.call(&Step::Close { token }, &[]);
    commands.map_err(|error| Failure::new(exit::SOFTWARE, format!("the node's data {error}")))
}

fn definitions_of(input: impl Read) -> Result<Vec<Command>, FormatError> {
    let mut reader = Reader::new(input)?;
    let mut commands = Vec::new();
    while let Some(Record::Definition(command)) = reader.next()? {
        commands.push(*command);
    }
    Ok(commands)
}

struct Chunks<'a> {
    client: &'a Client,
    token: &'a str,
    chunk: Cursor<Vec<u8>>,
}

impl Read for Chunks<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().len() as u64 {
            let token = self.token.to_owned();
            let done = self.client.call(&Step::Read { token }, &[]);
            self.chunk = Cursor::new(done.map_err(|failure| io::Error::other(failure.text))?.data);
        }
        self.chunk.read(buffer)
    }
}
