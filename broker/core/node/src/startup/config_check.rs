//! The checks of a configuration that a node makes while it starts, without starting one.

use leveret_bytes::{GroupId, decode_text};
use leveret_cluster::name::NodeName;
use leveret_topology::Compatibility;
use std::path::Path;

use leveret_config::Config;
use leveret_topology::{Command, HashingAlgorithm, ImportOptions, ImportPlan, Topology};

use crate::Rules;
use crate::base::cluster_config::founders;
use crate::base::cluster_config::listener::load_inter_node_tls;
use crate::base::data_dir::{is_member_dir, join_file};
use crate::tools::definitions::{ParameterValidator, check_parameter, files as definition_files};

/// Checks the restrictions, the form of the definitions, the node names, the cookie and the
/// inter-node certificates. Changes nothing.
///
/// # Errors
/// Returns the reason why a node would not start, or could not connect to its peers.
pub fn check_config(config: &Config) -> Result<(), String> {
    crate::metadata::restrictions::check_restrictions(config)?;
    if let Some(path) = &config.definitions.path {
        check_definitions(path)?;
    }
    crate::membership::formation::discovery::registry::Registry::of(config)?;
    let data_dir = &config.node.data_dir;
    // An unreadable data directory has its own error.
    let is_member = join_file::has_joined(data_dir) || is_member_dir(data_dir).unwrap_or(false);
    if founders(config)?.is_empty() && !config.discovers_peers() && !is_member {
        return Ok(());
    }
    if let Some(name) = &config.node.name {
        NodeName::parse(name).map_err(|e| format!("leveret.node_name: {e}"))?;
    }
    if config.cluster.cookie_file.is_some() {
        crate::base::cluster_config::load_cookie(config)?;
    }
    let flaw = load_inter_node_tls(config)?.and_then(|tls| tls.flaw());
    flaw.map_or(Ok(()), |flaw| Err(flaw.to_string()))
}

fn check_definitions(path: &Path) -> Result<(), String> {
    for (file, bytes) in definition_files::read(path).map_err(|e| e.to_string())? {
        let options = ImportOptions {
            vhost: None,
            user: None,
            salt: &mut Default::default,
        };
        let text =
            decode_text(&bytes).map_err(|e| format!("definitions {}: {e}", file.display()))?;
        ImportPlan::new(&text, options, HashingAlgorithm::default())
            .map_err(|e| format!("definitions {}: {e}", file.display()))?;
    }
    Ok(())
}

/// An import of the configured definitions into metadata that exist only in memory.
#[derive(Debug, Default)]
pub struct DefinitionsTrial {
    /// The reasons why a node would not start.
    pub errors: Vec<String>,
    /// The objects that would not take effect as written.
    pub warnings: Vec<String>,
    /// RabbitMQ 4 exported one of the files.
    pub is_from_rabbitmq_4: bool,
    /// The mode that fits the last such file.
    source: Option<&'static Compatibility>,
}

impl DefinitionsTrial {
    /// Imports the definitions as a starting node does, but continues after a refused object.
    pub fn run(config: &Config, validate: ParameterValidator) -> DefinitionsTrial {
        let mut trial = DefinitionsTrial::default();
        if let Some(path) = &config.definitions.path
            && let Err(error) = trial.import(config, path, validate)
        {
            trial.errors.push(error);
        }
        trial
    }

    /// The mode that fits the tried files, if RabbitMQ 4 exported one of them.
    pub fn source_mode(&self) -> Option<&'static Compatibility> {
        self.source
    }

    fn import(
        &mut self,
        config: &Config,
        path: &Path,
        validate: ParameterValidator,
    ) -> Result<(), String> {
        let rules = Rules::new(config)?;
        let has_store =
            crate::base::data_dir::reset::has_store(&config.node.data_dir).unwrap_or(true);
        let has_more = has_store || !rules.restrictions().default_users.is_empty();
        let (mut topology, mut index, mut unbound) = (Topology::new(), 0, Vec::new());
        let mut apply = |command: &Command| {
            index += 1;
            let delayed = match command {
                Command::DeclareExchange(it) => it
                    .with_delay_group(|| GroupId(1))
                    .map(Command::DeclareExchange),
                _ => None,
            };
            delayed
                .as_ref()
                .unwrap_or(command)
                .apply(&mut topology, index)
                .map(drop)
        };
        for (file, bytes) in definition_files::read(path).map_err(|e| e.to_string())? {
            let (mut errors, mut warnings, mut steps) = (Vec::new(), Vec::new(), Vec::new());
            match self.plan(&rules, &bytes) {
                Ok(plan) => (warnings, steps) = (plan.warnings, plan.steps),
                Err(error) => errors.push(error),
            }
            for step in steps {
                let (command, object) = (&step.command, &step.object);
                match check_parameter(validate, command).map(|()| apply(command)) {
                    Ok(Ok(())) => {}
                    Ok(Err(refusal)) if step.may_be_skipped(&refusal) => unbound.push(step),
                    Ok(Err(refusal)) if has_more => warnings.push(format!(
                        "{object} stops the start, unless it only lacks a user or virtual host \
                         that the node has: {refusal}"
                    )),
                    Err(refusal) | Ok(Err(refusal)) => errors.push(format!("{object}: {refusal}")),
                }
            }
            let named = |line| format!("definitions {}: {line}", file.display());
            self.errors.extend(errors.into_iter().map(named));
            self.warnings.extend(warnings.into_iter().map(named));
        }
        for step in unbound {
            if let Err(refusal) = apply(&step.command) {
                self.warnings
                    .push(format!("definitions: {}: skipped: {refusal}", step.object));
            }
        }
        self.check_counts(&rules, &topology);
        Ok(())
    }

    fn plan(&mut self, rules: &Rules, file: &[u8]) -> Result<ImportPlan, String> {
        let text = decode_text(file).map_err(|e| e.to_string())?;
        let options = ImportOptions {
            vhost: None,
            user: None,
            salt: &mut Default::default,
        };
        let plan =
            ImportPlan::new(&text, options, rules.password_hashing()).map_err(|e| e.to_string())?;
        if !plan.steps.is_empty() {
            rules.check_imported_passwords(&text)?;
        }
        let source = Compatibility::of_version(&plan.version);
        if source != Compatibility::RABBITMQ_3 {
            (self.is_from_rabbitmq_4, self.source) = (true, Some(source));
        }
        Ok(plan)
    }

    fn check_counts(&mut self, rules: &Rules, topology: &Topology) {
        let limits = &rules.restrictions().counts;
        let exchanges = topology.vhosts().map(|vhost| vhost.exchanges().len());
        for (key, limit, count) in [
            ("vhost_max", limits.vhosts, topology.vhosts().count()),
            (
                "cluster_queue_limit",
                limits.queues,
                topology.queues().count(),
            ),
            ("cluster_exchange_limit", limits.exchanges, exchanges.sum()),
        ] {
            if limit.is_some_and(|limit| count as u64 > limit) {
                self.warnings.push(format!(
                    "definitions: {count} objects exceed `{key}`; a new one stops the start"
                ));
            }
        }
    }
}
