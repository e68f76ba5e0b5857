//! The standard streams of a command.

use std::io::{ErrorKind, Read, Write};

use crate::protocol::{Failure, exit};

/// The standard streams of a command. Tests substitute buffers.
pub struct Console<'a> {
    /// Standard output.
    pub out: &'a mut dyn Write,
    /// Standard error.
    pub err: &'a mut dyn Write,
    /// Standard input.
    pub input: &'a mut dyn Read,
}

impl std::fmt::Debug for Console<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Console")
    }
}

/// Writes `text` to standard output and flushes it.
pub(crate) fn print(console: &mut Console<'_>, text: &str) -> Result<(), Failure> {
    let written = console
        .out
        .write_all(text.as_bytes())
        .and_then(|()| console.out.flush());
    match written {
        // A closed pipe (`list_queues | head`) is not a failure.
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(Failure::new(
            exit::SOFTWARE,
            format!("cannot write to standard output: {error}"),
        )),
        _ => Ok(()),
    }
}
