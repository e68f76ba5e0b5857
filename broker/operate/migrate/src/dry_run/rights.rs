//! The permissions that a migration uses, compared with those that a user has.

use leveret_topology::Pattern;
use serde_json::Value;

use crate::text;

/// A permission, and the name of the queue or exchange for which it is used.
pub type Need<'a> = (&'static str, &'a str);

/// The entry of a user and a virtual host in a list of permissions.
pub fn entry<'a>(permissions: &'a Value, user: &str, vhost: &str) -> Option<&'a Value> {
    let mut all = permissions.as_array()?.iter();
    all.find(|it| text(it, "user") == user && text(it, "vhost") == vhost)
}

/// One line for each permission of `entry` that does not cover `needs`.
pub fn missing(entry: &Value, needs: &[Need<'_>]) -> Vec<String> {
    let lacks = |permission: &str| {
        let pattern = Pattern::permission(text(entry, permission)).ok()?;
        let mut names = needs
            .iter()
            .filter(|(it, name)| *it == permission && !pattern.is_match(name));
        let (_, first) = names.next()?;
        let more = match names.count() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let (user, vhost) = (text(entry, "user"), text(entry, "vhost"));
        Some(format!(
            "user {user} lacks the {permission} permission for {first}{more} in virtual host {vhost}"
        ))
    };
    ["configure", "write", "read"]
        .into_iter()
        .filter_map(lacks)
        .collect()
}
