//! Why this node refuses new clients, for the readiness checks and for `doctor`.

use leveret_config::{Ignored, Protocol};
use leveret_doctor::service::Barrier;
use leveret_net::{FailedHandshakes, Full, Gate};
use leveret_node::Node;
use litemap::LiteMap;
use parking_lot::Mutex;

/// The gate of each enabled protocol, or why its listeners did not open.
#[derive(Default)]
struct Gates(Mutex<LiteMap<Protocol, Result<Gate, String>>>);

/// Records an attempt to open the listeners of a protocol.
pub(crate) fn record(node: &Node, protocol: Protocol, gate: Result<Gate, String>) {
    node.extension::<Gates>().0.lock().insert(protocol, gate);
}

/// Records that a bad setting keeps the listeners of a protocol closed.
pub(crate) fn record_bad_setting(node: &Node, protocol: Protocol, setting: &Ignored) {
    let reason = format!("{}: `{}` cannot be followed", setting.origin, setting.key);
    node.extension::<Gates>()
        .0
        .lock()
        .insert(protocol, Err(reason));
}

/// Forgets a protocol that is turned off.
pub(crate) fn forget(node: &Node, protocol: Protocol) {
    node.extension::<Gates>().0.lock().remove(&protocol);
}

/// Everything that makes the node refuse new clients now, with the protocol that it concerns.
pub(crate) fn barriers(node: &Node) -> Vec<(Protocol, Barrier)> {
    let gates = node.extension::<Gates>().0.lock().clone();
    let of_gate = |(protocol, gate): (Protocol, Result<Gate, String>)| {
        let barrier = match gate.map(|gate| gate.full()) {
            Err(error) => Barrier::CannotListen(error),
            Ok(Some(Full::Connections(max))) => Barrier::Connections(max),
            Ok(Some(Full::Descriptors)) => Barrier::Descriptors,
            Ok(None) => return None,
        };
        Some((protocol, barrier))
    };
    let mut all: Vec<_> = gates.into_iter().filter_map(of_gate).collect();
    let state = node.serving_state();
    if leveret_node::backup::awaits_restore(node.base()) {
        all.push((Protocol::Amqp, Barrier::AwaitsRestore));
    } else if state.is_suspended() {
        all.push((Protocol::Amqp, Barrier::Suspended));
    } else if !state.is_listening() && all.is_empty() && node.cluster().is_some() {
        all.push((Protocol::Amqp, Barrier::NotListening));
    }
    if node.rules().check_node_channel_limit(node.base()).is_err() {
        all.push((Protocol::Amqp, Barrier::Channels));
    }
    all
}

/// The limit at which the node refuses new AMQP clients now.
pub(crate) fn reached_limit(node: &Node) -> Option<&'static str> {
    barriers(node).into_iter().find_map(|it| match it {
        (Protocol::Amqp, Barrier::Connections(_)) => Some("node connection limit is reached"),
        (_, Barrier::Descriptors) => Some("the node is out of file descriptors"),
        (_, Barrier::Channels) => Some("node channel limit is reached"),
        _ => None,
    })
}

/// Whether the node refuses new clients for lack of file descriptors.
pub(crate) fn lacks_descriptors(node: &Node) -> bool {
    let gates = node.extension::<Gates>().0.lock();
    let mut open = gates.values().flatten();
    open.any(|gate| matches!(gate.full(), Some(Full::Descriptors)))
}

/// The current runs of failed TLS and PROXY handshakes.
pub(crate) fn failed_handshakes(node: &Node) -> Vec<FailedHandshakes> {
    let gates = node.extension::<Gates>().0.lock();
    gates
        .values()
        .flatten()
        .flat_map(Gate::failed_handshakes)
        .collect()
}
