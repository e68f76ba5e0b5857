//! Ties the texts of refusals to the causes that are parsed from them.

use serde_json::{Value, json};

use crate::access::{Actor, Permission};
use crate::command::{Command, DeclareQueue, SetUserLimits, SetVhostLimits};
use crate::model::{Name, OwnerId, Resource};
use crate::refusal::RefusalCause::*;
use crate::refusal::{Refusal, RefusalCause};
use crate::testing::{State, queue};

fn cause<T: std::fmt::Debug>(result: Result<T, Refusal>) -> Option<RefusalCause> {
    RefusalCause::of(&result.unwrap_err().text)
}

#[test]
fn refusals_of_permissions_durability_and_limits_have_their_causes() {
    let mut state = State::new();
    let limits = |json: Value| json.as_object().unwrap().clone();
    state.apply(queue("q"));
    state.apply(Command::SetVhostLimits(SetVhostLimits {
        vhost: Name::from("/"),
        limits: limits(json!({"max-queues": 1, "max-connections": 1})),
    }));
    state.apply(Command::SetUserLimits(SetUserLimits {
        user: Name::from("guest"),
        limits: limits(json!({"max-channels": 1, "max-connections": 1})),
    }));
    let other = DeclareQueue {
        durable: !queue("q").durable,
        ..queue("q")
    };
    assert_eq!(cause(state.try_apply(other)), Some(OtherDurability));
    assert_eq!(cause(state.try_apply(queue("p"))), Some(VhostQueueLimit));
    let topology = &state.topology;
    let open =
        |in_vhost, of_user| topology.check_connection_limits("guest", "/", in_vhost, of_user);
    assert_eq!(cause(open(1, 0)), Some(VhostConnectionLimit));
    assert_eq!(cause(open(0, 1)), Some(UserConnectionLimit));
    assert_eq!(
        cause(topology.check_channel_limit("guest", 1)),
        Some(UserChannelLimit)
    );
    let (stranger, resource) = (
        Actor::new("stranger", OwnerId(1)),
        Resource::queue("/", "q"),
    );
    let read = topology.check_permission(&stranger, resource, Permission::Read);
    assert_eq!(cause(read), Some(MissingPermission));
    assert_eq!(
        cause(topology.check_vhost_access(&Actor::named("stranger", None), "/")),
        None
    );
}

#[test]
fn name_that_quotes_another_refusal_does_not_change_the_cause() {
    let mut state = State::new();
    for name in [
        "amq. refused for user 'a'",
        "amq.': queue limit in vhost '/'",
    ] {
        assert_eq!(cause(state.try_apply(queue(name))), None, "{name}");
    }
}
