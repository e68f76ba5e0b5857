//! The entries of the metadata group that hold commands.
//!
//! Both kinds begin with `1 u8, kind u8, six zero bytes, node u64, boot u64, number u64`.
//!
//! | kind | cluster version | after the header |
//! |---|---|---|
//! | 0, one command | any | the command as JSON |
//! | 2, a batch | 3 | for each command: `chained u8, length u32`, then its JSON |
//!
//! The commands of a batch have consecutive numbers, from that in the header. A *chained* command
//! is refused if the command before it was refused. A chain never spans entries.

use bytes::Bytes;
use leveret_bytes::{ByteReader, NodeId};
use leveret_queue::SessionId;

/// Size of the header, in bytes.
pub(super) const HEADER_BYTES: usize = 32;
/// Limit on the commands of a batch.
pub const BATCH_COMMANDS_MAX: usize = 512;
/// Limit on the JSON of a batch, in bytes. A larger command gets an entry of its own.
pub(super) const BATCH_BYTES_MAX: usize = 256 << 10;

const SINGLE: u8 = 0;
const BATCH: u8 = 2;

/// A command in an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncodedCommand<'a> {
    /// The command's number in its session.
    pub number: u64,
    /// The command must be refused if the one before it was refused.
    pub is_chained: bool,
    /// The result of `Command::encode`.
    pub json: &'a [u8],
}

/// Encodes commands that have consecutive numbers.
pub(super) fn encode(session: SessionId, commands: &[EncodedCommand<'_>]) -> Bytes {
    let kind = if commands.len() == 1 { SINGLE } else { BATCH };
    let bytes: usize = commands.iter().map(|command| 5 + command.json.len()).sum();
    let mut out = Vec::with_capacity(HEADER_BYTES + bytes);
    out.extend_from_slice(&[1, kind, 0, 0, 0, 0, 0, 0]);
    let first = commands.first().map_or(0, |command| command.number);
    for word in [session.node.0, session.boot, first] {
        out.extend_from_slice(&word.to_le_bytes());
    }
    for command in commands {
        if kind == BATCH {
            out.push(u8::from(command.is_chained));
            out.extend_from_slice(&(command.json.len() as u32).to_le_bytes());
        }
        out.extend_from_slice(command.json);
    }
    Bytes::from(out)
}

/// Decodes the session and the first number. Returns `None` if the entry holds no commands.
pub fn entry_head(payload: &[u8]) -> Option<(SessionId, u64)> {
    let mut input = ByteReader::new(payload);
    let Ok([1, SINGLE | BATCH, 0, 0, 0, 0, 0, 0]) = input.array() else {
        return None;
    };
    let (node, boot) = (input.u64().ok()?, input.u64().ok()?);
    Some((
        SessionId {
            node: NodeId(node),
            boot,
        },
        input.u64().ok()?,
    ))
}

/// Splits an entry into its commands, and returns them with their session.
///
/// # Errors
/// Returns the reason if the entry holds no commands or is malformed.
pub fn split_entry(payload: &[u8]) -> Result<(SessionId, Vec<EncodedCommand<'_>>), &'static str> {
    let (session, first) = entry_head(payload).ok_or("unknown kind of entry")?;
    let mut rest = payload.get(HEADER_BYTES..).unwrap_or_default();
    let mut commands = Vec::new();
    let mut add = |is_chained, json| {
        commands.push(EncodedCommand {
            number: first.wrapping_add(commands.len() as u64),
            is_chained,
            json,
        });
    };
    if payload.starts_with(&[1, SINGLE]) {
        add(false, std::mem::take(&mut rest));
    }
    let mut input = ByteReader::new(rest);
    while !input.is_empty() {
        let malformed = |_| "malformed batch of commands";
        let is_chained = input.flag().map_err(malformed)?;
        let json = input.count(1).and_then(|length| input.bytes(length));
        add(is_chained, json.map_err(malformed)?);
    }
    Ok((session, commands))
}

#[cfg(test)]
mod tests {
    use leveret_bytes::NodeId;

    use super::*;

    #[test]
    fn batch_has_the_documented_bytes_and_a_damaged_one_is_refused() {
        let session = SessionId {
            node: NodeId(3),
            boot: 5,
        };
        let command = |number, is_chained, json| EncodedCommand {
            number,
            is_chained,
            json,
        };
        let commands = [command(7, false, b"ab"), command(8, true, b"cde")];
        let words = [0x201_u64, 3, 5, 7].map(u64::to_le_bytes).concat();
        let mut bytes = [&words[..], b"\0\x02\0\0\0ab\x01\x03\0\0\0cde"].concat();
        assert_eq!(encode(session, &commands), bytes);
        assert_eq!(split_entry(&bytes), Ok((session, commands.to_vec())));
        for end in (0..bytes.len()).filter(|end| ![32, 39].contains(end)) {
            assert!(split_entry(&bytes[..end]).is_err(), "{end}");
        }
        bytes[39] = 2;
        assert!(split_entry(&bytes).is_err());
    }
}
