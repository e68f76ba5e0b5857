//! The steps before a proposal that depend on this node's configuration or clock, and so cannot
//! be part of the state machine.

use std::borrow::Cow;
use std::time::Duration;

use leveret_bytes::{ClusterFeature, Location};
use leveret_client::link::webhook;
use leveret_topology::{
    Command, DeclareQueue, Name, Pattern, QuorumRules, Refusal, SetPolicy, setting,
};

use crate::MetadataLog;

/// Time limit for matching a policy's pattern against all names in its virtual host.
const PATTERN_TIMEOUT: Duration = Duration::from_secs(1);

impl MetadataLog {
    /// The checks of [`Self::submit_and_wait`] that the state machine does not make. `pending` is
    /// the number of objects that may be created before the command is applied.
    pub(crate) fn check_proposal(&self, command: &Command, pending: usize) -> Result<(), Refusal> {
        command.check_not_reserved()?;
        self.check_arguments(command)?;
        if let Command::SetPolicy(set) = command {
            let version = self.base.cluster_version();
            self.base
                .topology()
                .check_policy_count(set, pending, version)?;
            self.try_pattern(set, PATTERN_TIMEOUT)?;
        }
        // The replicas of an older node would store such a shovel, and then fail to run it.
        if let Command::SetParameter(set) = command
            && webhook::is_in(&set.component, &set.value)
            && !ClusterFeature::WebhookShovels.is_on(&self.base)
        {
            return Err(Refusal::precondition(format!(
                "Validation failed\n\na shovel that posts to a URL needs cluster version {}. \
                 Upgrade all nodes, then run `leveret ctl finalize_upgrade`\n",
                ClusterFeature::WebhookShovels.since()
            )));
        }
        self.rules.check_count_limits(&self.base, command, pending)
    }

    /// Checks the queue arguments and policy keys that the state machine accepts with any value.
    pub(super) fn check_arguments(&self, command: &Command) -> Result<(), Refusal> {
        let topology = self.base.topology();
        command.check_deduplication(&topology)?;
        command.check_dispatch(&topology)
    }

    /// The virtual host that a command would create.
    pub(super) fn new_vhost<'c>(&self, command: &'c Command) -> Option<&'c Name> {
        match command {
            Command::PutVhost(put) if self.base.topology().vhost(&put.name).is_none() => {
                Some(&put.name)
            }
            _ => None,
        }
    }

    /// The defaults of a new virtual host, with which [`Self::submit_and_wait`] follows a command.
    pub(crate) fn defaults_after(&self, command: &Command) -> Vec<Command> {
        let vhost = self.new_vhost(command);
        vhost.map_or_else(Vec::new, |vhost| {
            self.rules.vhost_defaults(&self.base, vhost)
        })
    }

    /// Adds the group of its delay queue to the declare of a delayed exchange. A queue's declare
    /// gets this node's defaults, and so does a new virtual host.
    pub(crate) fn completed<'c>(&self, command: &'c Command) -> Cow<'c, Command> {
        if let Command::PutVhost(put) = command
            && self.new_vhost(command).is_some()
        {
            return Cow::Owned(Command::PutVhost(self.rules.with_default_limits(put)));
        }
        if let Command::DeclareQueue(declare) = command
            && let Some(count) =
                declare.initial_replicas(self.base.config.cluster.placement.quorum_replicas)
            && self.queues.is_replicated()
        {
            let mut declare = self.with_defaults(declare.clone());
            declare.choices.initial_replicas = Some(count);
            return Cow::Owned(Command::DeclareQueue(declare));
        }
        let config = &self.base.config;
        if let Command::DeclareQueue(declare) = command
            && (config.compatibility().quorum_rules != QuorumRules::RabbitMq3
                || config.queues.defaults_to_quorum
                || declare.restores_rabbitmq_43())
        {
            return Cow::Owned(Command::DeclareQueue(self.with_defaults(declare.clone())));
        }
        let Command::DeclareExchange(declare) = command else {
            return Cow::Borrowed(command);
        };
        let group = || {
            self.queues
                .choose_group(&declare.vhost, &declare.name, true, false)
        };
        match declare.with_delay_group(group) {
            Some(mut declare) => {
                if declare.auto_delete {
                    declare.choices.outlives_bindings = true;
                }
                Cow::Owned(Command::DeclareExchange(declare))
            }
            None => Cow::Borrowed(command),
        }
    }

    /// Applies `default_queue_type` and `leveret.compatibility`.
    fn with_defaults(&self, mut declare: DeclareQueue) -> DeclareQueue {
        if self.base.compatibility().has_lenient_arguments {
            declare.accept_as_rabbitmq_4();
        }
        let of_vhost = self
            .base
            .topology()
            .vhost(&declare.vhost)
            .and_then(|vhost| vhost.default_queue_type());
        let fits = declare.durable && !declare.auto_delete && declare.exclusive_owner.is_none();
        let has_type =
            of_vhost.is_some() || declare.arguments.contains(setting::QUEUE_TYPE.argument);
        if self.base.config.queues.defaults_to_quorum && fits && !has_type {
            declare
                .arguments
                .insert(setting::QUEUE_TYPE.argument, "quorum");
        }
        if self.base.declares_rabbitmq_4() {
            declare.choices.rabbitmq_4.get_or_insert(true);
            declare.choose_strict_policies();
        }
        declare.choose_rabbitmq_43(self.base.config.compatibility().quorum_rules);
        declare
    }

    /// Proposes the defaults of a virtual host that was just created. Those that it has already get
    /// their events this way. Returns the location that must be durable before the caller reports
    /// success.
    pub(super) fn submit_vhost_defaults(&self, vhost: &Name) -> Result<Option<Location>, Refusal> {
        let mut durable = None;
        for command in self.rules.vhost_defaults(&self.base, vhost) {
            match (self.submit_and_wait(&command), &command) {
                (Ok((_, at)), _) => durable = durable.max(at),
                // A concurrent request has created the user.
                (Err(_), Command::PutUser(put))
                    if self.base.topology().user(&put.name).is_some() => {}
                (Err(refusal), _) => {
                    let text = format!(
                        "vhost '{vhost}' was created without all of its default limits, policies \
                         and users: {}. Delete it and create it again",
                        refusal.text
                    );
                    return Err(Refusal::new(refusal.reply_code, text));
                }
            }
        }
        Ok(durable)
    }

    /// Times a policy's pattern against the existing names. Every node will do the same matching
    /// under the metadata lock, so a slow pattern is refused beforehand.
    ///
    /// # Errors
    /// Refuses with 406 if matching exceeds the time limit.
    fn try_pattern(&self, set: &SetPolicy, timeout: Duration) -> Result<(), Refusal> {
        /// Names that are matched between two reads of the clock.
        const STRIDE: usize = 16;
        let Ok(pattern) = Pattern::new(&set.pattern) else {
            // The topology reports the syntax error when the command is applied.
            return Ok(());
        };
        let names: Vec<Name> = match self.base.topology().vhost(&set.vhost) {
            Some(vhost) => vhost
                .names_to_match(&pattern)
                .into_iter()
                .cloned()
                .collect(),
            None => return Ok(()),
        };
        let deadline = leveret_host::now() + timeout;
        for names in names.chunks(STRIDE) {
            for name in names {
                pattern.is_match(name);
            }
            if leveret_host::now() >= deadline {
                let text = "the pattern takes too long for the names of queues and exchanges";
                return Err(Refusal::precondition(text));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_policy_pattern_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = leveret_config::Config::default();
        config.node.data_dir = dir.path().to_owned();
        let (node, _) = crate::startup::start_test_node(
            config,
            std::sync::Arc::new(leveret_storage::disk::HostDisk),
        )
        .unwrap();
        let set = SetPolicy {
            vhost: "/".into(),
            name: "p".into(),
            operator: false,
            pattern: "^amq".to_owned(),
            definition: serde_json::Map::new(),
            priority: 0,
            apply_to: leveret_topology::ApplyTo::All,
            is_explicit: false,
            kept_for: Vec::new(),
        };
        assert_eq!(
            node.metadata().try_pattern(&set, Duration::from_secs(60)),
            Ok(())
        );
        assert!(node.metadata().try_pattern(&set, Duration::ZERO).is_err());
    }
}
