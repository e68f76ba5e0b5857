//! Keeps the exchange types and policy keys of cluster versions 5 to 8 out of older metadata.

use leveret_amqp_codec::ReplyCode;
use leveret_bytes::ClusterFeature;

use crate::command::Command;
use crate::model::ExchangePlugin;
use crate::ops::parameters::validation_failed;
use crate::refusal::Refusal;
use crate::setting::{self, Setting};
use crate::state::Topology;

/// The feature that a policy key with this value needs, if release 0.1.0 refuses it.
fn feature_of_key(key: &str, value: Option<&str>, operator: bool) -> Option<ClusterFeature> {
    if key == setting::QUEUE_MASTER_LOCATOR.key
        && (operator || matches!(value, Some("balanced" | "least-leaders")))
    {
        return Some(ClusterFeature::RabbitMq4PolicyKeys);
    }
    Setting::of_key(key)?.feature
}

/// The end of a refusal in a cluster at `version`.
pub(crate) fn needs_version(feature: ClusterFeature, version: u16) -> String {
    let needed = feature.since();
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
    pub(crate) fn check_plugin_version(&self, version: u16) -> Result<(), Refusal> {
        let needs = |needed| needs_version(needed, version);
        match self {
            Command::DeclareExchange(declare) => {
                match ExchangePlugin::from_name(&declare.kind).map(ExchangePlugin::feature) {
                    Some(needed) if !needed.is_in(version) => {
                        let text = format!(
                            "unknown exchange type '{}': it {}",
                            declare.kind,
                            needs(needed)
                        );
                        Err(Refusal::new(ReplyCode::CommandInvalid, text))
                    }
                    _ => Ok(()),
                }
            }
            _ if !ClusterFeature::VhostMaxBytes.is_in(version) && self.sets_max_bytes() => {
                Err(validation_failed(&format!(
                    "the limit max-bytes {}",
                    needs(ClusterFeature::VhostMaxBytes)
                )))
            }
            _ if !ClusterFeature::StoredSessions.is_in(version) && self.is_session_change() => Err(
                Refusal::precondition(format!("MQTT {}", needs(ClusterFeature::StoredSessions))),
            ),
            Command::SetPolicy(set) => {
                let mut keys = set.definition.iter().filter_map(|(key, value)| {
                    Some((key, feature_of_key(key, value.as_str(), set.operator)?))
                });
                match keys.find(|(_, needed)| !needed.is_in(version)) {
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
    /// propose it unchecked. A standalone node has no version in its metadata.
    pub(super) fn check_plugin_version(&self, command: &Command) -> Result<(), Refusal> {
        if self.nodes.is_empty() {
            Ok(())
        } else {
            command.check_plugin_version(self.cluster_version())
        }
    }
}
