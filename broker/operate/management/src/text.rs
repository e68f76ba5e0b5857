//! Names in paths, and times, as RabbitMQ writes them.

use chrono::{DateTime, SecondsFormat};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

const KEPT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// Percent-encodes a path segment for API replies. A space becomes `+`.
pub fn quote(text: &str) -> String {
    let encoded = utf8_percent_encode(text, KEPT).to_string();
    encoded.replace("%20", "+")
}

/// Reverses [`quote`]; `None` if the result is not UTF-8.
pub fn unquote(text: &str) -> Option<String> {
    let spaced = text.replace('+', " ");
    let decoded = percent_decode_str(&spaced).decode_utf8().ok()?;
    Some(decoded.into_owned())
}

/// Parses query parameters in order. Invalid UTF-8 becomes replacement characters.
pub fn query(text: &str) -> Vec<(String, String)> {
    let decode = |part: &str| {
        let spaced = part.replace('+', " ");
        percent_decode_str(&spaced).decode_utf8_lossy().into_owned()
    };
    let pairs = text.split('&').filter(|pair| !pair.is_empty());
    pairs
        .map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decode(name), decode(value))
        })
        .collect()
}

/// Formats milliseconds since 1970 as `2026-11-21T16:55:14.929+00:00`, capped at the year 9999.
pub fn timestamp(ms: u64) -> String {
    const LAST_MS: u64 = 253_402_300_799_999;
    let time = DateTime::from_timestamp_millis(ms.min(LAST_MS).cast_signed());
    time.unwrap_or_default()
        .to_rfc3339_opts(SecondsFormat::Millis, false)
}

/// Formats a UTC time in whole seconds, like RabbitMQ's shovel timestamps.
pub fn plain_time(ms: u64) -> String {
    let whole = timestamp(ms).replacen('T', " ", 1);
    whole.get(..19).map(str::to_owned).unwrap_or(whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_names_round_trip() {
        assert_eq!(quote("a b/~c%"), "a+b%2F%7Ec%25");
        for name in ["", "a b/~c%", "ü+", "#/?&", "a.%23"] {
            assert_eq!(unquote(&quote(name)).as_deref(), Some(name));
        }
        assert_eq!(unquote("%ff"), None);
    }

    #[test]
    fn queries_are_read() {
        let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());
        assert_eq!(
            query("page=1&name=%5Ea+b&x&&c=d=e"),
            [
                pair("page", "1"),
                pair("name", "^a b"),
                pair("x", ""),
                pair("c", "d=e")
            ]
        );
    }

    #[test]
    fn times_are_written() {
        assert_eq!(timestamp(0), "1970-01-01T00:00:00.000+00:00");
        assert_eq!(timestamp(u64::MAX), "9999-12-31T23:59:59.999+00:00");
        assert_eq!(timestamp(951_782_400_000), "2000-02-29T00:00:00.000+00:00");
        assert_eq!(
            timestamp(1_795_280_114_929),
            "2026-11-21T16:55:14.929+00:00"
        );
        assert_eq!(
            timestamp(4_107_542_399_999),
            "2100-02-28T23:59:59.999+00:00"
        );
    }
}
