//! Metrics of all groups of the cluster, whether this node has a replica of them or not.

use leveret_stats::GroupCondition;

use super::text::Text;
use crate::api::Api;

pub(super) fn write(text: &mut Text, api: &Api) {
    let groups = api.cluster.groups();
    let mut gauge = |name: &str, help: &str, value: &dyn Fn(&GroupCondition) -> u64| {
        text.gauge(name, help, groups.iter().map(value).sum::<u64>());
    };
    gauge(
        "leveret_queues_without_leader",
        "Queues for which this node knows no leader; their messages are in no total",
        &|g| if g.leader.is_none() { g.queues } else { 0 },
    );
    gauge(
        "leveret_groups_without_majority",
        "Groups in use of which this node reaches no majority",
        &|g| u64::from(!g.has_majority && (g.queues > 0 || g.replicas_asked.is_none())),
    );
    gauge(
        "leveret_queues_without_majority",
        "Queues that wait because this node reaches no majority of their group",
        &|g| if g.has_majority { 0 } else { g.queues },
    );
    gauge(
        "leveret_groups_blocked",
        "Placed groups whose publishers a resource alarm blocks",
        &|g| u64::from(g.publishers_blocked),
    );
    gauge(
        "leveret_placed_groups",
        "Groups that have their own members",
        &|g| u64::from(g.replicas_asked.is_some()),
    );
    gauge(
        "leveret_replicas_moving",
        "Replicas of placed groups that are being added or removed",
        &|g| (g.adding.len() + g.removing.len()) as u64,
    );
}
