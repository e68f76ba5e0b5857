//! Fills the variables of a regular expression, so that each value is text and never syntax.
//!
//! Topic permissions, OAuth 2 scopes and LDAP `match` queries all use this module.

/// The construct that surrounds a position in a pattern.
#[derive(Default)]
struct Context {
    /// Between `\Q` and `\E`, where a backslash escapes nothing.
    is_quoted: bool,
    is_in_class: bool,
}

impl Context {
    /// Moves past the first token of `rest`, and returns its length in bytes.
    fn advance(&mut self, rest: &str) -> usize {
        let chars = |count| rest.chars().take(count).map(char::len_utf8).sum();
        match rest.as_bytes() {
            [b'\\', b'E', ..] => {
                self.is_quoted = false;
                2
            }
            _ if self.is_quoted => chars(1),
            [b'\\', next, ..] => {
                self.is_quoted = *next == b'Q';
                chars(2)
            }
            // A POSIX class, such as `[:alpha:]`.
            [b'[', b':', ..] if self.is_in_class => rest.find(":]").map_or(1, |end| end + 2),
            [b'[', ..] if !self.is_in_class => {
                self.is_in_class = true;
                // A bracket that comes first is a member of the class.
                let mut openings = ["[^]", "[]"].into_iter();
                let opening = openings.find(|opening| rest.starts_with(opening));
                opening.map_or(1, str::len)
            }
            [b']', ..] => {
                self.is_in_class = false;
                1
            }
            _ => chars(1),
        }
    }

    /// Appends a value. Its first character is escaped even if it is a letter or a digit, so that it
    /// cannot complete the syntax before it, such as `(?` or `a{`.
    fn put(&self, value: &str, variant: &impl Fn(char) -> Option<char>, out: &mut String) {
        let escaped = |c: char| format!("\\x{:02X}", u32::from(c));
        if self.is_quoted {
            out.push_str(r"\E");
        }
        for (at, c) in value.char_indices() {
            match variant(c).map(|other| escaped(c) + &escaped(other)) {
                Some(both) if self.is_in_class => out.push_str(&both),
                Some(both) => out.extend(["[", &both, "]"]),
                None if !c.is_ascii() || at > 0 && c.is_ascii_alphanumeric() => out.push(c),
                None => out.push_str(&escaped(c)),
            }
        }
        if self.is_quoted {
            out.push_str(r"\Q");
        }
    }
}

/// Replaces each variable, written as `open`, its name and `}`, by an expression that matches only
/// its value. A value is not searched for variables. A variable without a value stays as it is.
///
/// In a character class, each character of a value is a member. Returns `None` if such a value is
/// empty, because the class could then end at another bracket.
pub fn fill_pattern<'v>(
    pattern: &str,
    open: &str,
    value: impl Fn(&str) -> Option<&'v str>,
) -> Option<String> {
    fill_with_variants(pattern, open, value, |_| None)
}

/// Whether `value` could stand for a wildcard of `binding_key`. A topic exchange has no escape for
/// `*` and `#`, so such a binding would receive the messages for other names.
pub fn shares_wildcard(value: &str, binding_key: &str) -> bool {
    let has = |text: &str, wildcard: &str| text.split('.').any(|word| word == wildcard);
    ["*", "#"]
        .into_iter()
        .any(|wildcard| has(value, wildcard) && has(binding_key, wildcard))
}

/// Like [`fill_pattern`], but an ASCII character of a value also matches its ASCII `variant`.
pub(crate) fn fill_with_variants<'v>(
    pattern: &str,
    open: &str,
    value: impl Fn(&str) -> Option<&'v str>,
    variant: impl Fn(char) -> Option<char>,
) -> Option<String> {
    let (mut filled, mut rest, mut context) = (String::new(), pattern, Context::default());
    while !rest.is_empty() {
        if let Some(reference) = rest.strip_prefix(open)
            && let Some((name, after)) = reference.split_once('}')
            && let Some(text) = value(name)
        {
            if text.is_empty() && context.is_in_class {
                return None;
            }
            context.put(text, &variant, &mut filled);
            rest = after;
        } else {
            let (token, after) = rest.split_at(context.advance(rest));
            filled.push_str(token);
            rest = after;
        }
    }
    Some(filled)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::Pattern;
    use super::*;

    fn is_match(pattern: &str, value: &str, subject: &str) -> bool {
        let filled = fill_pattern(pattern, "{", |name| (name == "x").then_some(value));
        filled.is_some_and(|filled| Pattern::new(&filled).is_ok_and(|p| p.is_match(subject)))
    }

    #[test]
    fn value_is_text_in_every_context() {
        for (pattern, value, matching, other) in [
            ("^{x}$", "a|b", "a|b", "a"),
            ("^{x}$", "{x}", "{x}", "x"),
            ("^a{2}{x}$", ".", "aa.", "aab"),
            ("^[{x}]+$", "a-z", "z-a", "m"),
            ("^[{x}]$", "^a", "^", "b"),
            ("^[{x}]$", "a&&b~~]", "&", "c"),
            (r"^[\w-{x}]$", "!-/", "!", "#"),
            ("(?x) ^ {x} $", "a b#c", "a b#c", "ab"),
            ("(?x) ^a$ # {x}", "\n|b", "a", "b"),
            ("(?i)^{x}$", "a.b", "A.B", "AxB"),
            ("^(?#{x})a$", ")|(", "a", "b"),
            (r"^\Q{x}.\E$", r"\E.*\Q", r"\E.*\Q.", "a."),
            (r"^\Q[\E{x}$", "", "[", "a"),
            (r"^(a)\1{x}$", "1", "aa1", "aa"),
            (r"^\{x}$", "w", "{x}", "a"),
        ] {
            assert!(is_match(pattern, value, matching), "{pattern} {value}");
            assert!(!is_match(pattern, value, other), "{pattern} {value}");
        }
    }

    #[test]
    fn value_cannot_complete_or_extend_syntax() {
        assert!(!is_match("^a{{x}}$", "2", "aa"));
        assert!(!is_match("(?{x})^a$", "i", "A"));
        assert!(!is_match("^[{x}]a[b]$", "", "a"));
        assert!(!is_match("^[][:digit:]{x}]$", "", "1"));
    }

    proptest! {
        #[test]
        fn any_value_matches_itself(value in "[\\x00-\\x7Fé]{1,12}") {
            for pattern in ["^{x}$", "(?x)^{x}$", r"^\Q{x}\E$", "^[{x}]+$"] {
                prop_assert!(is_match(pattern, &value, &value), "{}", pattern);
                prop_assert!(!is_match(pattern, &value, &format!("{value}ü")), "{}", pattern);
            }
        }

        #[test]
        fn filling_never_panics(pattern in r"[\\\[\]{}:^QExé]{0,16}") {
            fill_pattern(&pattern, "{", |_| Some("é."));
        }
    }
}
