//! Examples for the help of common commands.

/// One example a line, as typed in a shell after the tool's name.
const EXAMPLES: &str = r#"
doctor -p nova --window 300
status --formatter json
cluster_status --formatter json
list_queues name messages consumers
list_queues -p nova name messages_unacknowledged --formatter json
list_exchanges -p nova name type
list_bindings source_name routing_key destination_name
list_consumers -p nova
list_connections user peer_host state
list_channels connection messages_unacknowledged
close_all_connections -p nova 'planned maintenance'
close_all_user_connections nova 'password changed'
peek orders 1
purge_queue -p nova notifications.info
delete_queue orders --if-empty
quorum_status orders
list_users --formatter json
add_user nova secret
delete_user nova
change_password nova new-secret
authenticate_user nova secret
set_user_tags admin administrator
set_user_limits nova '{"max-connections": 100}'
list_permissions -p nova
list_user_permissions nova
set_permissions -p / nova '.*' '.*' '.*'
clear_permissions -p / nova
set_topic_permissions nova amq.topic '^nova[.]' '.*'
list_vhosts name description
add_vhost nova --description 'Compute service'
delete_vhost nova
set_vhost_limits -p nova '{"max-queues": 10000}'
list_policies -p nova
set_policy --apply-to queues expiry '^notifications[.]' '{"message-ttl": 600000}'
clear_policy expiry
set_operator_policy cap '.*' '{"max-length": 1000000}'
set_parameter shovel move '{"src-uri": "amqp://", "src-queue": "old", "dest-uri": "amqp://", "dest-queue": "new"}'
clear_parameter shovel move
export_definitions definitions.json
import_definitions definitions.json
await_startup --timeout 60
wait /run/leveret.pid --timeout 60
stop --idempotent
set_disk_free_limit 2GB
set_vm_memory_high_watermark 0.6
set_vm_memory_high_watermark absolute 4GB
join_cluster leveret@node1
forget_cluster_node leveret@node3
await_online_nodes 3 --timeout 120
rebalance all
set_cluster_name production
drain -n leveret@node2
revive -n leveret@node2
check_running --quiet
check_port_listener 5672
check_certificate_expiration --within 4 --unit weeks
log_tail --number 100
set_log_level debug
trace --queue orders --for 30s
trace_on -p nova
"#;

/// The examples of one command.
pub(crate) fn of(verb: &str) -> impl Iterator<Item = &'static str> {
    let is_of_verb = move |line: &&str| line.split(' ').next() == Some(verb);
    EXAMPLES.lines().filter(is_of_verb)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Request;
    use crate::usage::{CommandLine, check};
    use crate::{Tool, args, validate};

    #[test]
    fn every_example_is_a_valid_command_line() {
        for given in EXAMPLES.trim().lines() {
            let tool = Tool::Leveret;
            let invocation = args::parse(tool, shlex::split(given).expect(given));
            let verb = invocation.verb.expect(given);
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
