//! Applies commands. Each command runs all of its checks before it changes the state.

pub(crate) mod arguments;
mod bindings;
mod cluster_version;
pub(crate) mod ending;
pub(crate) mod exchanges;
mod make_durable;
pub(crate) mod nodes;
mod parameters;
pub(crate) mod pattern_version;
mod pause;
pub(crate) mod plugin_version;
pub(crate) mod policies;
pub(crate) mod queues;
mod rabbitmq_4;
mod regroup;
mod super_streams;
pub(crate) mod unfinished;
mod users;
mod vhosts;

pub(crate) use parameters::VHOST_LIMITS;

use leveret_bytes::ClusterFeature;

use crate::codec;
use crate::command::Command;
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::state::Topology;

impl Command {
    /// Applies the command. `index` is its position in the log, and must be strictly increasing. A
    /// new queue gets it as its id.
    ///
    /// Any command on any state yields an outcome or a refusal, which is the same on every node.
    ///
    /// # Errors
    /// A refusal changes nothing.
    pub fn apply(&self, topology: &mut Topology, index: u64) -> Result<Outcome, Refusal> {
        unfinished::Unfinished::begin(self, topology, index, usize::MAX).map(|(outcome, _)| outcome)
    }

    /// Checks and applies the command, except for the work that it leaves in `topology.unfinished`.
    fn apply_first_step(&self, topology: &mut Topology, index: u64) -> Result<Outcome, Refusal> {
        topology.check_pattern_version(self)?;
        topology.check_plugin_version(self)?;
        if ClusterFeature::BoundedEndingQueues.is_on(&*topology)
            && !ClusterFeature::EndedQueuePolicies.is_on(&*topology)
        {
            topology.check_ending_queues(self)?;
        }
        let resolved = codec::parameters::resolve(self, topology)?;
        let version = topology.rules_version();
        let mut outcome = topology.apply_resolved(index, &resolved)?;
        if topology.rules_version() != version {
            topology.follow_version(&mut outcome);
        }
        crate::paused_links::forget_deleted(topology, self);
        Ok(outcome)
    }
}

impl Topology {
    fn apply_resolved(&mut self, index: u64, command: &Command) -> Result<Outcome, Refusal> {
        match command {
            Command::DeclareExchange(command) => {
                self.apply_declare_exchange(index, &command.written())
            }
            Command::DeleteExchange(command) => self.apply_delete_exchange(command),
            Command::Bind(command) => self.apply_bind(index, command),
            Command::Unbind(command) => self.apply_unbind(command),
            Command::DeclareQueue(command) => self.apply_declare_queue(index, command.written()),
            Command::DeleteQueue(command) => self.apply_delete_queue(command),
            Command::MakeQueueDurable { queue, group } => {
                Ok(self.apply_make_queue_durable(index, *queue, *group))
            }
            Command::MakeExchangeDurable { vhost, name } => {
                self.apply_make_exchange_durable(vhost, name)
            }
            Command::DeclareSuperStream(command) => self.apply_declare_super_stream(index, command),
            Command::CloseConnection(command) => self.apply_close_connection(command),
            Command::PutVhost(command) => self.apply_put_vhost(command),
            Command::DeleteVhost(command) => self.apply_delete_vhost(command),
            Command::SetVhostLimits(command) => self.apply_set_vhost_limits(command),
            Command::SetCallView { vhost, is_on } => self.apply_set_call_view(vhost, *is_on),
            Command::PutUser(command) => self.apply_put_user(command),
            Command::AddPassword(command) => self.apply_add_password(command),
            Command::SetOldPassword(command) => self.apply_set_old_password(command),
            Command::DeleteUser(command) => self.apply_delete_user(command),
            Command::SetUserLimits(command) => self.apply_set_user_limits(command),
            Command::SetPermissions(command) => self.apply_set_permissions(command),
            Command::ClearPermissions(command) => self.apply_clear_permissions(command),
            Command::SetTopicPermissions(command) => self.apply_set_topic_permissions(command),
            Command::ClearTopicPermissions(command) => self.apply_clear_topic_permissions(command),
            Command::SetPolicy(command) => self.apply_set_policy(command),
            Command::DeletePolicy(command) => self.apply_delete_policy(command),
            Command::SetParameter(command) => self.apply_set_parameter(command),
            Command::ClearParameter(command) => self.apply_clear_parameter(command),
            Command::SetGlobalParameter(command) => self.apply_set_global_parameter(command),
            Command::ClearGlobalParameter(command) => self.apply_clear_global_parameter(command),
            Command::Expect(expectation) => expectation.check(self).map(|()| Outcome::default()),
            Command::PauseLink(link) => self.apply_resolved(index, &link.pause()),
            Command::ResumeLink(link) => self.apply_resolved(index, &link.resume()),
            Command::ChangeTask(change) => {
                let stored = change.stored(self, index)?;
                self.apply_resolved(index, &stored)
            }
            Command::FormGroup(command) => self.apply_form_group(index, command),
            Command::NodeUp(command) => self.apply_node_up(command),
            Command::NodeDown(command) => self.apply_node_down(command),
            Command::AdmitNode(command) => self.apply_admit_node(command),
            Command::NodeJoined(command) => self.apply_node_joined(command),
            Command::ForgetNode(command) => self.apply_forget_node(command),
            Command::KeepNode(command) => self.apply_keep_node(command),
            Command::NodeRemoved(command) => self.apply_node_removed(command),
            Command::SetMaintenance(command) => self.apply_set_maintenance(command),
            Command::ChangeMoves(change) => self.apply_move_change(index, change),
            Command::NoOp => self.apply_node_joined(&codec::NO_NODE),
            Command::ChangePlacement(change) => self.apply_placement_change(index, change.clone()),
            Command::PauseQueue(queue) => self.apply_set_paused(*queue, true),
            Command::ResumeQueue(queue) => self.apply_set_paused(*queue, false),
            Command::ChangeSession(command) => self.apply_session_change(command),
            Command::SetClusterVersion(version)
                if self.has_raised_version() && *version <= self.cluster_version() =>
            {
                Ok(Outcome::default())
            }
            // These values are stored as they are written: among the global parameters.
            Command::SetClusterVersion(_)
            | Command::SetShovelPosition(..)
            | Command::ClearShovelPosition(_)
            | Command::KeepClusterName(_)
            | Command::SetStandaloneVersion(_)
            | Command::SetImportedHash(_)
            | Command::SetRestoreMarker(_)
            | Command::ClearRestoreMarker => self.apply_resolved(index, &command.written()),
        }
    }
}
