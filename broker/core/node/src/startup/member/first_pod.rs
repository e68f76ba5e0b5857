//! Grows a StatefulSet from one pod, which runs standalone, to a cluster.
//!
//! An operator that adds replicas neither restarts the first pod nor shows it the new size. The new
//! pods therefore ask it to become the first member, as `join_cluster` does, and then join it.

use std::time::Duration;

use futures_util::future::join_all;
use leveret_cluster::bootstrap::message::{self, kind};
use leveret_cluster::bootstrap::{Answer, InitialMembers, standalone};
use leveret_cluster::name::NodeAddress;
use leveret_cluster::peers::{DialError, Peers, RequestError};

use crate::{Base, Presence};

/// Interval between two polls of the listed pods.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one pod's answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks the first of `pods` to convert whenever it is standalone and all others are empty. A pod
/// that does not answer may be a member of an existing cluster, so it prevents the request. The
/// caller drops this future once the node has a cluster.
pub(super) async fn request_conversion(
    base: &Base,
    peers: &Peers,
    pods: &[NodeAddress],
    names: &InitialMembers,
) -> ! {
    let config = &base.config;
    let is_derived = config.discovery.backend.is_stateful_set() && !config.cluster.nodes.is_empty();
    let is_other = |pod: &&NodeAddress| pod.name.as_str() != base.name();
    let Some(first) = pods.first().filter(is_other).filter(|_| is_derived) else {
        std::future::pending::<!>().await
    };
    let is_as_expected = |pod| async move {
        let expected = if pod == first {
            standalone::nobody()
        } else {
            names.hash()
        };
        let asked = peers.ask(pod, kind::ASK, Vec::new(), REQUEST_TIMEOUT).await;
        let answer = asked
            .ok()
            .and_then(|(_, body)| message::decode_answer(&body).ok());
        matches!(answer, Some(Answer::Candidate { list, .. }) if list == expected)
    };
    let mut reported = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let answers = join_all(pods.iter().filter(is_other).map(is_as_expected)).await;
        if answers.contains(&false) || base.serving_state().presence() != Presence::Here {
            continue;
        }
        let asked = peers.ask(first, kind::CONVERT, Vec::new(), REQUEST_TIMEOUT);
        if let Err(DialError::Request(RequestError::Failed(reason))) = asked.await
            && reported.as_ref() != Some(&reason)
        {
            tracing::warn!(
                node = %first.name,
                reason,
                "the first pod runs standalone and refuses to form a cluster; this pod serves no \
                 clients and keeps asking. Correct the cause on that node"
            );
            reported = Some(reason);
        }
    }
}
