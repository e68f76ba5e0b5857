use std::collections::BTreeSet;

use super::Property::*;
use super::*;
use crate::protocol::Request;
use crate::usage::{CommandLine, check};
use crate::{Tool, args, validate};

#[test]
fn names_are_unique() {
    let mut names = BTreeSet::new();
    for command in all() {
        assert!(names.insert(command.name()), "{}", command.name());
    }
}

#[test]
fn every_example_is_a_valid_command_line() {
    for command in listed() {
        for example in command.examples {
            let (tool, verb) = (Tool::Leveret, &command.verb);
            let given = &format!("{} {example}", verb.name);
            let invocation = args::parse(tool, shlex::split(given).expect(given));
            check(&invocation, &CommandLine { tool, verb, given }).expect(given);
            let request = Request {
                verb: verb.name.to_owned(),
                args: invocation.args,
                options: invocation.options,
                ..Request::default()
            };
            validate::check(&request).expect(given);
        }
    }
}

#[test]
fn monitoring_users_need_access_to_the_vhost_that_a_command_shows() {
    for command in all().filter(|it| it.is(Monitoring)) {
        let takes_vhost = command.verb.usage.contains("--vhost");
        assert_eq!(command.is(OfVhost), takes_vhost, "{}", command.name());
        assert!(
            command.is(ReadOnly) && !command.is(SocketOnly),
            "{}",
            command.name()
        );
    }
}

/// The whole reports of a busy peer exceed the size limit of a response, and the list would omit
/// that peer.
#[test]
fn each_node_lists_its_own_connections() {
    for family in ["", "amqp10_", "mqtt_", "stomp_", "stream_"] {
        let name = format!("list_{family}connections");
        assert!(describe(&name).is(ClusterWide), "{name}");
    }
}

#[test]
fn changes_secrets_and_unknown_commands_need_an_administrator() {
    let names = "add_user environment list_parameters trace stop set_policy backup check_unknown \
                 check_if_cluster_has_classic_queue_mirroring_policy";
    for name in names.split(' ') {
        assert!(!describe(name).is(Monitoring), "{name}");
    }
}
