//! Recognises cookies that can be guessed.

use std::collections::BTreeSet;

use super::hello::Cookie;

/// The length of the cookie that Erlang generates.
const BYTES_MIN: usize = 20;
/// A random cookie of [`BYTES_MIN`] digits or letters has more distinct bytes than this.
const FEW_DISTINCT_BYTES: usize = 4;

/// Cookies from manuals, charts and widely copied examples. Their case does not matter.
const WELL_KNOWN: [&str; 17] = [
    "a long secret, the same on each",
    "a long secret, the same on each node",
    "the new secret",
    "secret cookie here",
    "secret_cookie",
    "secret-cookie",
    "secret string",
    "secretcookie",
    "s3cr3tc00ki3",
    "openstack-cookie",
    "rabbit_cluster_cookie",
    "SWQOKODSQALRPCLNMEQG",
    "ABCDEFGHIJKLMNOPQRST",
    "ABCDEFGHIJKLMNOPQRSTUVWXYZ",
    "12345678901234567890",
    "AnyAlphaNumericStringWillDo",
    "EOKOWXQREETZSHFNTPEY",
];

/// Why a cookie can be guessed. The worse reason sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Weakness {
    /// It is published, or repeats a few characters.
    WellKnown,
    /// It has fewer than 20 bytes.
    Short,
}

impl Cookie {
    /// The worst weakness among the cookies that are valid now.
    pub fn weakness(&self) -> Option<Weakness> {
        let all = self.candidates();
        all.iter().filter_map(|one| weakness(&one.secret)).min()
    }
}

fn weakness(secret: &[u8]) -> Option<Weakness> {
    let text = String::from_utf8_lossy(secret);
    // A Compose file's list of variables keeps the quotes as a part of the value.
    let text = text.trim_matches(['"', '\'']);
    if WELL_KNOWN.iter().any(|one| one.eq_ignore_ascii_case(text)) {
        Some(Weakness::WellKnown)
    } else if secret.len() < BYTES_MIN {
        Some(Weakness::Short)
    } else {
        let distinct = BTreeSet::from_iter(secret).len();
        (distinct <= FEW_DISTINCT_BYTES).then_some(Weakness::WellKnown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_published_and_repetitive_cookies_are_weak() {
        for (cookie, expected) in [
            ("XKQZWMRTPLBVNHGDJSY", Some(Weakness::Short)),
            ("XKQZWMRTPLBVNHGDJSYC", None),
            ("s3cr3tc00ki3", Some(Weakness::WellKnown)),
            ("'Secret Cookie Here'", Some(Weakness::WellKnown)),
            ("SWQOKODSQALRPCLNMEQG", Some(Weakness::WellKnown)),
            ("AAAAAAAAAAAAAAAAAAAAAAAA", Some(Weakness::WellKnown)),
        ] {
            assert_eq!(Cookie::new(cookie).weakness(), expected, "{cookie}");
        }
    }
}
