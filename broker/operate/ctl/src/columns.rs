//! The columns of the `list_*` commands, under RabbitMQ's names. An object that the HTTP API also
//! lists has them from its table of fields.

use std::collections::BTreeSet;

use leveret_stats::{
    ChannelReport, ConnectionReport, Listed, ListedBinding, ListedConsumer, ListedExchange,
    ListedQueue, ListedVhost,
};

use crate::protocol::Request;

/// A list's available columns, then its default columns.
pub(crate) type Columns = (&'static [&'static str], &'static [&'static str]);

pub(crate) const VHOSTS: Columns = (ListedVhost::COLUMNS, &["name"]);

pub(crate) const QUEUES: Columns = (ListedQueue::COLUMNS, &["name", "messages"]);

pub(crate) const UNRESPONSIVE_QUEUES: Columns = (
    &[
        "name",
        "durable",
        "auto_delete",
        "arguments",
        "pid",
        "recoverable_slaves",
        "type",
        "state",
    ],
    &["name"],
);

pub(crate) const DEPRECATED_FEATURES: Columns = (
    &[
        "name",
        "deprecation_phase",
        "provided_by",
        "desc",
        "doc_url",
    ],
    &["name", "deprecation_phase"],
);

pub(crate) const EXCHANGES: Columns = (ListedExchange::COLUMNS, &["name", "type"]);

pub(crate) const BINDINGS: Columns = (ListedBinding::COLUMNS, ListedBinding::COLUMNS);

pub(crate) const CONNECTIONS: Columns = (
    ConnectionReport::COLUMNS,
    &["user", "peer_host", "peer_port", "state"],
);

pub(crate) const CHANNELS: Columns = (
    ChannelReport::COLUMNS,
    &["pid", "user", "consumer_count", "messages_unacknowledged"],
);

pub(crate) const CONSUMERS: Columns = (
    ListedConsumer::COLUMNS,
    &[
        "queue_name",
        "channel_pid",
        "consumer_tag",
        "ack_required",
        "prefetch_count",
        "active",
        "arguments",
    ],
);

pub(crate) const FEATURE_FLAGS: Columns = (
    &[
        "name",
        "state",
        "stability",
        "provided_by",
        "desc",
        "doc_url",
    ],
    &["name", "state"],
);

/// The columns that a list command accepts as arguments, or `None` for other commands.
pub fn columns(verb: &str) -> Option<Columns> {
    crate::commands::describe(verb).columns
}

/// The columns that a request selects: its arguments, or else the command's defaults.
///
/// # Errors
/// Returns the unknown column names, sorted.
pub fn selected_columns(request: &Request) -> Result<Vec<String>, Vec<String>> {
    let Some((all, default)) = columns(&request.verb) else {
        return Ok(Vec::new());
    };
    let given = request.args.iter().flat_map(|arg| arg.split(','));
    // Drop duplicates, as RabbitMQ does. A request can hold millions of names, and every row would
    // repeat them all.
    let mut named = BTreeSet::new();
    let given: Vec<String> = given
        .map(str::trim)
        .filter(|name| !name.is_empty() && named.insert(*name))
        .map(str::to_owned)
        .collect();
    if given.is_empty() {
        let default = if request.flag("verbose") {
            all
        } else {
            default
        };
        return Ok(default.iter().map(|name| (*name).to_owned()).collect());
    }
    let is_column = |name: &String| all.contains(&name.as_str());
    let mut unknown: Vec<String> = given.iter().filter(|n| !is_column(n)).cloned().collect();
    unknown.sort();
    unknown.dedup();
    if unknown.is_empty() {
        Ok(given)
    } else {
        Err(unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::super::verbs;
    use super::*;

    #[test]
    fn columns_are_separated_by_spaces_or_commas() {
        let asked = |args: &[&str]| {
            selected_columns(&Request {
                verb: "list_queues".to_owned(),
                args: args.iter().map(|arg| (*arg).to_owned()).collect(),
                ..Request::default()
            })
        };
        let names = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        assert_eq!(asked(&[]), Ok(names(&["name", "messages"])));
        assert_eq!(asked(&["type", "name"]), Ok(names(&["type", "name"])));
        assert_eq!(asked(&["type,", "name"]), Ok(names(&["type", "name"])));
        assert_eq!(
            asked(&["type,name,type", "name"]),
            Ok(names(&["type", "name"]))
        );
        let unknown = asked(&["name", "x", "bogus"]);
        assert_eq!(unknown, Err(names(&["bogus", "x"])));
        for verb in verbs::all() {
            if let Some((all, default)) = columns(verb.name) {
                assert!(default.iter().all(|name| all.contains(name)), "{verb:?}");
                assert_eq!(verb.args_max, usize::MAX, "{verb:?}");
            }
        }
    }
}
