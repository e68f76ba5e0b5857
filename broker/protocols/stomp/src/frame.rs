//! Parses frames: first the head, which is the command with its headers, then the body.
//!
//! Memory grows only with the bytes that have arrived, never with a claimed length.

use std::ops::Range;
use std::str::FromStr;

use crate::error::{Error, Result, fatal, invalid_header, shown};

/// The largest head. Its headers must fit into a content header frame of AMQP 0-9-1.
const HEAD_BYTES_MAX: usize = 64 << 10;
const HEADERS_MAX: usize = 256;
/// A longer first line is not STOMP.
const COMMAND_BYTES_MAX: usize = 32;

/// A version of STOMP.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Version {
    #[default]
    V1_0,
    V1_1,
    V1_2,
}

impl Version {
    pub const ALL: [(Version, &str); 3] = [
        (Self::V1_0, "1.0"),
        (Self::V1_1, "1.1"),
        (Self::V1_2, "1.2"),
    ];
}

const COMMANDS: [&str; 11] = [
    "SEND",
    "ACK",
    "NACK",
    "SUBSCRIBE",
    "UNSUBSCRIBE",
    "BEGIN",
    "COMMIT",
    "ABORT",
    "CONNECT",
    "STOMP",
    "DISCONNECT",
];

/// A client's frame.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Frame {
    pub command: &'static str,
    /// The names and values, without escapes.
    text: Vec<u8>,
    /// The first header of each name, as ranges of `text`.
    headers: Vec<(Range<usize>, Range<usize>)>,
    pub content_length: Option<usize>,
    /// What the frame's size limit leaves for the body.
    pub body_bytes_max: usize,
    pub body: Vec<u8>,
}

fn too_large(what: &str, max: usize) -> Error {
    fatal(
        "Frame too large",
        format!("The {what} may have at most {max} bytes.\n"),
    )
}

fn malformed(why: &str) -> Error {
    fatal("Malformed frame", format!("{why}.\n"))
}

/// The line without its end, if it has one.
fn complete(line: &[u8]) -> Option<&[u8]> {
    let line = line.strip_suffix(b"\n")?;
    Some(line.strip_suffix(b"\r").unwrap_or(line))
}

/// The length of the heartbeats and padding with which `bytes` starts.
pub(crate) fn padding(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .take_while(|it| matches!(it, b'\n' | b'\r' | 0))
        .count()
}

impl Frame {
    /// Parses the head of a frame of at most `bytes_max` bytes. Returns it with its size, or `None`
    /// if it is incomplete.
    pub fn parse_head(
        bytes: &[u8],
        version: Version,
        bytes_max: usize,
    ) -> Result<Option<(Frame, usize)>> {
        let head_max = bytes_max.min(HEAD_BYTES_MAX);
        let mut lines = bytes
            .get(..head_max)
            .unwrap_or(bytes)
            .split_inclusive(|it| *it == b'\n');
        let first = lines.next().unwrap_or_default();
        let name = complete(first);
        let command = COMMANDS.into_iter().find(|it| Some(it.as_bytes()) == name);
        if command.is_none() && (name.is_some() || first.len() > COMMAND_BYTES_MAX) {
            let name = shown(name.unwrap_or(first));
            return Err(fatal(
                "Bad command",
                format!("Could not interpret command {name:?}\n"),
            ));
        }
        let mut frame = Frame {
            command: command.unwrap_or_default(),
            ..Frame::default()
        };
        let mut size = first.len();
        for (count, line) in lines.enumerate() {
            size += line.len();
            match complete(line) {
                _ if line.contains(&0) => {
                    return Err(malformed("The frame ends within its headers"));
                }
                None => break,
                Some([]) => {
                    frame.body_bytes_max = bytes_max - size;
                    frame.content_length = frame.number("content-length")?;
                    if frame.content_length > Some(frame.body_bytes_max) {
                        return Err(too_large("frame", bytes_max));
                    }
                    return Ok(Some((frame, size)));
                }
                Some(_) if count == HEADERS_MAX => {
                    return Err(malformed(&format!(
                        "A frame may have {HEADERS_MAX} headers"
                    )));
                }
                Some(line) => frame.add_header(line, version)?,
            }
        }
        if bytes.len() >= head_max {
            Err(too_large("headers", head_max))
        } else {
            Ok(None)
        }
    }

    fn add_header(&mut self, line: &[u8], version: Version) -> Result {
        let mut parts = line.splitn(2, |it| *it == b':');
        let (Some(name), Some(mut value)) = (parts.next(), parts.next()) else {
            return Err(malformed("A header has no colon"));
        };
        // CONNECT is read before the version is known, and has no escapes in any.
        let has_escapes = version > Version::V1_0 || self.command == "STOMP";
        if !has_escapes && self.command != "CONNECT" {
            value = value.trim_ascii_start();
        }
        let (name, value) = (
            self.keep(name, has_escapes)?,
            self.keep(value, has_escapes)?,
        );
        if !self
            .headers()
            .any(|(known, _)| known == &self.text[name.clone()])
        {
            self.headers.push((name, value));
        }
        Ok(())
    }

    fn keep(&mut self, raw: &[u8], has_escapes: bool) -> Result<Range<usize>> {
        let (start, mut bytes) = (self.text.len(), raw.iter());
        self.text.reserve(raw.len());
        while let Some(&byte) = bytes.next() {
            self.text.push(match byte {
                b'\\' if has_escapes => match bytes.next() {
                    Some(b'n') => b'\n',
                    Some(b'r') => b'\r',
                    Some(b'c') => b':',
                    Some(b'\\') => b'\\',
                    _ => return Err(malformed("A header has an undefined escape")),
                },
                plain => plain,
            });
        }
        Ok(start..self.text.len())
    }

    /// Takes more of the body. Returns the bytes consumed, and whether the frame is complete.
    pub fn read_body(&mut self, bytes: &[u8]) -> Result<(usize, bool)> {
        let missing = match self.content_length {
            Some(length) => length - self.body.len(),
            None => bytes.iter().position(|it| *it == 0).unwrap_or(bytes.len()),
        };
        let (part, rest) = bytes.split_at(missing.min(bytes.len()));
        if self.body.len() + part.len() > self.body_bytes_max {
            return Err(too_large("body", self.body_bytes_max));
        }
        self.body.extend_from_slice(part);
        match rest.first() {
            None => Ok((part.len(), false)),
            Some(0) => Ok((part.len() + 1, true)),
            Some(_) => Err(malformed("The body is longer than its content-length")),
        }
    }

    pub fn headers(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let text = |range: &Range<usize>| &self.text[range.clone()];
        self.headers
            .iter()
            .map(move |(name, value)| (text(name), text(value)))
    }

    pub fn get(&self, wanted: &str) -> Option<&[u8]> {
        self.headers()
            .find_map(|(name, value)| (name == wanted.as_bytes()).then_some(value))
    }

    /// A header without which the frame is refused with `message`.
    pub fn required(&self, name: &str, message: &str) -> Result<&[u8]> {
        let detail = || match name {
            "destination" | "transaction" => {
                format!("{:?} must include a '{name}' header\n", self.command)
            }
            _ => format!("{:?} must include the {name:?} header\n", self.command),
        };
        self.get(name).ok_or_else(|| fatal(message, detail()))
    }

    pub fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let parsed = |value| parse(value).ok_or_else(|| invalid_header(name, "a number in range"));
        self.get(name).map(parsed).transpose()
    }

    /// A header that is neither `true` nor `false` counts as absent, as in RabbitMQ.
    pub fn flag(&self, name: &str) -> Option<bool> {
        parse(&self.get(name)?.to_ascii_lowercase())
    }

    /// The size of the frame's headers and body.
    pub fn content_bytes(&self) -> usize {
        self.text.len() + self.body.len()
    }

    /// The memory that the frame takes.
    pub fn bytes(&self) -> usize {
        size_of::<Frame>()
            + size_of_val(&*self.headers)
            + self.text.capacity()
            + self.body.capacity()
    }
}

pub(crate) fn parse<T: FromStr>(value: &[u8]) -> Option<T> {
    str::from_utf8(value).ok()?.trim().parse().ok()
}

/// Appends a header. One with a zero byte is left out, because clients would end the frame there.
pub(crate) fn put_header(out: &mut Vec<u8>, version: Version, name: &[u8], value: &[u8]) {
    if name.is_empty() || name.contains(&0) || value.contains(&0) {
        return;
    }
    // Version 1.0 has no escapes, and gets only those that keep the frame intact.
    let escapes_all = version > Version::V1_0;
    for (text, end) in [(name, b':'), (value, b'\n')] {
        for &byte in text {
            match byte {
                b'\n' => out.extend(b"\\n"),
                b'\r' if version == Version::V1_2 => out.extend(b"\\r"),
                b':' if escapes_all || end == b':' => out.extend(b"\\c"),
                b'\\' if escapes_all => out.extend(b"\\\\"),
                plain => out.push(plain),
            }
        }
        out.push(end);
    }
}

#[cfg(test)]
mod tests;
