//! Vhost and user limits. The caller counts the open connections and channels for these checks.

use leveret_amqp_codec::ReplyCode;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::command::Command;
use crate::ops::VHOST_LIMITS;
use crate::refusal::Refusal;
use crate::state::{Topology, VHost};
use crate::term;

const MAX_BYTES: &str = "max-bytes";

/// The limits of a vhost. `None` or a negative number means no limit. They serialize as the value of
/// the parameter `vhost-limits`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VhostLimits {
    /// The maximum number of open connections.
    #[serde(
        rename = "max-connections",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub max_connections: Option<i64>,
    /// The maximum number of queues.
    #[serde(
        rename = "max-queues",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub max_queues: Option<i64>,
    #[serde(rename = "max-bytes", default, skip_serializing_if = "Option::is_none")]
    max_bytes: Option<i64>,
}

impl VhostLimits {
    /// Whether there is no limit at all.
    pub fn is_empty(&self) -> bool {
        *self == VhostLimits::default()
    }

    /// The stored size of the vhost's messages above which its publishers are blocked.
    pub fn max_bytes(&self) -> Option<u64> {
        u64::try_from(self.max_bytes?).ok()
    }

    /// Parses limits from a JSON object. Fails on an unknown key or a value that is not an integer.
    pub(crate) fn from_json(limits: &Map<String, Value>) -> Result<VhostLimits, String> {
        let mut out = VhostLimits::default();
        for (name, value) in limits {
            let slot = match name.as_str() {
                "max-connections" => &mut out.max_connections,
                "max-queues" => &mut out.max_queues,
                MAX_BYTES => &mut out.max_bytes,
                _ => {
                    let pair = format!(
                        "{{{},{}}}",
                        term::binary(name.as_bytes()),
                        term::json(value)
                    );
                    return Err(format!("Unrecognised terms [{pair}] in limits"));
                }
            };
            let number = value.as_i64().ok_or_else(|| {
                format!(
                    "{name} should be a number, actually was {}",
                    term::json(value)
                )
            })?;
            *slot = Some(number);
        }
        Ok(out)
    }
}

impl Command {
    /// Whether the command names the vhost limit `max-bytes`, which needs cluster version 7.
    pub(crate) fn sets_max_bytes(&self) -> bool {
        match self {
            Command::SetVhostLimits(set) => set.limits.contains_key(MAX_BYTES),
            Command::SetParameter(set) => {
                set.component == VHOST_LIMITS && set.value.get(MAX_BYTES).is_some()
            }
            _ => false,
        }
    }
}

/// Returns the limit if `in_use` has reached it.
fn reached(limit: Option<i64>, in_use: u64) -> Option<i64> {
    limit.filter(|limit| u64::try_from(*limit).is_ok_and(|limit| in_use >= limit))
}

impl Topology {
    /// Whether the user or the vhost has a limit that requires counting connections.
    pub fn limits_connections(&self, user: &str, vhost: &str) -> bool {
        let of_vhost = self
            .vhosts
            .get(vhost)
            .and_then(|v| v.limits().max_connections);
        let of_user = self.users.get(user).and_then(|u| u.limits.max_connections);
        // A limit of zero refuses every connection, so it needs no count.
        of_vhost.max(of_user).is_some_and(|limit| limit > 0)
    }

    /// Checks the vhost's and then the user's connection limit for connection.open. `in_vhost` and
    /// `of_user` are cluster-wide counts that exclude the new connection.
    ///
    /// # Errors
    /// 530 NOT_ALLOWED with the limit.
    pub fn check_connection_limits(
        &self,
        user: &str,
        vhost: &str,
        in_vhost: u64,
        of_user: u64,
    ) -> Result<(), Refusal> {
        let limits = self
            .vhosts
            .get(vhost)
            .ok_or_else(|| Refusal::no_vhost(vhost))?
            .limits();
        if let Some(limit) = reached(limits.max_connections, in_vhost) {
            let text = format!(
                "access to vhost '{vhost}' refused for user '{user}': connection limit ({limit}) \
                 is reached"
            );
            return Err(Refusal::new(ReplyCode::NotAllowed, text));
        }
        let limits = self
            .users
            .get(user)
            .map(|user| user.limits)
            .unwrap_or_default();
        if let Some(limit) = reached(limits.max_connections, of_user) {
            let text = format!(
                "connection refused for user '{user}': user connection limit ({limit}) is reached"
            );
            return Err(Refusal::new(ReplyCode::NotAllowed, text));
        }
        Ok(())
    }

    /// Checks that a user with `of_user` open channels may open another.
    ///
    /// # Errors
    /// 530 NOT_ALLOWED with the limit.
    pub fn check_channel_limit(&self, user: &str, of_user: u64) -> Result<(), Refusal> {
        let limits = self
            .users
            .get(user)
            .map(|user| user.limits)
            .unwrap_or_default();
        match reached(limits.max_channels, of_user) {
            None => Ok(()),
            Some(limit) => Err(Refusal::new(
                ReplyCode::NotAllowed,
                format!(
                    "number of channels opened for user '{user}' has reached the maximum allowed \
                     user limit of ({limit})"
                ),
            )),
        }
    }

    /// Checks that `command` creates no queue in a vhost that has twice its `max-queues`, including
    /// the queues that have outlived their owners. That leaves room to replace each queue once.
    ///
    /// Only the state machine of cluster versions 9 and 10 makes this check.
    ///
    /// # Errors
    /// 406 at the limit.
    pub(crate) fn check_ending_queues(&self, command: &Command) -> Result<(), Refusal> {
        let Some((vhost, queue)) = command.declared_queue() else {
            return Ok(());
        };
        let Some(vhost) = self.vhost(&vhost) else {
            return Ok(());
        };
        let limit = reached(vhost.limits().max_queues, vhost.queues.len() as u64 / 2);
        let Some(limit) = limit.filter(|_| vhost.queues.get(&queue).is_none()) else {
            return Ok(());
        };
        // The declare has RabbitMQ's refusal, in RabbitMQ's order, if the other queues reach the
        // limit.
        if vhost.check_queue_limit(&queue).is_err() {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "{}, because its amq.ending.* queues still hold dead letters",
            vhost.queue_limit_text(&queue, limit)
        )))
    }
}

impl VHost {
    /// The number of exchanges, including the predeclared ones.
    pub fn exchange_count(&self) -> usize {
        self.exchanges.len()
    }

    /// Whether one more queue may be declared.
    pub(crate) fn check_queue_limit(&self, queue: &str) -> Result<(), Refusal> {
        match reached(self.limits().max_queues, self.declared_queue_count() as u64) {
            None => Ok(()),
            Some(limit) => Err(Refusal::precondition(self.queue_limit_text(queue, limit))),
        }
    }

    fn queue_limit_text(&self, queue: &str, limit: i64) -> String {
        format!(
            "cannot declare queue '{queue}': queue limit in vhost '{}' ({limit}) is reached",
            self.name
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::command::{CloseConnection, SetVhostLimits};
    use crate::model::OwnerId;
    use crate::testing::{State, queue};

    /// A replay of the commands that an earlier release has accepted must give the same queues.
    #[test]
    fn state_machine_bounds_ending_queues_at_versions_9_and_10() {
        for (version, expected) in [(8, 5), (9, 4), (10, 4), (11, 5)] {
            let mut state = State::new();
            state.apply(Command::SetClusterVersion(version));
            state.apply(Command::SetVhostLimits(SetVhostLimits {
                vhost: "/".into(),
                limits: json!({"max-queues": 2}).as_object().unwrap().clone(),
            }));
            let accepted = (1..=5).map(OwnerId).filter(|&connection| {
                let mut inbox = queue("inbox");
                inbox.exclusive_owner = Some(connection);
                inbox.arguments.insert("x-dead-letter-exchange", "");
                let is_accepted = state.try_apply(inbox).is_ok();
                state.apply(Command::CloseConnection(CloseConnection { connection }));
                is_accepted
            });
            assert_eq!(accepted.count(), expected);
        }
    }
}
