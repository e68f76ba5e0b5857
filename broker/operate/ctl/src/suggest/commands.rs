//! Finds the command that a user meant: by a table of common guesses, by the same words in another
//! order or spelling, or by edit distance.
//!
//! A similar spelling says little about intent: `top` is near `stop`, and `merge_queue` is near
//! `purge_queue`. A command that changes something is therefore suggested by its spelling only after
//! a single slip of the keyboard.

use std::collections::BTreeSet;

use super::{closest, closest_or_longer};
use crate::commands::{Property, describe};
use crate::tools::Tool;
use crate::verbs;

/// Words that mean the same in a command's name. The first stands for the others.
const SYNONYMS: &[&str] = &[
    "list ls show get",
    "add create new make declare",
    "delete remove rm del drop",
    "set change update",
    "close disconnect",
];

/// Guesses, with `_` between two words, and the command of `leveret` that does what they say.
const GUESSES: &[(&str, &str)] = &[
    ("list queue", "ctl list_queues"),
    ("server start run serve up broker", "server"),
    ("add add_queue add_exchange add_binding bind", "declare"),
    ("publish send put pub produce", "publish"),
    ("consume receive sub subscribe", "consume"),
    ("get read", "consume --peek"),
    ("watch monitor htop", "top"),
    ("list_message search browse find", "messages search"),
    ("replay requeue retry", "messages replay"),
    ("move move_message", "messages move"),
    ("copy copy_message", "messages copy"),
    ("pause pause_queue", "messages pause"),
    ("resume resume_queue", "messages resume"),
    ("delete_message", "messages delete"),
    ("export_message", "messages export"),
    ("import_message", "messages import"),
    ("export", "ctl export_definitions"),
    ("import", "ctl import_definitions"),
    ("backup dump snapshot", "backup"),
    ("restore", "restore"),
    ("migrate", "migrate"),
    (
        "purge clear_queue empty_queue flush_queue",
        "ctl purge_queue",
    ),
    ("health healthcheck health_check diagnose", "ctl doctor"),
    ("info stat overview", "ctl status"),
    (
        "cluster node list_node member upgrade",
        "ctl cluster_status",
    ),
    ("log", "ctl log_tail"),
    ("finalize", "ctl finalize_upgrade"),
    ("undrain", "ctl revive"),
    ("kill", "local-cluster kill"),
    ("restart", "local-cluster restart"),
    ("validate check_config list_config", "config check"),
    ("plugin list_plugin", "ctl list"),
    ("list_shovel", "ctl shovel_status"),
];

/// The same within a command that has subcommands.
const GUESSES_WITHIN: &[(&str, &str, &str)] = &[
    (
        "messages",
        "list peek browse find read view",
        "messages search",
    ),
    ("messages", "delete purge", "messages delete"),
    ("messages", "requeue retry redrive", "messages replay"),
    ("messages", "count stat status", "ctl list_queues"),
    ("messages", "stop suspend", "messages pause"),
    ("messages", "dump save", "messages export"),
    ("messages", "load", "messages import"),
    ("messages", "publish send put add", "publish"),
    ("messages", "consume receive", "consume"),
    (
        "config",
        "list print dump validate test verify",
        "config check",
    ),
    ("local-cluster", "stop down", "local-cluster kill"),
    ("local-cluster", "start up run", "local-cluster"),
    ("local-cluster", "status list", "ctl cluster_status"),
];

/// The commands outside `leveret ctl` that remove or move messages, or end a process.
const DESTRUCTIVE: [&str; 9] = [
    "consume", "delete", "import", "kill", "migrate", "move", "replay", "restart", "restore",
];

/// Whether `typed` is `name` with one wrong, missing, extra or swapped letter after the first. In a
/// short name, that too often gives another word.
fn is_slip(typed: &str, name: &str) -> bool {
    let typed = typed.to_lowercase().replace('-', "_");
    name.len() >= 6
        && typed.len() <= name.len() + 4
        && typed.chars().next() == name.chars().next()
        && strsim::osa_distance(&typed, name) <= 1
}

/// Whether a similar spelling is reason enough to suggest the command `name` outside `leveret ctl`.
pub fn is_safe_guess(typed: &str, name: &str) -> bool {
    !DESTRUCTIVE.contains(&name) || is_slip(typed, name)
}

/// The same for a command of `leveret ctl`.
fn is_safe_verb(typed: &str, name: &str) -> bool {
    let command = describe(name);
    command.is(Property::ReadOnly) || command.is(Property::ClientOnly) || is_slip(typed, name)
}

/// The words of a name, in the singular, and with `canonical` in place of their synonyms.
fn words(name: &str, canonical: bool) -> BTreeSet<String> {
    let word = |word: &str| {
        let word = word.to_lowercase();
        let group = SYNONYMS
            .iter()
            .find(|it| canonical && it.split(' ').any(|it| it == word));
        match (
            group.and_then(|it| it.split(' ').next()),
            word.strip_suffix("ies"),
        ) {
            (Some(first), _) => first.to_owned(),
            (None, Some(stem)) => format!("{stem}y"),
            (None, None) => word.strip_suffix('s').unwrap_or(&word).to_owned(),
        }
    };
    name.split(['_', '-', ' ']).map(word).collect()
}

/// The commands of `leveret ctl`, without those of plugins. Their names are too general to guess.
fn specific_verbs() -> impl Iterator<Item = &'static str> {
    let names = verbs::all().map(|verb| verb.name);
    names.filter(|name| describe(name).tools != [Tool::Plugins])
}

/// The command that has the words of `typed`.
fn by_words(typed: &str) -> Option<String> {
    let exactly = |canonical| {
        let typed = words(typed, canonical);
        // `delete_policy` means `clear_policy`, but `clear_vhost` may mean less than `delete_vhost`.
        let as_delete =
            |name: &str| canonical && words(&name.replace("clear_", "delete_"), true) == typed;
        let verb = specific_verbs().find(|name| words(name, canonical) == typed || as_delete(name));
        let guess = GUESSES
            .iter()
            .find(|(all, _)| all.split(' ').any(|it| words(it, false) == typed));
        verb.map(|verb| format!("ctl {verb}"))
            .or_else(|| guess.map(|it| it.1.to_owned()))
    };
    exactly(false).or_else(|| exactly(true))
}

/// The command of `leveret` that an unknown `name` and the word after it probably stand for.
/// `commands` are the names of the top level.
pub fn for_leveret(name: &str, next: Option<&str>, commands: &[&str]) -> Option<String> {
    let of_plugin =
        verbs::find(name).filter(|_| next.is_some_and(|it| it.starts_with("rabbitmq_")));
    let both = next.map(|next| format!("{name}_{next}"));
    let near = |typed: &str| {
        let safe = specific_verbs().filter(|verb| is_safe_verb(typed, verb));
        closest(typed, safe).map(|verb| format!("ctl {verb}"))
    };
    let commands = commands.iter().copied();
    let commands = commands.filter(|command| is_safe_guess(name, command));
    (of_plugin.map(|verb| format!("ctl {}", verb.name)))
        .or_else(|| by_words(both.as_deref()?))
        .or_else(|| by_words(name))
        .or_else(|| by_words(&format!("list_{name}")))
        .or_else(|| closest(name, commands).map(str::to_owned))
        .or_else(|| near(name))
        .or_else(|| near(both.as_deref()?))
}

/// The command of `leveret` that an unknown subcommand of `parent` probably stands for.
pub fn for_subcommand(parent: &str, name: &str) -> Option<&'static str> {
    let typed = words(name, true);
    let fits = |all: &str| all.split(' ').any(|it| words(it, false) == typed);
    let found = GUESSES_WITHIN
        .iter()
        .find(|it| it.0 == parent && fits(it.1));
    found.map(|it| it.2)
}

/// The same for a command of `tool`. The result names another program if that has the command.
pub(crate) fn for_tool(tool: Tool, name: &str, next: Option<&str>) -> Option<String> {
    let own = || {
        let names = tool.verbs().map(|verb| verb.name);
        closest_or_longer(name, names.filter(|verb| is_safe_verb(name, verb))).map(str::to_owned)
    };
    let meant = match verbs::find(name) {
        Some(verb) => format!("ctl {}", verb.name),
        None if tool == Tool::Plugins => return own(),
        None => match for_leveret(name, next, &[]) {
            Some(meant) if !meant.starts_with("local-cluster") => meant,
            _ => return own(),
        },
    };
    Some(match meant.strip_prefix("ctl ") {
        Some(verb) if tool.has(verb) => verb.to_owned(),
        Some(verb) => {
            let other = describe(verb).tools.first().unwrap_or(&Tool::Leveret);
            format!("{} {verb}", other.name())
        }
        None => format!("leveret {meant}"),
    })
}
