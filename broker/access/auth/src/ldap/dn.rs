//! Parses user names that are distinguished names (RFC 4514).

/// A well-formed DN.
#[derive(Default)]
pub(crate) struct Dn {
    /// The DN without spaces around its separators.
    pub(super) text: String,
    /// The attribute values, unescaped.
    values: Vec<String>,
}

/// Reads a value up to the next separator. Returns it unescaped, and its length in `text` without
/// trailing spaces.
fn value(text: &str) -> Option<(String, usize)> {
    let (mut bytes, mut rest, mut length) = (Vec::new(), text.as_bytes(), 0);
    let digit = |byte: u8| char::from(byte).to_digit(16);
    loop {
        let (byte, width) = match *rest {
            [] | [b',' | b'+', ..] => {
                return Some((String::from_utf8_lossy(&bytes).into(), length));
            }
            [b'\\', byte, ..] if b" \"#+,;<=>\\".contains(&byte) => (byte, 2),
            [b'\\', high, low, ..] => ((digit(high)? * 16 + digit(low)?) as u8, 3),
            [b'\\' | b'"' | b';' | b'<' | b'>' | 0, ..] => return None,
            [byte, ..] => (byte, 1),
        };
        bytes.push(byte);
        rest = &rest[width..];
        if (byte, width) != (b' ', 1) {
            length = text.len() - rest.len();
        }
    }
}

impl Dn {
    pub(crate) fn parse(mut text: &str) -> Option<Dn> {
        let mut dn = Dn::default();
        loop {
            let (name, rest) = text.split_once('=')?;
            let (name, rest) = (name.trim_matches(' '), rest.trim_start_matches(' '));
            let is_valid = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.';
            if name.is_empty() || !name.chars().all(is_valid) {
                return None;
            }
            let (value, length) = value(rest)?;
            let (written, rest) = rest.split_at_checked(length)?;
            dn.text.extend([name, "=", written]);
            dn.values.push(value);
            let Some((separator, rest)) = rest.trim_start_matches(' ').split_at_checked(1) else {
                return Some(dn);
            };
            dn.text += separator;
            text = rest;
        }
    }

    /// Whether this DN is `base` or lies below it.
    pub(super) fn is_within(&self, base: &Dn) -> bool {
        let values =
            |dn: &Dn| -> Vec<String> { dn.values.iter().map(|it| it.to_lowercase()).collect() };
        let text = |dn: &Dn| format!(",{}", dn.text.to_lowercase());
        // The text alone would also match after an escaped comma.
        text(self).ends_with(&text(base)) && values(self).ends_with(&values(base))
    }

    /// The name under which the login throttle counts all spellings of this DN.
    pub(crate) fn throttle_key(&self) -> String {
        self.values.join(",").replace(' ', "")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_kept_and_spaces_around_separators_are_dropped() {
        for (name, expected) in [
            (r" CN = Doe\, J + uid=é , dc=x ", r"CN=Doe\, J+uid=é,dc=x"),
            (r"cn=\C3\A9\ ,1.2.3=#0401ff", r"cn=\C3\A9\ ,1.2.3=#0401ff"),
        ] {
            assert_eq!(Dn::parse(name).unwrap().text, expected);
        }
        for name in [
            "",
            "ann",
            "cn=a,",
            "a,cn=b",
            r"cn=a\",
            r"cn=\zz",
            "cn=a;dc=x",
            "*)(cn=a",
        ] {
            assert!(Dn::parse(name).is_none(), "{name}");
        }
    }

    #[test]
    fn base_matches_whole_components() {
        let base = Dn::parse("ou=p,dc=x").unwrap();
        let names = [
            "cn=a, OU=P,dc=x",
            r"cn=a\,ou=p,dc=x",
            "cn=a+ou=p,dc=x",
            "cn=a,o=p,dc=x",
        ];
        assert_eq!(
            names.map(|it| Dn::parse(it).unwrap().is_within(&base)),
            [true, false, false, false]
        );
    }

    #[test]
    fn spellings_of_a_dn_are_throttled_together() {
        let key = |name| Dn::parse(name).unwrap().throttle_key();
        assert_eq!(key("cn=ann,dc=x"), key(r"2.5.4.3=\61nn , DC=x"));
        assert_ne!(key("cn=ann,dc=x"), key("cn=bob,dc=x"));
    }
}
