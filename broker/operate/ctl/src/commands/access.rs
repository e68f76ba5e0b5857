//! Commands on users, permissions and virtual hosts.

use super::Property::*;
use super::description::{ANY, Command, command};
use crate::args::{PROTECTION, Switch, flag, text};
use crate::columns;
use crate::dry_run::{ALLOW_GROWTH, DRY_RUN, PLAN};
use crate::fixed_columns;
use crate::tools::Tool::{Ctl, Diagnostics};

const VHOST_SWITCHES: &[Switch] = &[
    text("description"),
    text("tags"),
    text("default-queue-type"),
];

pub(super) const USERS: &[Command] = &[
    command("list_users")
        .about("Lists users and their tags")
        .usage("[--no-table-headers] [--timeout <timeout>]")
        .tools(&[Ctl, Diagnostics])
        .properties(&[ReadOnly])
        .banner("Listing users ...")
        .examples(&["--formatter json"])
        .fixed_columns(&fixed_columns::USERS),
    command("add_user")
        .about("Creates a new user, without permissions for any virtual host")
        .usage("<username> <password> [--pre-hashed-password]")
        .args(1, 2)
        .switches(&[flag("pre-hashed-password")])
        .properties(&[Password, JsonErrors])
        .banner("Adding user \"{0}\" ...")
        .examples(&["nova secret"]),
    command("delete_user")
        .about("Removes a user")
        .usage("<username> [--dry-run | --plan <token> [--allow-growth]]")
        .switches(&[DRY_RUN, PLAN, ALLOW_GROWTH])
        .args(1, 1)
        .properties(&[JsonErrors])
        .banner("Deleting user \"{0}\" ...")
        .examples(&["nova"])
        .caution("Its permissions are deleted too, and its connections are closed."),
    command("change_password")
        .about("Changes the password of a user")
        .usage("<username> <password> [--keep-old]")
        .args(1, 2)
        .switches(&[flag("keep-old")])
        .properties(&[Password, JsonErrors])
        .banner("Changing password for user \"{0}\" ...")
        .examples(&["nova new-secret", "nova new-secret --keep-old"]),
    command("list_old_password_clients")
        .about("Lists the clients on all nodes that have logged in with a user's old password")
        .usage("[<username>] [--no-table-headers] [--timeout <timeout>]")
        .args(0, 1)
        .properties(&[ReadOnly])
        .banner("Listing clients with an old password ...")
        .examples(&["nova"])
        .fixed_columns(&fixed_columns::OLD_PASSWORD_CLIENTS),
    command("clear_old_password")
        .about("Ends the password that change_password --keep-old has kept")
        .usage("<username>")
        .args(1, 1)
        .banner("Clearing the old password of user \"{0}\" ...")
        .examples(&["nova"]),
    command("clear_password")
        .about("Removes a user's password, which disables password logins")
        .usage("<username>")
        .args(1, 1)
        .banner("Clearing password for user \"{0}\" ..."),
    command("authenticate_user")
        .about("Checks a user's password")
        .usage("<username> <password>")
        .args(1, 2)
        .properties(&[ReadOnly, Password])
        .banner("Authenticating user \"{0}\" ...")
        .examples(&["nova secret"]),
    command("hash_password")
        .about("Hashes a password for use in a definitions file")
        .usage("<cleartext_password> [--hashing-algorithm <sha256|sha512|md5>]")
        .args(0, 1)
        .switches(&[text("hashing-algorithm")])
        .properties(&[ClientOnly, Password]),
    command("set_user_tags")
        .about("Sets the tags of a user")
        .usage("<username> <tag> [...]")
        .args(1, ANY)
        .properties(&[JsonErrors])
        .banner("Setting tags for user \"{0}\" to [{1..}] ...")
        .examples(&["admin administrator"])
        .caution("It replaces all tags of the user. Without a tag, it removes them."),
    command("list_user_limits")
        .about("Displays limits of users")
        .usage("[--user <username>] [--global]")
        .switches(&[flag("global"), text("user")])
        .tools(&[Ctl, Diagnostics])
        .properties(&[ReadOnly])
        .banner_by(|request| {
            if request.flag("global") {
                "Listing limits for all users ..."
            } else {
                "Listing limits for user \"{user=guest}\" ..."
            }
        })
        .fixed_columns(&fixed_columns::USER_LIMITS),
    command("set_user_limits")
        .about("Sets limits of a user")
        .usage("<username> <definition>")
        .args(2, 2)
        .banner("Setting user limits to \"{1}\" for user \"{0}\" ...")
        .examples(&[r#"nova '{"max-connections": 100}'"#]),
    command("clear_user_limits")
        .about("Clears limits of a user")
        .usage("<username> <limit_type> | all [--dry-run | --plan <token> [--allow-growth]]")
        .switches(&[DRY_RUN, PLAN, ALLOW_GROWTH])
        .args(2, 2)
        .banner_by(|request| {
            if request.arg(1) == Some("all") {
                "Clearing all limits for user \"{0}\" ..."
            } else {
                "Clearing \"{1}\" limit for user \"{0}\" ..."
            }
        }),
    command("list_node_auth_attempt_stats")
        .about("Lists the node's counts of attempted and failed logins")
        .usage("[--by-source] [--timeout <timeout>]")
        .switches(&[flag("by-source")])
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring])
        .banner("Listing authentication attempts for node \"{node}\" ...")
        .fixed_columns(&fixed_columns::AUTH_ATTEMPTS),
    command("reset_node_auth_attempt_metrics")
        .about("Resets the node's login counts")
        .tools(&[Diagnostics])
        .banner("Reset auth attempt metrics on node {node} ..."),
    command("list_auth_backends")
        .about(
            "Lists the node's external authentication backends, with their requests and latest \
             failure",
        )
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring])
        .banner("Listing authentication backends ...")
        .fixed_columns(&fixed_columns::AUTH_BACKENDS),
    command("clear_auth_backend_cache")
        .about("Empties the cache of logins and rechecks permissions on all nodes that answer")
        .properties(&[ClusterWide])
        .banner("Clearing the authentication cache on all nodes ..."),
];

pub(super) const PERMISSIONS: &[Command] = &[
    command("list_permissions")
        .about("Lists permissions in a virtual host")
        .usage("[--vhost <vhost>] [--no-table-headers] [--timeout <timeout>]")
        .tools(&[Ctl, Diagnostics])
        .properties(&[ReadOnly, OfVhost])
        .banner("Listing permissions for vhost \"{vhost}\" ...")
        .examples(&["-p nova"])
        .fixed_columns(&fixed_columns::PERMISSIONS),
    command("list_user_permissions")
        .about("Lists permissions of a user in all virtual hosts")
        .usage("[--no-table-headers] <username> [--timeout <timeout>]")
        .args(1, 1)
        .tools(&[Ctl, Diagnostics])
        .properties(&[ReadOnly])
        .banner("Listing permissions for user \"{0}\" ...")
        .examples(&["nova"])
        .fixed_columns(&fixed_columns::USER_PERMISSIONS),
    command("set_permissions")
        .about("Sets the permissions of a user in a virtual host")
        .usage("[--vhost <vhost>] <username> <conf> <write> <read>")
        .args(4, 4)
        .properties(&[JsonErrors])
        .banner("Setting permissions for user \"{0}\" in vhost \"{vhost}\" ...")
        .examples(&["-p / nova '.*' '.*' '.*'"]),
    command("set_permissions_globally")
        .about("Sets the permissions of a user in all virtual hosts")
        .usage("<username> <conf> <write> <read>")
        .args(4, 4)
        .properties(&[JsonErrors])
        .banner("Setting permissions for user \"{0}\" in all virtual hosts ..."),
    command("clear_permissions")
        .about("Revokes the permissions of a user in a virtual host")
        .usage("[--vhost <vhost>] <username> [--dry-run | --plan <token> [--allow-growth]]")
        .switches(&[DRY_RUN, PLAN, ALLOW_GROWTH])
        .args(1, 1)
        .properties(&[JsonErrors])
        .banner("Clearing permissions for user \"{0}\" in vhost \"{vhost}\" ...")
        .examples(&["-p / nova"]),
    command("list_topic_permissions")
        .about("Lists topic permissions in a virtual host")
        .usage("[--vhost <vhost>] [--no-table-headers] [--timeout <timeout>]")
        .tools(&[Ctl, Diagnostics])
        .properties(&[ReadOnly, OfVhost])
        .banner("Listing topic permissions for vhost \"{vhost}\" ...")
        .fixed_columns(&fixed_columns::TOPIC_PERMISSIONS),
    command("list_user_topic_permissions")
        .about("Lists topic permissions of a user")
        .usage("[--no-table-headers] <username> [--timeout <timeout>]")
        .args(1, 1)
        .tools(&[Ctl, Diagnostics])
        .properties(&[ReadOnly, NoHeaders])
        .banner("Listing topic permissions for user \"{0}\" ...")
        .fixed_columns(&fixed_columns::USER_TOPIC_PERMISSIONS),
    command("set_topic_permissions")
        .about("Sets the topic permissions of a user for an exchange")
        .usage("[--vhost <vhost>] <username> <exchange> <write> <read>")
        .args(4, 4)
        .properties(&[JsonErrors])
        .banner("Setting topic permissions on \"{1}\" for user \"{0}\" in vhost \"{vhost}\" ...")
        .examples(&["nova amq.topic '^nova[.]' '.*'"]),
    command("clear_topic_permissions")
        .about("Clears the topic permissions of a user in a virtual host or for an exchange")
        .usage("[--vhost <vhost>] <username> [<exchange>] [--dry-run | --plan <token> [--allow-growth]]")
        .switches(&[DRY_RUN, PLAN, ALLOW_GROWTH])
        .args(1, 2)
        .properties(&[JsonErrors])
        .banner_by(|request| {
            if request.args.len() > 1 {
                "Clearing topic permissions on \"{1}\" for user \"{0}\" in vhost \"{vhost}\" ..."
            } else {
                "Clearing topic permissions for user \"{0}\" in vhost \"{vhost}\" ..."
            }
        })
        .caution("Without a topic permission, the user may use every routing key of an exchange."),
];

pub(super) const VHOSTS: &[Command] = &[
    command("list_vhosts")
        .about("Lists virtual hosts")
        .usage("[--no-table-headers] [<column> ...] [--timeout <timeout>]")
        .args(0, ANY)
        .columns(columns::VHOSTS)
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring])
        .banner("Listing vhosts ...")
        .examples(&["name description"]),
    command("add_vhost")
        .about("Creates a virtual host")
        .usage(
            "<vhost> [--description <description> --tags \"<tag1>,<tag2>,<...>\" \
             --default-queue-type <quorum|classic|stream>]",
        )
        .args(1, 1)
        .switches(VHOST_SWITCHES)
        .banner("Adding vhost \"{0}\" ...")
        .examples(&["nova --description 'Compute service'"]),
    command("delete_vhost")
        .about("Deletes a virtual host")
        .usage("<vhost> [--dry-run | --plan <token> [--allow-growth]]")
        .switches(&[DRY_RUN, PLAN, ALLOW_GROWTH])
        .args(1, 1)
        .banner("Deleting vhost \"{0}\" ...")
        .examples(&["nova"])
        .caution(
            "Its queues with all their messages, and its exchanges, policies, permissions and \
             shovels are deleted too.",
        ),
    command("update_vhost_metadata")
        .about("Updates the description, tags or default queue type of a virtual host")
        .usage(
            "<vhost> [--description <description>] [--tags \"<tag1>,<tag2>,<...>\"] \
             [--default-queue-type <quorum|classic|stream>] [--protected-from-deletion=<true|false>]",
        )
        .args(1, 1)
        .switches(&[text("description"), text("tags"), text("default-queue-type"), PROTECTION])
        .banner("Updating metadata of vhost \"{0}\" ..."),
    command("set_vhost_tags")
        .about("Sets the tags of a virtual host")
        .usage("<vhost> <tag> [...]")
        .args(1, ANY)
        .properties(&[JsonErrors])
        .banner("Setting tags for virtual host \"{0}\" to [{1..}] ..."),
    command("list_vhost_limits")
        .about("Displays limits of virtual hosts")
        .usage("[--vhost <vhost>] [--global] [--no-table-headers]")
        .switches(&[flag("global")])
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, OfVhost])
        .banner_by(|request| {
            if request.flag("global") {
                "Listing limits for all vhosts ..."
            } else {
                "Listing limits for vhost \"{vhost}\" ..."
            }
        })
        .fixed_columns(&fixed_columns::VHOST_LIMITS),
    command("set_vhost_limits")
        .about("Sets the limits of a virtual host")
        .usage("[--vhost <vhost>] <definition>")
        .args(1, 1)
        .banner("Setting vhost limits to \"{0}\" for vhost \"{vhost}\" ...")
        .examples(&[r#"-p nova '{"max-queues": 10000}'"#]),
    command("clear_vhost_limits")
        .about("Clears the limits of a virtual host")
        .switches(&[DRY_RUN, PLAN, ALLOW_GROWTH])
        .usage("[--vhost <vhost>] [--dry-run | --plan <token> [--allow-growth]]")
        .banner("Clearing vhost \"{vhost}\" limits ..."),
    command("enable_vhost_deletion_protection")
        .about("Protects a virtual host from deletion")
        .usage("<vhost>")
        .args(1, 1)
        .banner("Protecting virtual host \"{0}\" from deletion ..."),
    command("disable_vhost_deletion_protection")
        .about("Removes the deletion protection of a virtual host")
        .usage("<vhost>")
        .args(1, 1)
        .banner("Letting virtual host \"{0}\" be deleted again ..."),
];
