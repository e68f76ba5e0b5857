//! Generated names and password salts, from the system's random source.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// Random bytes.
///
/// # Panics
/// Panics if the system has no random source. The standard library's hash maps need the same
/// source, so the process could not have started.
pub(crate) fn bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    leveret_host::random::fill(&mut bytes).expect("the system's random source is available");
    bytes
}

/// `prefix` followed by 128 random bits as 22 characters of URL-safe base64.
pub fn name(prefix: &str) -> String {
    let mut name = String::with_capacity(prefix.len() + 22);
    name.push_str(prefix);
    URL_SAFE_NO_PAD.encode_string(bytes::<16>(), &mut name);
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_22_url_safe_characters_and_differ() {
        let (first, second) = (name("amq.gen-"), name("amq.gen-"));
        assert_ne!(first, second);
        let suffix = first.strip_prefix("amq.gen-").unwrap();
        assert_eq!(suffix.len(), 22);
        assert!(
            suffix
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
        );
    }
}
