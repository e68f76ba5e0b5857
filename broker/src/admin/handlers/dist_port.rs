//! The inter-node port that `join_cluster` assumes for a node name without a port.

use leveret_ctl::environment::Environment;
use leveret_ctl::protocol::Request;

/// `RABBITMQ_DIST_PORT` of the CLI or else of this node, if it is set.
pub(super) fn of(request: &Request) -> Option<u16> {
    match request.option("dist-port") {
        Some(port) => port.parse().ok(),
        None => Environment::read().ok()?.get("DIST_PORT")?.parse().ok(),
    }
}
