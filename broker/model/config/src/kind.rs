//! Forms of values: what text a key takes, and the field that it sets.
//!
//! A form and its setter are one value, so a key can neither be checked as one thing and stored as
//! another, nor be described differently from how it is read.

use std::net::IpAddr;
use std::path::PathBuf;

use crate::draft::Draft;
use crate::logging::Schedule;
use crate::{ListenAddr, ListenHost, LogLevel, Network};

/// The form of a value, with what it does to the configuration.
///
/// Numbers are given with their lowest and highest allowed value.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    /// `true` or `false`.
    Flag(fn(&mut Draft, bool)),
    /// A flag for the name in the key.
    NamedFlag(fn(&mut Draft, &str, bool)),
    /// A whole number and what it counts.
    Int(u64, u64, &'static str, fn(&mut Draft, u64)),
    /// A whole number, or `infinity`.
    IntOrInfinity(u64, u64, &'static str, fn(&mut Draft, Option<u64>)),
    /// Bytes, with RabbitMQ's information units (kB is 1000, KiB and k are 1024).
    Bytes(u64, u64, fn(&mut Draft, u64)),
    /// Bytes, with Cuttlefish's units (KB is 1024).
    FrameBytes(u64, u64, fn(&mut Draft, u64)),
    /// A number with a point.
    Ratio(f64, f64, fn(&mut Draft, f64)),
    /// Any text.
    Text(fn(&mut Draft, String)),
    /// A path that is made when it is not there.
    Path(fn(&mut Draft, PathBuf)),
    /// A path that must be there.
    Existing(fn(&mut Draft, PathBuf)),
    /// One of these words.
    Choice(&'static [Word]),
    /// One of these words, with one setter for all.
    OneOf(&'static [&'static str], fn(&mut Draft, &str)),
    /// A key of an absent feature. It takes only these words, which leave the feature off.
    Absent(&'static [&'static str]),
    /// Milliseconds, written as Cuttlefish's durations are: `1h30m`.
    Duration(fn(&mut Draft, u64)),
    /// The times at which a log file is rotated. Empty means never.
    Schedule(fn(&mut Draft, Option<Schedule>)),
    /// The value of an HTTP header.
    Header(fn(&mut Draft, String)),
    /// `address:port` or `none`.
    AddressOrNone(fn(&mut Draft, Option<ListenAddr>)),
    /// A level of the log.
    Level(fn(&mut Draft, LogLevel)),
    /// `port`, `address:port` or `name:port`.
    Listen(fn(&mut Draft, ListenAddr)),
    /// An IP address.
    Ip(fn(&mut Draft, IpAddr)),
    /// `address/prefix`, or an address alone.
    Network(fn(&mut Draft, Network)),
}

/// A word that a value may be, and what it does.
pub(crate) type Word = (&'static str, fn(&mut Draft));

/// The value had another form than the key takes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct WrongForm;

impl Kind {
    /// Reads `text` and sets what it says. `name` is the free word of the key, or empty.
    pub(crate) fn set(&self, config: &mut Draft, name: &str, text: &str) -> Result<(), WrongForm> {
        name.clone_into(&mut config.name);
        match *self {
            Self::Flag(set) => set(config, flag(text)?),
            Self::NamedFlag(set) => set(config, name, flag(text)?),
            Self::Int(low, high, _, set) => set(config, whole(text, low, high)?),
            Self::IntOrInfinity(_, _, _, set) if text == "infinity" => set(config, None),
            Self::IntOrInfinity(low, high, _, set) => set(config, Some(whole(text, low, high)?)),
            Self::Bytes(low, high, set) => {
                let bytes = parse_size(text).ok_or(WrongForm)?;
                set(config, within(bytes, low, high)?);
            }
            Self::FrameBytes(low, high, set) => set(config, within(frame_bytes(text)?, low, high)?),
            Self::Ratio(low, high, set) => set(config, ratio(text, low, high)?),
            Self::Text(set) => set(config, text.to_owned()),
            Self::Path(set) => set(config, PathBuf::from(text)),
            Self::Existing(set) => {
                let path = PathBuf::from(text);
                std::fs::metadata(&path).map_err(|_| WrongForm)?;
                set(config, path);
            }
            Self::Choice(choices) => {
                let (_, set) = choices
                    .iter()
                    .find(|(word, _)| *word == text)
                    .ok_or(WrongForm)?;
                set(config);
            }
            Self::Level(set) => set(config, LogLevel::from_name(text).ok_or(WrongForm)?),
            Self::Listen(set) => set(config, listen(text)?),
            Self::Ip(set) => set(config, ip(text)?),
            Self::Network(set) => set(config, network(text)?),
            Self::Absent(words) if words.contains(&text) => {}
            Self::OneOf(words, set) if words.contains(&text) => set(config, text),
            Self::Absent(_) | Self::OneOf(..) => return Err(WrongForm),
            Self::Schedule(set) if matches!(text, "" | "\"\"") => set(config, None),
            Self::Schedule(set) => set(config, Some(Schedule::parse(text).ok_or(WrongForm)?)),
            Self::Duration(set) => set(config, duration_ms(text)?),
            Self::Header(_) if text.contains(char::is_control) => return Err(WrongForm),
            Self::Header(set) => set(config, text.to_owned()),
            Self::AddressOrNone(set) if text == "none" => set(config, None),
            Self::AddressOrNone(set) => match listen(text)? {
                address if matches!(address.host, ListenHost::Ip(_)) => set(config, Some(address)),
                _ => return Err(WrongForm),
            },
        }
        config.name.clear();
        Ok(())
    }

    /// Puts a boolean such as `True` or `FALSE`, which templates write, into lower case. The values
    /// of keys that take no boolean stay as they are.
    pub(crate) fn normalize(&self, text: &mut String) {
        let lower = text.to_ascii_lowercase();
        let is_taken = match self {
            Self::Flag(_) | Self::NamedFlag(_) => true,
            Self::Choice(choices) => choices.iter().any(|(word, _)| *word == lower),
            Self::Absent(words) | Self::OneOf(words, _) => words.contains(&lower.as_str()),
            _ => false,
        };
        if is_taken && flag(&lower).is_ok() {
            *text = lower;
        }
    }

    /// The form in words, to be read after "expected".
    pub(crate) fn expected(&self) -> String {
        match self {
            Self::Flag(_) | Self::NamedFlag(_) => "`true` or `false`".to_owned(),
            Self::Int(low, high, what, _) => format!("{what}, {}", range(low, high)),
            Self::IntOrInfinity(low, high, what, _) => {
                format!("{what}, {}, or `infinity`", range(low, high))
            }
            Self::Bytes(low, high, _) => {
                format!(
                    "bytes, {}, with a unit such as `kB`, `MiB`, `Gi`, `TB` or none",
                    range(low, high)
                )
            }
            Self::FrameBytes(low, high, _) => {
                format!(
                    "bytes, {}, with `KB` (1024), `MB`, `GB` or no unit",
                    range(low, high)
                )
            }
            Self::Ratio(low, high, _) => format!("a number from {low} to {high}"),
            Self::Text(_) => "text".to_owned(),
            Self::Path(_) => "a path".to_owned(),
            Self::Existing(_) => "the path of a file that can be read".to_owned(),
            Self::Choice(choices) => {
                let words: Vec<_> = choices
                    .iter()
                    .map(|(word, _)| format!("`{word}`"))
                    .collect();
                one_of(&words)
            }
            Self::Level(_) => one_of(
                &LEVELS
                    .iter()
                    .map(|(word, _)| format!("`{word}`"))
                    .collect::<Vec<_>>(),
            ),
            Self::Listen(_) => "`port` or `address:port`".to_owned(),
            Self::Absent(words) | Self::OneOf(words, _) => {
                let words: Vec<_> = words.iter().map(|word| format!("`{word}`")).collect();
                one_of(&words)
            }
            Self::Schedule(_) => "a time such as `$D0`, `$W0D23` or `$M1D0`".to_owned(),
            Self::Duration(_) => "a duration such as `90s`, `1h30m` or `7d`".to_owned(),
            Self::Header(_) => "text without control characters".to_owned(),
            Self::AddressOrNone(_) => "`address:port` or `none`".to_owned(),
            Self::Ip(_) => "an IP address".to_owned(),
            Self::Network(_) => "an IP network as `address/prefix`".to_owned(),
        }
    }
}

const LEVELS: [(&str, LogLevel); 9] = [
    ("debug", LogLevel::Debug),
    ("info", LogLevel::Info),
    ("notice", LogLevel::Notice),
    ("warning", LogLevel::Warning),
    ("error", LogLevel::Error),
    ("critical", LogLevel::Critical),
    ("alert", LogLevel::Alert),
    ("emergency", LogLevel::Emergency),
    ("none", LogLevel::None),
];

fn range(low: &u64, high: &u64) -> String {
    match *high {
        u64::MAX => format!("at least {low}"),
        high => format!("from {low} to {high}"),
    }
}

fn one_of(words: &[String]) -> String {
    match words {
        [only] => only.clone(),
        [first @ .., last] => format!("{} or {last}", first.join(", ")),
        [] => "nothing".to_owned(),
    }
}

fn flag(text: &str) -> Result<bool, WrongForm> {
    match text {
        "true" | "on" => Ok(true),
        "false" | "off" => Ok(false),
        _ => Err(WrongForm),
    }
}

fn within(value: u64, low: u64, high: u64) -> Result<u64, WrongForm> {
    if (low..=high).contains(&value) {
        Ok(value)
    } else {
        Err(WrongForm)
    }
}

fn digits(text: &str) -> Result<u64, WrongForm> {
    if text.bytes().all(|b| b.is_ascii_digit()) {
        text.parse().map_err(|_| WrongForm)
    } else {
        Err(WrongForm)
    }
}

fn whole(text: &str, low: u64, high: u64) -> Result<u64, WrongForm> {
    within(digits(text.strip_prefix('+').unwrap_or(text))?, low, high)
}

fn ratio(text: &str, low: f64, high: f64) -> Result<f64, WrongForm> {
    // Erlang also reads a decimal comma.
    let text = text.replace(',', ".");
    // "inf" and "nan" are numbers to the standard library, and none to us.
    let plain = text.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    match text.parse::<f64>() {
        Ok(value) if plain && (low..=high).contains(&value) => Ok(value),
        _ => Err(WrongForm),
    }
}

fn with_unit(text: &str) -> Result<(u64, &str), WrongForm> {
    let end = text
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    Ok((digits(number)?, unit))
}

/// Spells out a unit of one letter as the power of 1000 that it is since RabbitMQ 3.13.
pub(crate) fn with_decimal_unit(text: &str) -> Option<String> {
    let (_, unit) = with_unit(text).ok()?;
    (unit.len() == 1).then(|| format!("{}B", text.to_uppercase()))
}

/// Parses a number of bytes with an optional unit, as RabbitMQ's `parse_information_unit` does.
/// Returns `None` for any other text, and if the size exceeds 64 bits.
pub fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = with_unit(text).ok()?;
    let factor = match unit {
        "" => 1,
        "k" | "K" | "Ki" | "kiB" | "KiB" | "kib" | "KIB" => 1 << 10,
        "m" | "M" | "Mi" | "MiB" | "mib" | "MIB" => 1 << 20,
        "g" | "G" | "Gi" | "GiB" | "gib" | "GIB" => 1 << 30,
        "t" | "T" | "Ti" | "TiB" | "tib" | "TIB" => 1 << 40,
        "p" | "P" | "Pi" | "PiB" | "pib" | "PIB" => 1 << 50,
        "kB" | "KB" | "kb" | "Kb" => 1_000,
        "MB" | "mb" | "Mb" => 1_000_000,
        "GB" | "gb" | "Gb" => 1_000_000_000,
        "TB" | "tb" | "Tb" => 1_000_000_000_000,
        "PB" | "pb" | "Pb" => 1_000_000_000_000_000,
        _ => return None,
    };
    number.checked_mul(factor)
}

/// Cuttlefish's `bytesize`.
fn frame_bytes(text: &str) -> Result<u64, WrongForm> {
    let (number, unit) = with_unit(text)?;
    let factor = match unit {
        "" => 1,
        "KB" | "kb" => 1 << 10,
        "MB" | "mb" => 1 << 20,
        "GB" | "gb" => 1 << 30,
        _ => return Err(WrongForm),
    };
    number.checked_mul(factor).ok_or(WrongForm)
}

/// Cuttlefish's `duration`. A number without a unit counts milliseconds.
fn duration_ms(text: &str) -> Result<u64, WrongForm> {
    /// A thousand years, which a float holds exactly.
    const MS_MAX: f64 = 31_536e9;
    if let Ok(ms) = whole(text, 0, MS_MAX as u64) {
        return Ok(ms);
    }
    let (mut total, mut rest) = (0.0, text);
    loop {
        let (number, after) = rest.split_at(rest.find(char::is_alphabetic).ok_or(WrongForm)?);
        let end = after.find(|c: char| !c.is_alphabetic());
        let (unit, after) = after.split_at(end.unwrap_or(after.len()));
        let factor = match unit {
            "ms" => 1.0,
            "s" => 1e3,
            "m" => 60e3,
            "h" => 3_600e3,
            "d" => 86_400e3,
            "w" => 604_800e3,
            "f" => 1_209_600e3,
            _ => return Err(WrongForm),
        };
        total += ratio(number, 0.0, MS_MAX)? * factor;
        rest = after;
        if rest.is_empty() {
            return (total <= MS_MAX)
                .then_some(total.round() as u64)
                .ok_or(WrongForm);
        }
    }
}

impl LogLevel {
    /// The level that settings call so.
    pub fn from_name(name: &str) -> Option<LogLevel> {
        let named = LEVELS.iter().find(|(word, _)| *word == name);
        named.map(|(_, level)| *level)
    }
}

fn ip(text: &str) -> Result<IpAddr, WrongForm> {
    let inner = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    inner.unwrap_or(text).parse().map_err(|_| WrongForm)
}

fn listen(text: &str) -> Result<ListenAddr, WrongForm> {
    let (host, port) = match text.rsplit_once(':') {
        None => (ListenHost::All, text),
        Some((host, port)) => match ip(host) {
            Ok(address) => (ListenHost::Ip(address), port),
            Err(WrongForm) => (ListenHost::Name(host_name(host)?), port),
        },
    };
    let port = whole(port, 0, u64::from(u16::MAX))?;
    Ok(ListenAddr {
        host,
        port: u16::try_from(port).map_err(|_| WrongForm)?,
    })
}

fn host_name(text: &str) -> Result<String, WrongForm> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.' || c == '_';
    // A name of digits and dots alone is an address that is wrong.
    let named = text.chars().any(|c| c.is_ascii_alphabetic());
    if named && text.len() <= 253 && text.chars().all(allowed) {
        Ok(text.to_owned())
    } else {
        Err(WrongForm)
    }
}

fn network(text: &str) -> Result<Network, WrongForm> {
    let (address, prefix) = match text.split_once('/') {
        Some((address, prefix)) => (ip(address)?, Some(prefix)),
        None => (ip(text)?, None),
    };
    let width = if address.is_ipv4() { 32 } else { 128 };
    let prefix = prefix.map_or(Ok(width), |prefix| whole(prefix, 0, width))?;
    Ok(Network {
        address,
        prefix: u8::try_from(prefix).map_err(|_| WrongForm)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn information_units_are_rabbitmqs() {
        for (text, expected) in [
            ("0", 0),
            ("1024", 1024),
            ("2k", 2048),
            ("2kB", 2000),
            ("2KiB", 2048),
            ("3M", 3 << 20),
            ("3MB", 3_000_000),
            ("3MiB", 3 << 20),
            ("4GB", 4_000_000_000),
            ("4gib", 4 << 30),
            ("4Gi", 4 << 30),
            ("2Ti", 2 << 40),
        ] {
            assert_eq!(parse_size(text), Some(expected), "{text}");
        }
        for text in [
            "",
            "MB",
            "1.5GB",
            "1 GB",
            "1XB",
            "-1",
            "+1",
            "99999999999GiB",
            "0x10",
        ] {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }

    #[test]
    fn frame_units_are_cuttlefishs() {
        assert_eq!(frame_bytes("128KB"), Ok(131_072));
        assert_eq!(frame_bytes("1mb"), Ok(1 << 20));
        assert_eq!(frame_bytes("1MiB"), Err(WrongForm));
    }

    #[test]
    fn durations_are_cuttlefishs() {
        for (text, ms) in [
            ("250", 250),
            ("5ms", 5),
            ("1h30m", 5_400_000),
            ("0.5d", 43_200_000),
        ] {
            assert_eq!(duration_ms(text), Ok(ms), "{text}");
        }
        for text in ["", "h", "1x", "1h30", "-1s", "1 s", "1\u{e9}", "99999999w"] {
            assert_eq!(duration_ms(text), Err(WrongForm), "{text}");
        }
    }

    #[test]
    fn ratios() {
        assert_eq!(ratio("0.4", 0.0, 1.0), Ok(0.4));
        assert_eq!(ratio(".5", 0.0, 1.0), Ok(0.5));
        for text in ["inf", "nan", "-0.1", "1.1", "1e-1", "", "."] {
            assert_eq!(ratio(text, 0.0, 1.0), Err(WrongForm), "{text}");
        }
    }

    #[test]
    fn listen_addresses() {
        let shown = |text| listen(text).map(|addr| addr.to_string());
        for text in [
            "5672",
            "127.0.0.1:5672",
            "[::1]:5672",
            "localhost:5672",
            "0.0.0.0:0",
        ] {
            assert_eq!(shown(text), Ok(text.to_owned()));
        }
        assert_eq!(shown("::1:5672"), Ok("[::1]:5672".to_owned()));
        assert_eq!(shown(":::5672"), Ok("[::]:5672".to_owned()));
        for text in [
            "",
            "65536",
            "127.0.0.1",
            "127.0.0.1:",
            "1.2.3:5672",
            ":5672",
            "a b:1",
            "x",
        ] {
            assert_eq!(listen(text), Err(WrongForm), "{text}");
        }
    }

    #[test]
    fn networks() {
        let inside = |net, address: &str| network(net).unwrap().contains(address.parse().unwrap());
        assert!(inside("10.0.0.0/8", "10.255.0.1"));
        assert!(inside("10.0.0.0/8", "::ffff:10.1.2.3"));
        assert!(!inside("10.0.0.0/8", "11.0.0.1"));
        assert!(!inside("10.0.0.0/8", "a00::1"));
        assert!(inside("192.0.2.7", "192.0.2.7"));
        assert!(!inside("192.0.2.7", "192.0.2.6"));
        assert!(inside("0.0.0.0/0", "203.0.113.9"));
        assert!(!inside("0.0.0.0/0", "2001:db8::1"));
        assert!(inside("::/0", "2001:db8::1"));
        assert!(inside("2001:db8::/32", "2001:db8:ffff::1"));
        assert!(!inside("2001:db8::/32", "2001:db9::1"));
        for text in ["10.0.0.0/33", "::/129", "10.0.0/8", "host/8", "10.0.0.0/"] {
            assert_eq!(network(text), Err(WrongForm), "{text}");
        }
    }
}
