//! Finds the switch, column, key or name that a user meant.

use leveret_topology::policy_keys;
use serde_json::{Map, Value};

use super::{closest, closest_or_longer, for_leveret};
use crate::args::Invocation;
use crate::columns::columns;
use crate::format::Format;
use crate::offline::BUILT_IN_PLUGINS;
use crate::protocol::Request;
use crate::tools::Tool;

const LIMITS: [&str; 4] = ["max-connections", "max-queues", "max-bytes", "max-channels"];
const COMPONENTS: [&str; 4] = [
    "shovel",
    "federation-upstream",
    "federation-upstream-set",
    "vhost-limits",
];
const ROLES: [&str; 5] = [
    "administrator",
    "monitoring",
    "policymaker",
    "management",
    "impersonator",
];

/// The switch that the invalid `typed` probably stands for.
pub(crate) fn for_switch(invocation: &Invocation, typed: &str) -> Option<String> {
    let name = typed.trim_start_matches('-');
    if Format::from_name(name).is_some() {
        return Some(format!("--formatter {name}"));
    }
    let known = invocation.switches().map(|switch| switch.name);
    let meant = match name {
        "virtual-host" | "virtualhost" => "vhost",
        "url" | "host" => "uri",
        "output" => "formatter",
        _ => closest_or_longer(name, known)?,
    };
    Some(format!("--{meant}")).filter(|meant| meant != typed)
}

/// The known word that the first unknown one of `typed` probably stands for.
fn first_meant<'a>(
    typed: impl IntoIterator<Item = &'a str>,
    known: impl IntoIterator<Item = &'static str>,
) -> Option<&'static str> {
    let known = Vec::from_iter(known);
    let mut unknown = typed.into_iter().filter(|it| !known.contains(it));
    // A queue argument has the name of its policy key, with `x-` before it.
    unknown.find_map(|it| closest_or_longer(it.trim_start_matches("x-"), known.iter().copied()))
}

/// The word that a probable typing error in the arguments of a command stands for.
pub(crate) fn for_request(tool: Tool, request: &Request) -> Option<String> {
    let args = || request.args.iter().map(String::as_str);
    let key = |at, known: Vec<&'static str>| {
        let fields: Map<String, Value> = serde_json::from_str(request.arg(at)?).ok()?;
        first_meant(fields.keys().map(String::as_str), known)
    };
    let meant = match request.verb.as_str() {
        // This command lists plugins, and takes any word for a pattern.
        "list" if tool == Tool::Leveret => {
            let meant = for_leveret(&format!("list_{}", request.arg(0)?), None, &[])?;
            let verb = meant.strip_prefix("ctl ").filter(|it| *it != "list");
            return verb.map(str::to_owned);
        }
        "set_policy" | "set_operator_policy" => first_meant(
            request.option("apply-to"),
            [
                "all",
                "queues",
                "exchanges",
                "classic_queues",
                "quorum_queues",
                "streams",
            ],
        )
        .or_else(|| key(2, policy_keys().collect())),
        "set_vhost_limits" => key(0, LIMITS.into()),
        "set_user_limits" => key(1, LIMITS.into()),
        "set_parameter" if request.arg(0) == Some("shovel") => {
            key(2, leveret_client::link::shovel::keys().collect())
        }
        "set_parameter" | "clear_parameter" => first_meant(request.arg(0), COMPONENTS),
        "set_user_tags" => first_meant(args().skip(1), ROLES),
        "enable" | "set" | "is_enabled" => first_meant(args(), BUILT_IN_PLUGINS.iter().copied()),
        verb => {
            let typed = args().flat_map(|arg| arg.split(',')).map(str::trim);
            let (all, _) = columns(verb)?;
            let mut unknown = typed.filter(|it| !all.contains(it));
            unknown.find_map(|it| {
                // `ready` stands for `messages_ready`.
                let longer = all
                    .iter()
                    .copied()
                    .filter(|name| it.len() >= 3 && name.contains(it));
                closest(it, all.iter().copied()).or_else(|| longer.min_by_key(|name| name.len()))
            })
        }
    };
    meant.map(str::to_owned)
}
