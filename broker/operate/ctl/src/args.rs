//! Command line parser with rabbitmqctl's grammar.
//!
//! Switches may appear anywhere, the first other word is the command, and `--` ends the switches.

use std::collections::{BTreeMap, VecDeque};

use crate::tools::Tool;
use crate::verbs::Verb;

/// The type of value that a switch takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Takes {
    /// No value: the switch is a flag.
    Nothing,
    /// Any string.
    Text,
    /// A signed integer.
    Integer,
}

/// The definition of a command line switch.
#[derive(Debug, Clone, Copy)]
pub struct Switch {
    /// The long name, without `--`.
    pub name: &'static str,
    /// The short name, without `-`.
    pub letter: Option<char>,
    /// The type of its value.
    pub takes: Takes,
}

/// Defines a switch without a value.
pub(crate) const fn flag(name: &'static str) -> Switch {
    Switch::new(name, Takes::Nothing)
}

/// Defines a switch that takes any string.
pub(crate) const fn text(name: &'static str) -> Switch {
    Switch::new(name, Takes::Text)
}

/// Defines a switch that takes an integer.
pub(crate) const fn integer(name: &'static str) -> Switch {
    Switch::new(name, Takes::Integer)
}

impl Switch {
    const fn new(name: &'static str, takes: Takes) -> Switch {
        Switch {
            name,
            letter: None,
            takes,
        }
    }

    /// Adds a short name.
    pub(crate) const fn short(mut self, letter: char) -> Switch {
        self.letter = Some(letter);
        self
    }
}

/// The only flag that may have the value `false`, which differs from its absence.
pub(crate) const PROTECTION: Switch = flag("protected-from-deletion");

/// Switches that every command accepts.
pub(crate) const GLOBAL: &[Switch] = &[
    text("node").short('n'),
    flag("quiet").short('q'),
    flag("silent").short('s'),
    flag("longnames").short('l'),
    integer("timeout").short('t'),
    text("vhost").short('p'),
    text("formatter"),
    flag("table-headers"),
    flag("no-table-headers"),
    text("data-dir"),
    text("socket"),
    text("uri"),
    text("username"),
    text("password-file"),
    text("cacert"),
    text("erlang-cookie"),
    flag("print-stacktrace"),
    flag("help").short('h'),
    flag("version"),
];

/// Switches that all of RabbitMQ's commands take, and that mean nothing here.
const WITHOUT_EFFECT: &[Switch] = &[
    flag("pad-to-header"),
    text("plugins-dir"),
    text("printer"),
    text("rabbitmq-home"),
    text("script-name"),
];

/// A parsed command line.
#[derive(Debug, Default, Clone)]
pub struct Invocation {
    /// The command name: the first word that is not a switch.
    pub name: Option<String>,
    /// The command's definition, or `None` if the tool has no command of that name.
    pub verb: Option<&'static Verb>,
    /// The positional arguments after the command name.
    pub args: Vec<String>,
    /// The switches by long name. A flag has the value `true`.
    pub options: BTreeMap<String, String>,
    /// Switches that are unknown or have a missing or invalid value, each with the value given.
    pub invalid: Vec<(String, Option<String>)>,
}

impl Invocation {
    /// Whether a switch is given.
    pub fn has(&self, name: &str) -> bool {
        self.options.contains_key(name)
    }

    /// The value of a switch.
    pub fn option(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }

    /// The switches that the command accepts.
    pub(crate) fn switches(&self) -> impl Iterator<Item = &'static Switch> {
        let own = self.verb.map_or(&[][..], |verb| verb.switches);
        GLOBAL.iter().chain(own)
    }

    /// The switch that is written as `shown`, such as `--vhost` or `-p`.
    fn switch(&self, shown: &str) -> Option<&'static Switch> {
        let mut all = self.switches().chain(WITHOUT_EFFECT);
        match (shown.strip_prefix("--"), &Vec::from_iter(shown.chars())[..]) {
            (Some(name), _) => all.find(|switch| switch.name == name),
            (None, ['-', '?']) => all.find(|switch| switch.name == "help"),
            (None, ['-', letter]) => all.find(|switch| switch.letter == Some(*letter)),
            (None, _) => None,
        }
    }

    /// The words for which another spelling stands: `--no-quiet`, `-qs` or `-t5`.
    fn spelled_out(&self, word: &str) -> Option<Vec<String>> {
        if let Some(name) = word.strip_prefix("--no-") {
            let switch = self.switch(&format!("--{name}"))?;
            return (switch.takes == Takes::Nothing).then(|| vec![format!("--{name}=false")]);
        }
        let letters = word.trim_end_matches(|c: char| c.is_ascii_digit());
        let digits = word
            .get(letters.len()..)
            .filter(|digits| !digits.is_empty());
        let words = Vec::from_iter(letters.chars().skip(1).map(|letter| format!("-{letter}")));
        let is_known = !words.is_empty() && words.iter().all(|word| self.switch(word).is_some());
        // After a switch without a value, the digits would become an argument, such as a password.
        let last = words.last().and_then(|word| self.switch(word));
        let has_place = digits.is_none() || last.is_some_and(|last| last.takes != Takes::Nothing);
        (is_known && has_place)
            .then(|| words.into_iter().chain(digits.map(str::to_owned)).collect())
    }

    fn word(&mut self, tool: Tool, word: String) {
        if self.name.is_some() {
            self.args.push(word);
        } else {
            self.verb = tool.find(&word);
            self.name = Some(word);
        }
    }

    fn take(&mut self, switch: &Switch, shown: &str, value: Option<String>) {
        let fits = match (switch.takes, value.as_deref()) {
            (Takes::Nothing, Some("false")) if switch.name != PROTECTION.name => {
                self.options.remove(switch.name);
                return;
            }
            (Takes::Nothing, None | Some("true" | "false")) | (Takes::Text, Some(_)) => true,
            (Takes::Integer, Some(value)) => value.parse::<i64>().is_ok(),
            _ => false,
        };
        if !fits {
            self.invalid.push((shown.to_owned(), value));
        } else if WITHOUT_EFFECT.iter().all(|other| other.name != switch.name) {
            let value = value.unwrap_or_else(|| "true".to_owned());
            self.options.insert(switch.name.to_owned(), value);
        }
    }
}

/// Whether a word looks like a switch; a lone `-` and negative numbers do not.
fn is_switch(word: &str) -> bool {
    word.len() > 1 && word.starts_with('-') && word.parse::<f64>().is_err()
}

/// Parses a tool's command line. Parsing never fails: bad switches are collected in
/// [`Invocation::invalid`].
pub fn parse(tool: Tool, words: impl IntoIterator<Item = String>) -> Invocation {
    let words = VecDeque::from_iter(words);
    let plain = parse_as(tool, None, words.clone());
    if plain.invalid.is_empty() {
        return plain;
    }
    // A command's own switches may come before it, and their values may look like commands.
    let verbs = tool
        .verbs()
        .filter(|verb| words.iter().any(|word| word == verb.name));
    let found = verbs.filter_map(|verb| {
        let invocation = parse_as(tool, Some(verb), words.clone());
        (invocation.name.as_deref() == Some(verb.name)).then_some(invocation)
    });
    let best = found.min_by_key(|invocation| invocation.invalid.len());
    best.unwrap_or(plain)
}

/// Parses a command line. The switches of `expected` are also known before the command's name.
fn parse_as(
    tool: Tool,
    expected: Option<&'static Verb>,
    mut words: VecDeque<String>,
) -> Invocation {
    let mut invocation = Invocation {
        verb: expected,
        ..Invocation::default()
    };
    while let Some(word) = words.pop_front() {
        if word == "--" {
            words
                .into_iter()
                .for_each(|word| invocation.word(tool, word));
            break;
        }
        if !is_switch(&word) {
            invocation.word(tool, word);
            continue;
        }
        let (shown, mut value) = match word.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (word.as_str(), None),
        };
        if let Some(switch) = invocation.switch(shown) {
            let has_value = words.front().is_some_and(|next| !is_switch(next));
            if value.is_none() && switch.takes != Takes::Nothing && has_value {
                value = words.pop_front();
            }
            invocation.take(switch, shown, value);
        } else if let Some(plain) = invocation.spelled_out(&word) {
            plain
                .into_iter()
                .rev()
                .for_each(|word| words.push_front(word));
        } else {
            invocation.invalid.push((shown.to_owned(), value));
        }
    }
    invocation
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Invocation {
        parse(Tool::Leveret, line.split(' ').map(str::to_owned))
    }

    #[test]
    fn switches_may_appear_anywhere() {
        for line in [
            "-p v1 set_policy --priority 3 name ^a {}",
            "--priority 3 -p v1 set_policy name ^a {}",
            "--priority=3 --apply-to status set_policy name ^a {} -p v1",
            "set_policy name -p v1 ^a --priority=3 {}",
            "set_policy name ^a {} --vhost=v1 --priority 3",
        ] {
            let read = read(line);
            assert_eq!(read.name.as_deref(), Some("set_policy"), "{line}");
            assert_eq!(read.args, ["name", "^a", "{}"], "{line}");
            assert_eq!(read.option("vhost"), Some("v1"), "{line}");
            assert_eq!(read.option("priority"), Some("3"), "{line}");
            assert!(read.invalid.is_empty(), "{line}");
        }
    }

    #[test]
    fn every_switch_of_every_command_may_come_first() {
        for verb in Tool::Leveret.verbs() {
            for switch in verb.switches {
                let value = if switch.takes == Takes::Nothing {
                    ""
                } else {
                    " 1"
                };
                let name = verb.name;
                let given = format!("--{}{value}", switch.name);
                let [first, last] = [format!("{given} {name}"), format!("{name} {given}")];
                assert_eq!(format!("{:?}", read(&first)), format!("{:?}", read(&last)));
            }
        }
    }

    #[test]
    fn other_spellings_mean_the_plain_ones() {
        for (other, plain) in [
            ("list -em", "list -e -m"),
            ("-qt5 list_users", "list_users -q -t 5"),
            ("list_users -q --no-quiet --silent=false", "list_users"),
            (
                "list_users --printer stdio --no-table-headers",
                "list_users --no-table-headers",
            ),
            ("list_users -?", "list_users --help"),
        ] {
            assert_eq!(format!("{:?}", read(other)), format!("{:?}", read(plain)));
        }
    }

    #[test]
    fn digits_after_a_switch_without_a_value_are_no_argument() {
        let read = read("change_password bob -s123");
        assert_eq!(read.args, ["bob"]);
        assert_eq!(read.invalid.len(), 1);
    }

    #[test]
    fn double_dash_ends_switches() {
        let read = read("set_permissions -q -- ann -a --b .*");
        assert!(read.has("quiet"));
        assert_eq!(read.args, ["ann", "-a", "--b", ".*"]);
    }

    #[test]
    fn negative_numbers_and_lone_dash_are_arguments() {
        let read = read("export_definitions - -5");
        assert_eq!(read.args, ["-", "-5"]);
    }

    #[test]
    fn invalid_switches_are_collected() {
        let invalid = |line: &str| read(line).invalid;
        let pair = |name: &str, value: Option<&str>| vec![(name.into(), value.map(Into::into))];
        assert_eq!(invalid("list_users --bogus"), pair("--bogus", None));
        assert_eq!(
            invalid("set_policy --priority x"),
            pair("--priority", Some("x"))
        );
        assert_eq!(invalid("list_users --priority 3"), pair("--priority", None));
        assert_eq!(invalid("list_users -qx"), pair("-qx", None));
        assert_eq!(invalid("list_users -p -q"), pair("-p", None));
    }
}
