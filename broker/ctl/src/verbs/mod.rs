//! The command table: each command's name, arguments, switches and help text.
//!
//! Banners are in `banner`, and the columns of lists are in `columns`.

pub mod absent;
mod diagnostics;
mod operations;
mod table;
mod tracing;

use super::args::Switch;

/// The definition of a CLI command.
#[derive(Debug)]
pub struct Verb {
    /// The command name.
    pub name: &'static str,
    /// What follows the name in its usage line.
    pub usage: &'static str,
    /// Minimum number of arguments.
    pub args_min: usize,
    /// Maximum number of arguments.
    pub args_max: usize,
    /// Switches in addition to the global ones.
    pub switches: &'static [Switch],
    /// One line of help.
    pub about: &'static str,
}

impl Verb {
    /// Whether an argument is a password. Error messages then do not echo the arguments.
    pub fn is_secret(&self) -> bool {
        PASSWORD_VERBS.contains(&self.name)
    }

    /// Whether `args` arguments omit only the password, which is then read from standard input.
    pub fn takes_password(&self, args: usize) -> bool {
        self.is_secret() && args + 1 == self.args_max
    }
}

/// Commands whose last argument is a password.
pub(crate) const PASSWORD_VERBS: &[&str] = &[
    "add_user",
    "change_password",
    "authenticate_user",
    "hash_password",
];

const fn verb(
    name: &'static str,
    usage: &'static str,
    args: (usize, usize),
    about: &'static str,
) -> Verb {
    Verb {
        name,
        usage,
        args_min: args.0,
        args_max: args.1,
        switches: &[],
        about,
    }
}

const fn with(verb: Verb, switches: &'static [Switch]) -> Verb {
    Verb { switches, ..verb }
}

/// No limit on the number of arguments.
const ANY: usize = usize::MAX;

/// All commands, in help order.
pub fn all() -> impl Iterator<Item = &'static Verb> {
    let tables = [
        table::VERBS,
        operations::VERBS,
        diagnostics::VERBS,
        tracing::VERBS,
    ];
    tables.into_iter().flatten()
}

/// Looks up a command by name.
pub fn find(name: &str) -> Option<&'static Verb> {
    all().find(|verb| verb.name == name)
}

/// Suggests the command closest to a mistyped `name`, among those that `has` accepts.
pub fn nearest(name: &str, has: impl Fn(&str) -> bool) -> Option<&'static str> {
    all()
        .filter(|verb| has(verb.name))
        .map(|verb| (distance(name, verb.name), verb.name))
        .min()
        .filter(|(distance, nearest)| distance * 4 <= nearest.len())
        .map(|(_, nearest)| nearest)
}

/// The Levenshtein distance between two words.
fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], i + 1);
        for (j, y) in b.iter().enumerate() {
            let changed = diagonal + usize::from(x != *y);
            diagonal = row[j + 1];
            row[j + 1] = changed.min(diagonal + 1).min(row[j] + 1);
        }
    }
    row[b.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_names_are_unique() {
        for (at, verb) in all().enumerate() {
            assert!(
                all().skip(at + 1).all(|v| v.name != verb.name),
                "{}",
                verb.name
            );
        }
    }

    #[test]
    fn typo_suggests_nearest_command() {
        assert_eq!(nearest("list_userz", |_| true), Some("list_users"));
        assert_eq!(nearest("list_userz", |name| name == "ping"), None);
        assert_eq!(nearest("add_vhots", |_| true), Some("add_vhost"));
        assert_eq!(nearest("bogus_verb", |_| true), None);
    }
}
