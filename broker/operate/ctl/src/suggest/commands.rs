//! Finds the command that a user meant: by a table of common guesses, by the same words in another
//! order or spelling, or by edit distance.

use std::collections::BTreeSet;

use super::{closest, closest_or_longer};
use crate::commands::describe;
use crate::tools::Tool;
use crate::verbs;

/// Words that mean the same in a command's name. The first stands for the others.
const SYNONYMS: &[&str] = &[
    "list ls show get",
    "add create new make declare",
    "delete clear remove rm del drop",
    "set change update",
    "purge empty flush",
    "close disconnect",
];

/// Guesses, with `_` between two words, and the command of `leveret` that does what they say.
const GUESSES: &[(&str, &str)] = &[
    ("list queue", "ctl list_queues"),
    ("server start run serve up broker", "server"),
    ("add add_queue add_exchange add_binding bind", "declare"),
    ("publish send put pub produce", "publish"),
    ("consume get receive read sub subscribe", "consume"),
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
    ("purge", "ctl purge_queue"),
    ("delete", "ctl delete_queue"),
    ("health healthcheck health_check diagnose", "ctl doctor"),
    ("info stat overview", "ctl status"),
    ("cluster node list_node member", "ctl cluster_status"),
    ("log", "ctl log_tail"),
    ("upgrade finalize", "ctl finalize_upgrade"),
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
        let verb = specific_verbs().find(|it| words(it, canonical) == typed);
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
    let near = |typed: &str| closest(typed, specific_verbs()).map(|verb| format!("ctl {verb}"));
    (of_plugin.map(|verb| format!("ctl {}", verb.name)))
        .or_else(|| by_words(both.as_deref()?))
        .or_else(|| by_words(name))
        .or_else(|| by_words(&format!("list_{name}")))
        .or_else(|| closest(name, commands.iter().copied()).map(str::to_owned))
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
        closest_or_longer(name, names).map(str::to_owned)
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
