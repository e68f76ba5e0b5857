//! Commands on policies, definitions, parameters, shovels and federation.

use super::Property::*;
use super::description::{Command, command};
use crate::args::{Switch, flag, integer, text};
use crate::dry_run::{ALLOW_GROWTH, DRY_RUN, PLAN};
use crate::fixed_columns;
use crate::tools::Tool::{Ctl, Diagnostics, Queues};
use crate::validate;

const POLICY_SWITCHES: &[Switch] = &[
    integer("priority"),
    text("apply-to"),
    DRY_RUN,
    PLAN,
    ALLOW_GROWTH,
];

pub(super) const POLICIES: &[Command] = &[
    command("list_policies")
        .about("Lists the policies of a virtual host")
        .usage("[--vhost <vhost>] [--no-table-headers] [--timeout <timeout>]")
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, OfVhost])
        .banner("Listing policies for vhost \"{vhost}\" ...")
        .examples(&["-p nova"])
        .fixed_columns(&fixed_columns::POLICIES),
    command("list_policies_that_match")
        .about("Lists the policies that match a queue or an exchange, by descending priority")
        .usage("[--vhost <vhost>] [--object-type <queue|exchange>] <name>")
        .args(1, 1)
        .switches(&[text("object-type")])
        .tools(&[Diagnostics])
        .properties(&[Monitoring, OfVhost])
        .banner("Listing policies that match '{0}' in vhost '{vhost}' ...")
        .fixed_columns(&fixed_columns::POLICIES),
    command("set_policy")
        .about("Sets a policy")
        .usage(
            "[--vhost <vhost>] [--priority <priority>] [--apply-to <apply-to>] [--dry-run | --plan <token> [--allow-growth]] <name> \
             <pattern> <definition>",
        )
        .args(3, 3)
        .switches(POLICY_SWITCHES)
        .banner(
            "Setting policy \"{0}\" for pattern \"{1}\" to \"{2}\" with priority \
             \"{priority=0}\" for vhost \"{vhost}\" ...",
        )
        .examples(&[
            r#"--dry-run --apply-to queues expiry '^notifications[.]' '{"message-ttl": 600000}'"#,
        ])
        .caution(
            "It replaces the whole policy of that name. A length limit, a TTL or an expiry in \
             it applies at once, and can drop messages and delete queues.",
        ),
    command("clear_policy")
        .about("Clears a policy")
        .usage("[--vhost <vhost>] [--dry-run | --plan <token> [--allow-growth]] <name>")
        .args(1, 1)
        .switches(&[DRY_RUN, PLAN, ALLOW_GROWTH])
        .banner("Clearing policy \"{0}\" on vhost \"{vhost}\" ...")
        .examples(&["expiry"])
        .caution(
            "The next matching policy then applies, and can drop messages. Queues can lose \
             replicas and their dead-letter exchange.",
        ),
    command("list_operator_policies")
        .about("Lists the operator policies of a virtual host")
        .usage("[--vhost <vhost>] [--no-table-headers] [--timeout <timeout>]")
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, OfVhost])
        .banner("Listing operator policy overrides for vhost \"{vhost}\" ...")
        .fixed_columns(&fixed_columns::POLICIES),
    command("set_operator_policy")
        .about("Sets an operator policy")
        .usage(
            "[--vhost <vhost>] [--priority <priority>] [--apply-to <apply-to>] [--dry-run | --plan <token> [--allow-growth]] <name> \
             <pattern> <definition>",
        )
        .args(3, 3)
        .switches(POLICY_SWITCHES)
        .banner(
            "Setting operator policy override \"{0}\" for pattern \"{1}\" to \"{2}\" with \
             priority \"{priority=0}\" for vhost \"{vhost}\" ...",
        )
        .examples(&[r#"--dry-run cap '.*' '{"max-length": 1000000}'"#])
        .caution(
            "It replaces the whole policy of that name. A length limit, a TTL or an expiry in \
             it applies at once, and can drop messages and delete queues.",
        ),
    command("clear_operator_policy")
        .about("Clears an operator policy")
        .usage("[--vhost <vhost>] [--dry-run | --plan <token> [--allow-growth]] <name>")
        .args(1, 1)
        .switches(&[DRY_RUN, PLAN, ALLOW_GROWTH])
        .banner("Clearing operator policy \"{0}\" on vhost \"{vhost}\" ..."),
    command("list_policies_with_classic_queue_mirroring")
        .about("Lists the policies with an ha-mode, in all virtual hosts")
        .usage("[--no-table-headers]")
        .tools(&[Diagnostics, Queues])
        .properties(&[ReadOnly])
        .banner("Listing policies with classic queue mirroring ...")
        .fixed_columns(&fixed_columns::POLICIES),
    command("list_operator_policies_with_classic_queue_mirroring")
        .about("Lists the operator policies with an ha-mode, in all virtual hosts")
        .usage("[--no-table-headers]")
        .tools(&[Diagnostics, Queues])
        .properties(&[ReadOnly])
        .banner("Listing operator policies with classic queue mirroring ...")
        .fixed_columns(&fixed_columns::POLICIES),
    command("remove_classic_queue_mirroring_from_policies")
        .about("Removes the ha-* keys from all policies, which can take replicas from queues")
        .banner("Will remove all classic queue mirroring policies and operator policies")
        .caution(
            "The ha-* keys set how many replicas a queue has. Without them a queue can lose \
             replicas, down to cluster.default_replicas. A policy with no other key is deleted, \
             and another one may then apply.",
        ),
];

pub(super) const PARAMETERS: &[Command] = &[
    command("export_definitions")
        .about(
            "Exports definitions as JSON; --secrets includes the passwords in the URIs of \
             parameters",
        )
        .usage("<file_path | \"-\"> [--secrets] [--format <json>] [--timeout <timeout>]")
        .args(1, 1)
        .switches(&[text("format"), flag("secrets")])
        .validate(validate::output_folder)
        .banner_by(|request| {
            if request.arg(0) != Some("-") {
                "Exporting definitions in JSON to a file at \"{0}\" ..."
            } else {
                ""
            }
        })
        .examples(&["definitions.json"]),
    command("import_definitions")
        .about("Imports definitions from JSON")
        .usage("<file_path | \"-\"> [--format <json>] [--timeout <timeout>] [--dry-run | --plan <token> [--allow-growth]]")
        .args(0, 1)
        .switches(&[text("format"), flag("skip-if-unchanged"), DRY_RUN, PLAN, ALLOW_GROWTH])
        .banner_by(|request| {
            if matches!(request.arg(0), None | Some("" | "-")) {
                "Importing definitions in JSON from standard input ..."
            } else {
                "Importing definitions in JSON from a file at \"{0}\" ..."
            }
        })
        .examples(&["definitions.json"])
        .caution(
            "It overwrites the users, permissions, policies and parameters that the file names, \
             and starts its shovels. Its policies can drop messages.",
        ),
    command("list_parameters")
        .about("Lists the runtime parameters of a virtual host")
        .usage("[--vhost <vhost>] [--no-table-headers] [--timeout <timeout>]")
        .tools(&[Ctl, Diagnostics])
        .properties(&[ReadOnly, OfVhost])
        .banner("Listing runtime parameters for vhost \"{vhost}\" ...")
        .fixed_columns(&fixed_columns::PARAMETERS),
    command("set_parameter")
        .about("Sets a runtime parameter")
        .usage("[--vhost <vhost>] <component_name> <name> <value> [--dry-run | --plan <token> [--allow-growth]]")
        .switches(&[DRY_RUN, PLAN, ALLOW_GROWTH])
        .args(3, 3)
        .banner(
            "Setting runtime parameter \"{1}\" for component \"{0}\" to \"{2}\" in vhost \
             \"{vhost}\" ...",
        )
        .examples(&[
            "shovel move '{\"src-uri\": \"amqp://\", \"src-queue\": \"old\", \"dest-uri\": \
             \"amqp://\", \"dest-queue\": \"new\"}'",
        ])
        .caution("A shovel starts at once, and removes the messages from its source."),
    command("clear_parameter")
        .about("Clears a runtime parameter")
        .usage("[--vhost <vhost>] <component_name> <name> [--dry-run | --plan <token> [--allow-growth]]")
        .switches(&[DRY_RUN, PLAN, ALLOW_GROWTH])
        .args(2, 2)
        .banner("Clearing runtime parameter \"{1}\" for component \"{0}\" on vhost \"{vhost}\" ...")
        .examples(&["shovel move"]),
    command("list_global_parameters")
        .about("Lists global runtime parameters")
        .usage("[--no-table-headers] [--timeout <timeout>]")
        .tools(&[Ctl, Diagnostics])
        .properties(&[ReadOnly])
        .banner("Listing global runtime parameters ...")
        .fixed_columns(&fixed_columns::GLOBAL_PARAMETERS),
    command("set_global_parameter")
        .about("Sets a global runtime parameter")
        .usage("<name> <value>")
        .args(2, 2)
        .banner("Setting global runtime parameter \"{0}\" to \"{1}\" ..."),
    command("clear_global_parameter")
        .about("Clears a global runtime parameter")
        .usage("<name>")
        .args(1, 1)
        .banner("Clearing global runtime parameter \"{0}\" ..."),
    command("shovel_status")
        .about("Displays the state of every shovel in the cluster")
        .tools(&[Ctl, Diagnostics])
        .properties(&[ReadOnly])
        .banner("Shovel status of node {node}")
        .fixed_columns(&fixed_columns::SHOVELS),
    command("restart_shovel")
        .about("Restarts a shovel")
        .usage("[--vhost <vhost>] <name>")
        .args(1, 1)
        .banner("Restarting dynamic Shovel {0} in virtual host {vhost} on node {node}"),
    command("delete_shovel")
        .about("Deletes a shovel")
        .usage("[--vhost <vhost>] <name> [--dry-run | --plan <token> [--allow-growth]]")
        .args(1, 1)
        // Accepted and ignored: no shovel is protected.
        .switches(&[flag("force"), DRY_RUN, PLAN, ALLOW_GROWTH])
        .banner("Deleting shovel {0} in vhost {vhost}"),
    command("resume_links")
        .about("Starts the shovels and federation links that a restore has left paused")
        .usage("[--vhost <vhost>] [--global] [<name>]")
        .args(0, 1)
        .switches(&[flag("global")])
        .banner("Resuming paused shovels and federation links ..."),
    command("federation_status")
        .about("Displays the state of every federation link in the cluster")
        .usage("[--only-down]")
        .switches(&[flag("only-down")])
        .tools(&[Ctl, Diagnostics])
        .properties(&[ReadOnly])
        .banner("Listing federation links on node {node}...")
        .fixed_columns(&fixed_columns::FEDERATION_LINKS),
    command("restart_federation_link")
        .about("Restarts a federation link")
        .usage("<link_id>")
        .args(1, 1)
        .banner("Restarting federation link {0} on node {node}"),
];
