//! The hold of a restore on a virtual host, which is an operator policy with a reserved name.
//!
//! The policy is an ordinary one: operators see it and may delete it, and it displaces the other
//! operator policies. It therefore has no command of its own.

use crate::command::{Command, DeletePolicy, SetPolicy};
use crate::model::{Name, QueueInfo};
use crate::policy::ApplyTo;
use crate::setting;
use crate::state::VHost;

/// The name of the operator policy with which a restore holds a virtual host's queues.
pub const HOLD_POLICY: &str = "internal_restore";
/// The name of the operator policy that replaces [`HOLD_POLICY`] in the last step of a restore. Its
/// queues accept messages, but still pass none on.
const PAUSE_POLICY: &str = "internal_restore_end";

/// Whether an operator policy with this name belongs to a restore.
pub(crate) fn is_restore_policy(name: &str) -> bool {
    name == HOLD_POLICY || name == PAUSE_POLICY
}

/// How far a restore restricts the queues of a virtual host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreHold {
    /// The queues accept only restored messages, and pass none on.
    Held,
    /// The queues accept all messages, and pass none on.
    Paused,
}

impl RestoreHold {
    /// The name under which operators see the hold.
    pub fn policy_name(self) -> &'static str {
        match self {
            RestoreHold::Held => HOLD_POLICY,
            RestoreHold::Paused => PAUSE_POLICY,
        }
    }

    fn named(policy: &str) -> Option<RestoreHold> {
        [RestoreHold::Held, RestoreHold::Paused]
            .into_iter()
            .find(|hold| hold.policy_name() == policy)
    }

    /// The hold that applies to a queue.
    pub fn of_queue(queue: &QueueInfo) -> Option<RestoreHold> {
        RestoreHold::named(queue.operator_policy.as_deref()?)
    }

    /// The hold that a command imposes, with its virtual host.
    pub fn imposed_by(command: &Command) -> Option<(RestoreHold, &Name)> {
        match command {
            Command::SetPolicy(set) if set.operator => {
                Some((RestoreHold::named(&set.name)?, &set.vhost))
            }
            _ => None,
        }
    }

    /// Whether a virtual host has this hold.
    pub fn is_on(self, vhost: &VHost) -> bool {
        vhost.operator_policies.contains_key(self.policy_name())
    }

    /// The command that imposes this hold.
    pub fn impose(self, vhost: &Name) -> Command {
        // Only the policy's name matters. This key applies to every queue type.
        let definition = [(setting::MAX_LENGTH_BYTES.key.to_owned(), i64::MAX.into())];
        Command::SetPolicy(SetPolicy {
            vhost: vhost.clone(),
            name: self.policy_name().into(),
            operator: true,
            pattern: ".*".to_owned(),
            definition: definition.into_iter().collect(),
            priority: i64::MAX,
            apply_to: ApplyTo::Queues,
            is_explicit: false,
            kept_for: Vec::new(),
        })
    }

    /// The command that ends this hold.
    pub fn lift(self, vhost: &Name) -> Command {
        Command::DeletePolicy(DeletePolicy {
            vhost: vhost.clone(),
            name: self.policy_name().into(),
            operator: true,
        })
    }
}
