//! Translates PCRE, the regular expressions of RabbitMQ, into the syntax of `fancy_regex`.
//!
//! The two differ in escapes and character classes, so the translation rewrites those and copies
//! the rest. As in PCRE, `\w`, `\d` and `\s` match only ASCII characters.
//!
//! To match bytes, each byte of the pattern and of the name becomes the character with its number.
//! The result for [`Syntax::Translated`] must never change, because replays depend on it.

use std::fmt::Write;

use super::Syntax;

/// The end of the text, or the place before a final newline.
const BEFORE_FINAL_NEWLINE: &str = r"(?=\n?\z)";

/// The meaning of a character or an escape sequence.
enum Atom {
    /// An unescaped character, which may be an operator.
    Plain(char),
    /// A character that matches itself.
    Literal(char),
    /// A set of characters, in a form that is valid inside brackets.
    Set(String),
    /// An assertion, a backreference or an invalid escape, for `fancy_regex` to judge.
    Other(String),
}

/// The rest of a pattern that asks to match characters instead of bytes.
pub(super) fn without_utf_verb(source: &str) -> Option<&str> {
    let verbs = ["(*UTF8)", "(*UTF)"];
    verbs.iter().find_map(|verb| source.strip_prefix(verb))
}

/// A text with one character for each byte of `text`.
pub(super) fn bytes_as_chars(text: &str) -> String {
    text.bytes().map(char::from).collect()
}

/// Returns the translation of `source`, or `None` if a class or an escape is invalid or incomplete.
/// Its `$` matches only at the very end, which needs no backtracking.
pub(super) fn translate(source: &str, syntax: Syntax) -> Option<String> {
    translate_with(source, syntax, "$")
}

/// Like [`translate`] for [`Syntax::Pcre`], but `$` also matches before a final newline.
pub(super) fn translate_for_newlines(source: &str) -> Option<String> {
    let end = format!("(?:$|{BEFORE_FINAL_NEWLINE})");
    translate_with(source, Syntax::Pcre, &end)
}

fn translate_with(source: &str, syntax: Syntax, end: &str) -> Option<String> {
    let is_strict = syntax == Syntax::Pcre;
    let characters = without_utf_verb(source);
    let bytes = (is_strict && characters.is_none()).then(|| bytes_as_chars(source));
    let mut reader = Reader {
        rest: bytes.as_deref().or(characters).unwrap_or(source),
        quoting: false,
        matches_bytes: bytes.is_some(),
    };
    let mut out = String::new();
    while reader.has_more() {
        match reader.atom(false)? {
            Atom::Plain('[') => write_class(&mut reader, &mut out)?,
            Atom::Plain('(') if reader.eat("?#") => _ = reader.until(")")?,
            Atom::Plain('(') if is_strict && starts_foreign_group(reader.rest) => return None,
            Atom::Plain('{') if is_strict && !starts_repetition(reader.rest) => {
                write_literal('{', &mut out);
            }
            Atom::Plain('$') => out.push_str(end),
            Atom::Set(set) => write!(out, "[{set}]").ok()?,
            Atom::Plain(operator) => out.push(operator),
            Atom::Literal(literal) => write_literal(literal, &mut out),
            Atom::Other(text) => match text.as_str() {
                r"\u" | r"\U" if is_strict => return None,
                r"\Z" if is_strict => out.push_str(BEFORE_FINAL_NEWLINE),
                _ => out.push_str(&text),
            },
        }
    }
    Some(out)
}

/// Whether the text after a `(` has a flag or an operator that means something else in PCRE.
fn starts_foreign_group(rest: &str) -> bool {
    let is_shared_flag = |flag| "imsxU-".contains(flag);
    let flags = rest.strip_prefix('?').unwrap_or_default();
    (flags.trim_start_matches(is_shared_flag)).starts_with(['R', 'u', '~'])
}

/// Whether the text after a `{` is that of `{1}`, `{1,}` or `{1,2}`. Any other brace is a literal.
fn starts_repetition(rest: &str) -> bool {
    let is_digit = |digit: char| digit.is_ascii_digit();
    let after_least = rest.trim_start_matches(is_digit);
    let most = after_least.strip_prefix(',').unwrap_or(after_least);
    rest.starts_with(is_digit) && most.trim_start_matches(is_digit).starts_with('}')
}

fn write_literal(literal: char, out: &mut String) {
    // Writing to a string cannot fail.
    let _ = write!(out, "\\x{{{:x}}}", u32::from(literal));
}

/// Translates a class whose `[` has been read. PCRE has no nested classes or set operators, and a
/// hyphen forms a range only between two characters.
fn write_class(reader: &mut Reader<'_>, out: &mut String) -> Option<()> {
    out.push_str(if reader.eat("^") { "[^" } else { "[" });
    let mut atoms = Vec::new();
    while reader.has_more() {
        match reader.atom(true)? {
            Atom::Plain(']') if !atoms.is_empty() => return write_members(&atoms, out),
            atom => atoms.push(atom),
        }
    }
    None
}

fn write_members(mut atoms: &[Atom], out: &mut String) -> Option<()> {
    use Atom::{Literal, Other, Plain, Set};
    loop {
        atoms = match atoms {
            [
                Plain(from) | Literal(from),
                Plain('-'),
                Plain(to) | Literal(to),
                rest @ ..,
            ] => {
                write_literal(*from, out);
                out.push('-');
                write_literal(*to, out);
                rest
            }
            [Plain(one) | Literal(one), rest @ ..] => {
                write_literal(*one, out);
                rest
            }
            [Set(set), rest @ ..] => {
                out.push_str(set);
                rest
            }
            [Other(_), ..] => return None,
            [] => {
                out.push(']');
                return Some(());
            }
        };
    }
}

struct Reader<'a> {
    rest: &'a str,
    /// Whether the reader is between `\Q` and `\E`.
    quoting: bool,
    /// Whether a character stands for a byte, so that none is above 255.
    matches_bytes: bool,
}

impl<'a> Reader<'a> {
    fn eat(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn next(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let next = chars.next()?;
        self.rest = chars.as_str();
        Some(next)
    }

    /// Reads past `end`, and returns the text before it.
    fn until(&mut self, end: &str) -> Option<&'a str> {
        let (text, rest) = self.rest.split_once(end)?;
        self.rest = rest;
        Some(text)
    }

    /// Reads at most `count` digits.
    fn digits(&mut self, radix: u32, count: usize) -> &'a str {
        let digits = self.rest.chars().take(count);
        let len = digits.take_while(|digit| digit.is_digit(radix)).count();
        let (digits, rest) = self.rest.split_at(len);
        self.rest = rest;
        digits
    }

    /// Skips `\Q` and `\E`, and returns whether an atom follows.
    fn has_more(&mut self) -> bool {
        loop {
            if self.eat(r"\E") {
                self.quoting = false;
            } else if !self.quoting && self.eat(r"\Q") {
                self.quoting = true;
            } else {
                return !self.rest.is_empty();
            }
        }
    }

    fn atom(&mut self, in_class: bool) -> Option<Atom> {
        if in_class
            && !self.quoting
            && let Some(set) = self.posix_class()
        {
            return Some(Atom::Set(set.to_owned()));
        }
        match self.next()? {
            quoted if self.quoting => Some(Atom::Literal(quoted)),
            '\\' => self.escape(in_class),
            plain => Some(Atom::Plain(plain)),
        }
    }

    /// Reads a class such as `[:alpha:]`, if one is next.
    fn posix_class(&mut self) -> Option<&'a str> {
        const NAMES: &str =
            "alnum alpha ascii blank cntrl digit graph lower print punct space upper word xdigit";
        let (name, rest) = self.rest.strip_prefix("[:")?.split_once(":]")?;
        let name = name.strip_prefix('^').unwrap_or(name);
        NAMES.split(' ').find(|known| *known == name)?;
        let class = self.rest.strip_suffix(rest)?;
        self.rest = rest;
        Some(class)
    }

    /// Reads an escape sequence whose backslash has been read.
    fn escape(&mut self, in_class: bool) -> Option<Atom> {
        let set = |set: &str| Some(Atom::Set(set.to_owned()));
        let matches_bytes = self.matches_bytes;
        let code = |digits: &str, radix| {
            let code = u32::from_str_radix(&format!("0{digits}"), radix).ok()?;
            let fits = !matches_bytes || u8::try_from(code).is_ok();
            char::from_u32(code).filter(|_| fits).map(Atom::Literal)
        };
        // Outside a class, one or two digits are a backreference unless the first is 0.
        let start = self.rest;
        let octal = self.digits(8, 3);
        if octal.len() == 3 || octal.starts_with('0') || (in_class && !octal.is_empty()) {
            return code(octal, 8);
        }
        self.rest = start;
        let letter = self.next()?;
        let literal = match letter {
            'd' => return set("[:digit:]"),
            'D' => return set("[:^digit:]"),
            'w' => return set("[:word:]"),
            'W' => return set("[:^word:]"),
            's' => return set("[:space:]"),
            'S' => return set("[:^space:]"),
            'h' => return set("[:blank:]"),
            'H' => return set("[:^blank:]"),
            'v' => return set(r"[\n-\r]"),
            'V' => return set(r"[^\n-\r]"),
            'p' | 'P' if self.eat("{") => {
                return set(&format!("\\{letter}{{{}}}", self.until("}")?));
            }
            'p' | 'P' => return set(&format!("\\{letter}{}", self.next()?)),
            'x' if self.eat("{") => return code(self.until("}")?, 16),
            'x' => return code(self.digits(16, 2), 16),
            'o' if self.eat("{") => return code(self.until("}")?, 8),
            'g' | 'k' if self.eat("{") => return Some(backreference(self.until("}")?)),
            'g' if self.rest.starts_with(|c: char| c.is_ascii_digit()) => {
                return Some(backreference(self.digits(10, 5)));
            }
            'c' => {
                let control = u8::try_from(self.next()?).ok().filter(u8::is_ascii)?;
                char::from(control.to_ascii_uppercase() ^ 0x40)
            }
            'a' => '\x07',
            'b' if in_class => '\x08',
            'e' => '\x1b',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            // PCRE gives these letters no meaning.
            'i' | 'j' | 'm' | 'q' | 'y' | 'F' | 'I' | 'J' | 'M' | 'O' | 'T' | 'Y' => letter,
            _ if letter.is_ascii_alphanumeric() => return Some(Atom::Other(format!("\\{letter}"))),
            _ => letter,
        };
        Some(Atom::Literal(literal))
    }
}

fn backreference(group: &str) -> Atom {
    Atom::Other(format!("\\k<{group}>"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{Pattern, Syntax};

    #[test]
    fn pcre_forms_match_as_in_rabbitmq() {
        for (source, matching, other) in [
            (r"^[\w-.]+$", "a-b.c_1", "a/b"),
            (r"^[.-\d]+$", "1-2.", "/"),
            (r"^[\w.-]{1,255}$", "a-b.c", "a b"),
            (r"^[\w-]{1,255}\.[\w-]{1,255}$", "a-b.c", "a.b.c"),
            (r"^\Qa.b\E", "a.bc", "axb"),
            (r"^\Q[a]\d", r"[a]\d", "a1"),
            (r"^\Qab\E+$", "abb", "abab"),
            (r"^[\Q^a-c]\E]+$", "^-]c", "b"),
            (r"^[^[]+$", "a]", "a["),
            (r"^[][]$", "[", "a"),
            (r"^[[:upper:]\d-_]+$", "A1-_", "a"),
            (r"^[^\W-.]$", "a", "-"),
            (r"^[\w-&&b]+$", "a&", "!"),
            (r"^\101\o{102}\x9\cJ$", "AB\t\n", "AB"),
            (r"^(a|b)\g1\g{-1}\g{1}$", "aaaa", "aaab"),
            (r"^(?<x>a|b)\k{x}$", "bb", "ab"),
            (r"^\my\<q\>\h$", "my<q> ", "myq1"),
            (r"(*UTF8)^\p{L}(?#[)\pL$", "éa", "é1"),
            (r"(?i)^(?!amq\.)[\w-.]+$", "Q.1", "AMQ.gen"),
        ] {
            let pattern = Pattern::new(source).unwrap_or_else(|error| panic!("{source}: {error}"));
            assert_eq!(pattern.syntax(), Syntax::Pcre, "{source}");
            assert!(pattern.is_match(matching), "{source} {matching}");
            assert!(!pattern.is_match(other), "{source} {other}");
            let before = Pattern::as_before(source).unwrap();
            assert_eq!(before.syntax(), Syntax::Translated, "{source}");
            assert!(before.is_match(matching) && !before.is_match(other));
        }
    }

    #[test]
    fn invalid_pcre_is_refused() {
        for source in [r"[\w-.", "[z-a]", r"\Qa\E(", "a\\", r"\c", r"[\A-]x\L", "*"] {
            assert!(Pattern::new(source).is_err(), "{source}");
        }
    }

    proptest! {
        #[test]
        fn translation_never_panics(source in r"[\\\[\]{}()?#:^QEpgxco0189é-]{0,16}") {
            super::translate(&source, Syntax::Translated);
            super::translate(&source, Syntax::Pcre);
        }

        #[test]
        fn quoted_text_matches_itself(text in "[ -DF-~é]{1,12}") {
            let pattern = Pattern::new(&format!(r"^\Q{text}\E$")).unwrap();
            prop_assert!(pattern.is_match(&text));
        }
    }
}
