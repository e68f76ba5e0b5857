//! Keeps the exchange types and policy keys of cluster versions 5 to 7 out of older metadata.

use leveret_protocol::ReplyCode;

use crate::command::Command;
use crate::model::ExchangePlugin;
use crate::ops::parameters::validation_failed;
use crate::refusal::Refusal;
use crate::state::Topology;

/// The first cluster version with [`ExchangePlugin`]s and [`POLICY_KEYS`].
const PLUGIN_VERSION: u16 = 5;

/// The policy keys that earlier versions refuse.
const POLICY_KEYS: &[&str] = &[
    "delayed-retry-type",
    "delayed-retry-min",
    "delayed-retry-max",
    "deduplication-window",
    "deduplication-size",
    "x-message-deduplication",
    "x-cache-size",
    "x-cache-ttl",
    "x-cache-persistence",
];

/// The first cluster version that takes a policy key with this value.
fn version_of_key(key: &str, value: Option<&str>, operator: bool) -> u16 {
    match key {
        "consumer-disconnected-timeout" | "member-placement-tag" => 6,
        "queue-master-locator"
            if operator || matches!(value, Some("balanced" | "least-leaders")) =>
        {
            6
        }
        _ if POLICY_KEYS.contains(&key) => PLUGIN_VERSION,
        _ if crate::dispatch::KEYS.contains(&key) => crate::dispatch::VERSION,
        _ => 0,
    }
}

/// The end of a refusal in a cluster at `version`.
pub(crate) fn needs_version(needed: u16, version: u16) -> String {
    format!(
        "needs cluster version {needed}, and the cluster is at version {version}. \
         Upgrade all nodes, then run `leveret ctl finalize_upgrade`"
    )
}

impl Command {
    /// Checks that a cluster at `version` has the exchange type or the policy keys of this command.
    ///
    /// # Errors
    /// Refuses with the reply code of earlier releases: 503 for a type, and 406 for a key.
    pub fn check_plugin_version(&self, version: u16) -> Result<(), Refusal> {
        let needs = |needed| needs_version(needed, version);
        match self {
            Command::DeclareExchange(it)
                if version < PLUGIN_VERSION && ExchangePlugin::from_name(&it.kind).is_some() =>
            {
                let text = format!(
                    "unknown exchange type '{}': it {}",
                    it.kind,
                    needs(PLUGIN_VERSION)
                );
                Err(Refusal::new(ReplyCode::CommandInvalid, text))
            }
            _ if version < 7 && self.sets_max_bytes() => Err(validation_failed(&format!(
                "the limit max-bytes {}",
                needs(7)
            ))),
            _ if version < 6 && self.is_session_change() => {
                Err(Refusal::precondition(format!("MQTT {}", needs(6))))
            }
            Command::SetPolicy(set) => {
                let mut keys = set
                    .definition
                    .iter()
                    .map(|(key, value)| (key, version_of_key(key, value.as_str(), set.operator)));
                match keys.find(|(_, needed)| version < *needed) {
                    Some((key, needed)) => Err(validation_failed(&format!(
                        "the key {key} {}",
                        needs(needed)
                    ))),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}

impl Topology {
    /// Refuses a command that the replicas of earlier releases refuse, because such a release may
    /// propose it unchecked. A standalone node has no version in its metadata, and checks before it
    /// proposes.
    pub(super) fn check_plugin_version(&self, command: &Command) -> Result<(), Refusal> {
        match self.nodes.is_empty() {
            true => Ok(()),
            false => command.check_plugin_version(self.cluster_version()),
        }
    }
}
