//! Builds `leveret ctl` command lines that are safe to paste into a shell, whatever the names are.

use crate::text::is_printable;

/// Quotes one word. Returns `None` for a NUL byte, which no argument of a process can contain.
pub(crate) fn word(text: &str) -> Option<String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:@".contains(c);
    if text.contains('\0') {
        return None;
    }
    if !text.is_empty() && text.chars().all(is_plain) {
        return Some(text.to_owned());
    }
    if text.chars().all(is_printable) {
        return Some(format!("'{}'", text.replace('\'', r"'\''")));
    }
    // `$'...'` keeps the command on one line and free of control characters. A shell that lacks it
    // reads an ordinary quoted word, because the quote is escaped by its code too.
    let byte = |byte: u8| match char::from(byte) {
        c if is_plain(c) => c.to_string(),
        _ => format!("\\{byte:03o}"),
    };
    Some(format!("$'{}'", text.bytes().map(byte).collect::<String>()))
}

/// A command line. `command` is the verb with its fixed switches, and is not quoted. `switch` is
/// a further switch with its value. Returns `None` if a word cannot be quoted.
pub(crate) fn ctl(command: &str, switch: Option<(&str, &str)>, args: &[&str]) -> Option<String> {
    leveret(&format!("ctl {command}"), switch, args)
}

/// Like [`ctl`], for any subcommand.
pub(crate) fn leveret(
    command: &str,
    switch: Option<(&str, &str)>,
    args: &[&str],
) -> Option<String> {
    let mut line = format!("leveret {command}");
    if let Some((name, value)) = switch {
        line += &format!(" --{name}={}", word(value)?);
    }
    if args.iter().any(|arg| arg.starts_with('-')) {
        line += " --";
    }
    for arg in args {
        line += &format!(" {}", word(arg)?);
    }
    Some(line)
}

/// A policy pattern that matches exactly this name.
pub(crate) fn exact_pattern(name: &str) -> String {
    let mut pattern = String::from('^');
    for c in name.chars() {
        if r"\.+*?()|[]{}^$".contains(c) {
            pattern.push('\\');
        }
        pattern.push(c);
    }
    pattern + "$"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_quoted_for_a_shell() {
        for (name, expected) in [
            ("amq.gen-x_1", "amq.gen-x_1"),
            ("", "''"),
            ("a b;$(c)`d`", "'a b;$(c)`d`'"),
            ("it's", r"'it'\''s'"),
            ("~", "'~'"),
            ("naïve", "'naïve'"),
            ("a\n'b\u{1b}", r"$'a\012\047b\033'"),
            ("\u{202e}1", r"$'\342\200\2561'"),
        ] {
            assert_eq!(word(name).as_deref(), Some(expected));
        }
        assert_eq!(word("a\0b"), None);
    }

    #[test]
    fn names_are_never_read_as_switches() {
        let line = ctl("purge_queue", Some(("vhost", "-v")), &["--help"]);
        let expected = "leveret ctl purge_queue --vhost=-v -- --help";
        assert_eq!(line.as_deref(), Some(expected));
    }

    #[test]
    fn pattern_matches_only_the_name() {
        assert_eq!(exact_pattern("a.b|(c)*"), r"^a\.b\|\(c\)\*$");
    }
}
