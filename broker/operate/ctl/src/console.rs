//! The standard streams of a command.

use std::borrow::Cow;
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

/// Escapes every control character except newline and tab, so that names and messages from clients
/// cannot send commands to the operator's terminal. All text output of the CLI passes through here.
///
/// JSON keeps its meaning: it contains no raw character below 0x20, and the other control
/// characters get JSON's own escape.
pub(crate) fn printable(text: &str) -> Cow<'_, str> {
    let is_unsafe = |c: char| c.is_control() && c != '\n' && c != '\t';
    if !text.contains(is_unsafe) {
        return text.into();
    }
    let mut out = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match u32::from(c) {
            _ if !is_unsafe(c) => out.push(c),
            code @ ..0x20 => out.push_str(&format!("\\{code:03o}")),
            code => out.push_str(&format!("\\u{code:04x}")),
        }
    }
    out.into()
}

/// Writes `text` to standard output, with control characters escaped, and flushes it.
pub(crate) fn print(console: &mut Console<'_>, text: &str) -> Result<(), Failure> {
    let written = console
        .out
        .write_all(printable(text).as_bytes())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_layout_is_kept() {
        let text = printable("é\x1b[2J\r\u{9b}\tx\n");
        assert_eq!(text, "é\\033[2J\\015\\u009b\tx\n");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value = serde_json::json!({"name": "a\\\x7f\x1b\u{9b}\n"});
        let json = value.to_string();
        let printed = printable(&json);
        assert!(!printed.contains(char::is_control), "{printed:?}");
        let parsed: serde_json::Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(parsed, value);
    }
}
