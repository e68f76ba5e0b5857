//! Applies commands. Each command runs all of its checks before it changes the state.

pub(crate) mod arguments;
mod bindings;
mod cluster_version;
pub(crate) mod ending;
pub(crate) mod exchanges;
pub(crate) mod nodes;
mod parameters;
mod pattern_version;
mod pause;
pub(crate) mod plugin_version;
mod policies;
pub(crate) mod queues;
mod rabbitmq_4;
mod regroup;
mod users;
mod vhosts;

pub(crate) use parameters::VHOST_LIMITS;

use crate::command::Command;
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::state::Topology;

impl Topology {
    /// Applies a command. `index` is its position in the log, and must be strictly increasing. A
    /// new queue gets it as its id.
    ///
    /// Any command on any state yields an outcome or a refusal, which is the same on every node.
    ///
    /// # Errors
    /// A refusal changes nothing.
    pub fn apply(&mut self, index: u64, command: &Command) -> Result<Outcome, Refusal> {
        self.check_pattern_version(command)?;
        self.check_plugin_version(command)?;
        let mut outcome = match command {
            Command::DeclareExchange(command) => self.apply_declare_exchange(index, command),
            Command::DeleteExchange(command) => self.apply_delete_exchange(command),
            Command::Bind(command) => self.apply_bind(index, command),
            Command::Unbind(command) => self.apply_unbind(command),
            Command::DeclareQueue(command) => self.apply_declare_queue(index, command),
            Command::DeleteQueue(command) => self.apply_delete_queue(command),
            Command::CloseConnection(command) => self.apply_close_connection(command),
            Command::PutVhost(command) => self.apply_put_vhost(command),
            Command::DeleteVhost(command) => self.apply_delete_vhost(command),
            Command::SetVhostLimits(command) => self.apply_set_vhost_limits(command),
            Command::PutUser(command) => self.apply_put_user(command),
            Command::DeleteUser(command) => self.apply_delete_user(command),
            Command::SetUserLimits(command) => self.apply_set_user_limits(command),
            Command::SetPermissions(command) => self.apply_set_permissions(command),
            Command::ClearPermissions(command) => self.apply_clear_permissions(command),
            Command::SetTopicPermissions(command) => self.apply_set_topic_permissions(command),
            Command::ClearTopicPermissions(command) => self.apply_clear_topic_permissions(command),
            Command::SetPolicy(command) => self.apply_set_policy(command),
            Command::DeletePolicy(command) => self.apply_delete_policy(command),
            Command::SetParameter(set) if command.is_session_change() => {
                self.apply_session_change(set)
            }
            Command::SetParameter(command) => self.apply_set_parameter(command),
            Command::ClearParameter(command) => self.apply_clear_parameter(command),
            Command::SetGlobalParameter(command) if command.name == cluster_version::PARAMETER => {
                self.apply_set_cluster_version(command)
            }
            Command::SetGlobalParameter(set)
                if command.is_placement_change() && self.has_placement() =>
            {
                self.apply_placement_change(index, set)
            }
            Command::SetGlobalParameter(set)
                if set.name == pause::PARAMETER && self.keeps_given() =>
            {
                self.apply_set_paused(set)
            }
            Command::SetGlobalParameter(command) => self.apply_set_global_parameter(command),
            Command::ClearGlobalParameter(command) => self.apply_clear_global_parameter(command),
            Command::FormGroup(command) => self.apply_form_group(index, command),
            Command::NodeUp(command) => self.apply_node_up(command),
            Command::NodeDown(command) => self.apply_node_down(command),
            Command::AdmitNode(command) => self.apply_admit_node(command),
            Command::NodeJoined(command) => self.apply_node_joined(command),
            Command::ForgetNode(command) => self.apply_forget_node(command),
            Command::KeepNode(command) => self.apply_keep_node(command),
            Command::NodeRemoved(command) => self.apply_node_removed(command),
            Command::SetMaintenance(command) => self.apply_set_maintenance(command),
        }?;
        self.note(&mut outcome);
        Ok(outcome)
    }
}
