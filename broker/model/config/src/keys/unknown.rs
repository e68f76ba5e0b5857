//! Decides whether an unknown key stops the start.
//!
//! Release 0.1.0 accepted every key of some families. An unknown key in one of them is a warning,
//! unless it may be a misspelled restriction.

use super::{Effect, find, rank, similar};
use crate::erlang::concerns_access;
use crate::reader::Key;

/// Families that hold no restriction on the listeners of AMQP and HTTP.
const HARMLESS: &str = "amqp1_0 auth_cache auth_http auth_ldap auth_oauth2 aws \
    channel_interceptor cluster_formation cluster_partition_handling definitions.tls erlang \
    event_exchange log.$category.rotation log.console.color_esc_seqs log.console.formatter \
    log.exchange log.file.formatter log.journald log.syslog management_agent message_interceptors \
    management.cors metadata_store mqtt quorum_queue raft stomp stream sysmon_handler tracing \
    web_mqtt web_stomp";

/// Families that hold both restrictions and tuning.
const MIXED: &str = "distribution.listener management prometheus";

fn is_in(families: &str, key: &Key) -> bool {
    let mut families = families.split(' ');
    families.any(|family| rank(&format!("{family}.**"), key).is_some())
}

/// Whether a node may start although `key` is not in the table.
pub(crate) fn is_tolerated(key: &Key) -> bool {
    is_in(HARMLESS, key) || is_in(MIXED, key) && !may_restrict(key)
}

/// Whether an unknown key may be a restriction, or a misspelled one.
pub(crate) fn may_restrict(key: &Key) -> bool {
    let meant = || similar(key).and_then(|meant| find(&Key::from_shown(&meant)));
    concerns_access(key) || meant().is_some_and(|(_, spec)| spec.effect == Effect::Used)
}
