//! Formats names, amounts and durations for findings.

/// Limit on the items that a sentence names.
const NAMED_MAX: usize = 5;
/// Limit on the characters of a name in a sentence. A client's name can be of any length.
const NAME_CHARS_MAX: usize = 255;

/// Whether a terminal shows the character as itself, without moving or reordering other text.
pub(crate) fn is_printable(c: char) -> bool {
    matches!(c, '\'' | '"' | '\\') || c.escape_debug().len() == 1
}

/// A name that users chose, in quotes and with unprintable characters escaped.
pub(crate) fn quoted(name: &str) -> String {
    let mut out = String::from('\'');
    for (at, c) in name.chars().enumerate() {
        match c {
            _ if at == NAME_CHARS_MAX => return out + "...'",
            c if is_printable(c) => out.push(c),
            c => out.extend(c.escape_debug()),
        }
    }
    out + "'"
}

/// The client's address in a connection's name, `HOST:PORT -> LOCAL`.
pub(crate) fn host_of(connection: &str) -> &str {
    let peer = connection.split(' ').next().unwrap_or_default();
    let (host, _) = peer.rsplit_once(':').unwrap_or((peer, ""));
    host.trim_matches(['[', ']'])
}

/// A number with a noun whose plural ends in `s`.
pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// The first few items, and the number of the others.
pub(crate) fn some_of(items: impl IntoIterator<Item = String>) -> String {
    let mut items = items.into_iter();
    let named: Vec<String> = items.by_ref().take(NAMED_MAX).collect();
    match items.count() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

/// An amount of bytes in the largest binary unit that fits.
pub(crate) fn bytes(amount: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    match amount.max(1).ilog(1024) {
        0 => format!("{amount} B"),
        power => {
            let scaled = amount as f64 / 1024_f64.powf(f64::from(power));
            format!("{scaled:.1} {}", UNITS[power as usize])
        }
    }
}

/// A rate of growth, which is never zero.
pub(crate) fn rate(bytes_per_s: f64) -> String {
    match bytes_per_s as u64 {
        0 => "under 1 B/s".to_owned(),
        amount => format!("{}/s", bytes(amount)),
    }
}

/// A duration, rounded down to a unit of which it has at least two.
pub(crate) fn duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}
