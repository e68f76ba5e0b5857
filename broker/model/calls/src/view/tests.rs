use std::sync::Arc;

use serde_json::json;

use super::*;
use crate::SECOND;
use crate::call::Outcome;
use crate::feed::SIGHTINGS_MAX;
use crate::observation::{Client, Destination};
use crate::problems::{NodeProblems, ServiceProblem};
use crate::reader::tests::{Encoded, envelope, message, properties};
use crate::report::Summary;
use crate::table::{ROWS_MAX, SERIES_MAX};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Three views whose clocks are an hour apart. Node 0 receives the requests.
struct Cluster {
    views: [View; 3],
    now_us: u64,
    /// Whether node 2 is marked down, while it does not answer.
    outage: Option<bool>,
    /// Node 0 reaches no peer.
    is_cut_off: bool,
}

fn client(node: usize) -> Arc<Client> {
    Arc::new(Client::new(NAMES[node], "", "user", NAMES[node], 0))
}

fn request(id: &str) -> Encoded {
    envelope(json!({"method": "m", "_msg_id": id, "_reply_q": "replies"}))
}

fn reply(id: &str) -> Encoded {
    envelope(json!({"_msg_id": id, "ending": true}))
}

fn plain_request(id: &str, reply_to: &str) -> Encoded {
    (
        properties(json!({"correlation_id": id, "reply_to": reply_to, "expiration": "60000"})),
        Vec::new(),
    )
}

impl Cluster {
    fn new() -> Cluster {
        let views = [0, 1, 2].map(|node| View::new(true, node * 3600 * SECOND));
        let mut cluster = Cluster {
            views,
            now_us: 0,
            outage: None,
            is_cut_off: false,
        };
        cluster.pass(1);
        cluster
    }

    fn clock(&self, node: usize) -> u64 {
        self.now_us + node as u64 * 3600 * SECOND
    }

    fn record(&mut self, node: usize, observation: Option<Observation>) {
        let now_us = self.clock(node);
        self.views[node].record(observation.unwrap(), now_us);
    }

    fn publish(&mut self, node: usize, queue: &str, encoded: &Encoded) {
        let destination = if queue == "missing" {
            Destination::Nowhere
        } else {
            Destination::Queue(queue)
        };
        self.record(
            node,
            Observation::of_publish(message(queue, encoded), destination, false, &client(node)),
        );
    }

    fn deliver(&mut self, node: usize, queue: &str, encoded: &Encoded) {
        self.record(
            node,
            Observation::of_delivery(message(queue, encoded), queue, &client(node)),
        );
    }

    /// Publishes a request, and delivers it on node 1.
    fn call(&mut self, encoded: &Encoded) {
        self.publish(0, "service", encoded);
        self.deliver(1, "service", encoded);
    }

    /// Lets time pass, in which node 0 polls once a second.
    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now_us += SECOND;
            self.views[0].note_own_state(NAMES[0], !self.is_cut_off, self.now_us);
            for node in [1, 2] {
                let feed =
                    self.views[node].feed(self.views[0].cursor(NAMES[node]), self.clock(node));
                let feed = serde_json::from_str(&serde_json::to_string(&feed).unwrap()).unwrap();
                let outage = self.outage.filter(|_| node == 2);
                match outage.or(self.is_cut_off.then_some(false)) {
                    Some(is_down) => self.views[0].miss(NAMES[node], is_down, self.now_us),
                    None => self.views[0].follow(NAMES[node], feed, self.now_us, self.now_us),
                }
            }
            self.views[0].tick(&NAMES[1..], false, self.now_us);
        }
    }

    fn summary(&self, id: Option<&str>) -> Summary {
        let report = self.views[0].report(id, 0, self.now_us);
        Summary::of(vec![("a".into(), Some(report))], self.now_us / 1000)
    }

    fn outcome(&self, id: &str) -> Outcome {
        self.summary(Some(id)).recent[0].outcome
    }

    /// The calls, replies, unanswered and unknown calls of the worst row.
    fn counts(&self) -> [u64; 4] {
        let counts = self.summary(None).rows[0].counts;
        [
            counts.calls,
            counts.replies,
            counts.unanswered,
            counts.unknown,
        ]
    }
}

#[test]
fn call_is_paired_and_timed_on_any_nodes() {
    for nodes in 0..27 {
        let mut cluster = Cluster::new();
        cluster.publish(0, "service", &request("1"));
        cluster.now_us += 20_000;
        cluster.deliver(nodes % 3, "service", &request("1"));
        cluster.now_us += 300_000;
        cluster.publish(nodes / 3 % 3, "replies", &reply("1"));
        cluster.deliver(nodes / 9, "replies", &reply("1"));
        cluster.pass(1);
        let summary = cluster.summary(None);
        let row = &summary.rows[0];
        assert_eq!(
            (row.wait_ms.unwrap().p50, row.service_ms.unwrap().p99),
            (20.0, 300.0)
        );
        assert_eq!(
            (cluster.counts(), cluster.outcome("1")),
            ([1, 1, 0, 0], Outcome::Answered)
        );
        assert!(
            !summary.incomplete && summary.recent.is_empty() && cluster.views[0].calls.is_empty()
        );
    }
}

#[test]
fn each_cause_of_a_timeout_is_named() {
    let mut cluster = Cluster::new();
    cluster.publish(0, "missing", &request("lost"));
    cluster.publish(0, "service", &request("unread"));
    cluster.deliver(1, "dead letters", &request("unread"));
    for id in ["hung", "hung", "late", "left"] {
        cluster.call(&request(id));
    }
    cluster.publish(2, "replies", &reply("left"));
    cluster.pass(59);
    assert_eq!(
        ["unread", "hung"].map(|id| cluster.outcome(id)),
        [Outcome::Queued, Outcome::InService]
    );
    cluster.pass(2);
    for _ in 0..2 {
        cluster.publish(2, "replies", &reply("late"));
    }
    cluster.pass(1);
    let expected = [
        Outcome::NotRouted,
        Outcome::ExpiredUnread,
        Outcome::DeliveredWithoutReply,
        Outcome::CallerGone,
        Outcome::CallerGone,
    ];
    assert_eq!(
        ["lost", "unread", "hung", "late", "left"].map(|id| cluster.outcome(id)),
        expected
    );
    assert_eq!(cluster.counts(), [4, 2, 3, 0]);
}

#[test]
fn old_timeouts_give_way_to_new_ones_and_can_be_looked_up() {
    let mut cluster = Cluster::new();
    for id in ["1", "2"] {
        cluster.call(&request(id));
    }
    cluster.pass(3600);
    cluster.publish(0, "missing", &request("new"));
    let summary = cluster.summary(None);
    assert_eq!(
        (summary.rows[0].queue.as_str(), summary.recent.len()),
        ("missing", 1)
    );
    assert_eq!(cluster.outcome("1"), Outcome::DeliveredWithoutReply);
}

#[test]
fn call_without_a_timeout_is_unanswered_once_its_caller_has_left_or_after_an_hour() {
    let plain = json!({"correlation_id": "1", "reply_to": "r"});
    let celery = json!({"correlation_id": "1", "reply_to": "r", "task": "add"});
    for (members, leaves, seconds, counts) in [
        (&plain, true, 60, [1, 0, 1, 0]),
        (&plain, false, 3600, [1, 0, 1, 0]),
        (&celery, true, 3600, [1, 0, 0, 1]),
    ] {
        let mut cluster = Cluster::new();
        cluster.call(&(properties(members.clone()), Vec::new()));
        cluster.pass(200);
        assert_eq!(cluster.outcome("1"), Outcome::InService);
        if leaves {
            cluster.record(0, Some(Observation::of_close(&client(0))));
        }
        cluster.pass(seconds);
        assert_eq!(cluster.counts(), counts);
    }
}

#[test]
fn heartbeats_postpone_the_timeout_and_are_no_replies() {
    let mut cluster = Cluster::new();
    cluster.call(&envelope(
        json!({"method": "m", "_msg_id": "1", "_reply_q": "replies", "_timeout": 4}),
    ));
    for _ in 0..5 {
        cluster.pass(2);
        cluster.publish(
            2,
            "replies",
            &envelope(json!({"_msg_id": "1", "ending": false})),
        );
    }
    cluster.pass(4);
    assert_eq!(cluster.counts(), [1, 0, 0, 0]);
    cluster.pass(1);
    assert_eq!(cluster.counts(), [1, 0, 1, 0]);
}

#[test]
fn no_service_is_blamed_for_a_gap_and_later_calls_are_judged_again() {
    let gaps: [fn(&mut Cluster); 6] = [
        |cluster| cluster.outage = Some(true),
        |cluster| {
            cluster.outage = Some(false);
            cluster.pass(6);
            cluster.outage = None;
        },
        |cluster| cluster.views[2] = View::new(true, cluster.clock(2)),
        |cluster| {
            let client = client(2);
            (0..=SIGHTINGS_MAX)
                .for_each(|_| cluster.record(2, Some(Observation::of_close(&client))));
        },
        |cluster| cluster.publish(2, "replies", &envelope("{")),
        |cluster| {
            for is_blocked in [true, false] {
                let now_us = cluster.clock(2);
                cluster.views[2].tick(&[], is_blocked, now_us);
                cluster.pass(1);
            }
        },
    ];
    for (number, gap) in gaps.into_iter().enumerate() {
        let mut cluster = Cluster::new();
        cluster.call(&request("during"));
        gap(&mut cluster);
        cluster.pass(61);
        assert_eq!(cluster.counts(), [1, 0, 0, 1], "gap {number}");
        assert!(cluster.summary(None).incomplete, "gap {number}");
        cluster.call(&request("after"));
        cluster.pass(1810);
        assert_eq!(cluster.counts(), [2, 0, 1, 1], "gap {number}");
        assert!(!cluster.summary(None).incomplete, "gap {number}");
    }
}

#[test]
fn verdict_waits_for_a_slow_peer() {
    let mut cluster = Cluster::new();
    cluster.call(&request("1"));
    cluster.pass(59);
    cluster.publish(2, "replies", &reply("1"));
    cluster.outage = Some(false);
    cluster.pass(3);
    cluster.outage = None;
    cluster.pass(1);
    assert_eq!(cluster.counts(), [1, 1, 0, 0]);
    assert!(!cluster.summary(None).incomplete);
}

#[test]
fn gap_names_only_the_node_that_was_absent() {
    type Absence = fn(&mut Cluster);
    let absences: [(Absence, &str); 4] = [
        (
            |cluster| {
                cluster.now_us += 14 * SECOND;
                // Its peers have closed their connections meanwhile.
                cluster.outage = Some(false);
                cluster.pass(2);
            },
            "Node a was paused",
        ),
        (
            |cluster| {
                cluster.is_cut_off = true;
                cluster.pass(14);
            },
            "out of reach for node a",
        ),
        (
            |cluster| {
                cluster.outage = Some(false);
                cluster.pass(14);
            },
            "Node c did not answer",
        ),
        (
            |cluster| {
                cluster.outage = Some(true);
                cluster.pass(14);
            },
            "Node c did not answer",
        ),
    ];
    for (absence, expected) in absences {
        let mut cluster = Cluster::new();
        cluster.publish(2, "replies", &reply("expires"));
        absence(&mut cluster);
        let now_us = cluster.clock(2);
        cluster.publish(2, "replies", &reply("expires too"));
        cluster.views[2].tick(&[], false, now_us + 11 * SECOND);
        (cluster.outage, cluster.is_cut_off) = (None, false);
        cluster.pass(2);
        let gaps = Vec::from_iter(cluster.summary(None).gaps);
        assert!(gaps.len() == 1 && gaps[0].contains(expected), "{gaps:?}");
    }
}

#[test]
fn correlation_id_belongs_to_its_reply_address() {
    let mut cluster = Cluster::new();
    for reply_to in ["answered", "ignored", "reused", "reused"] {
        cluster.call(&plain_request("1", reply_to));
    }
    cluster.publish(
        2,
        "answered",
        &(properties(json!({"correlation_id": "1"})), Vec::new()),
    );
    cluster.pass(61);
    assert_eq!(cluster.counts(), [4, 1, 1, 2]);
}

#[test]
fn flood_stays_within_the_bounds_and_is_counted() {
    let mut cluster = Cluster::new();
    let total = OPEN_MAX + 10;
    for number in 0..total {
        cluster.publish(
            0,
            &number.to_string(),
            &plain_request(&number.to_string(), "replies"),
        );
    }
    assert_eq!(cluster.views[0].calls.len(), OPEN_MAX);
    cluster.pass(61);
    assert_eq!(cluster.views[0].calls.len(), KEPT_MAX);
    let (summary, series) = (cluster.summary(None), cluster.views[0].metrics().series);
    assert_eq!(
        (summary.rows.len(), series.len(), summary.gaps.len()),
        (ROWS_MAX + 1, SERIES_MAX + 1, 2)
    );
    assert_eq!(
        series.iter().map(|series| series.counts.calls).sum::<u64>(),
        total as u64
    );
    assert_eq!(
        summary
            .rows
            .iter()
            .map(|row| row.counts.unknown)
            .sum::<u64>(),
        10
    );
}

#[test]
fn quantiles_are_close_and_forget_old_periods() {
    let mut recent = crate::durations::Recent::default();
    recent.record(9000 * SECOND, 0);
    assert_eq!(recent.sketch().quantiles().unwrap().p50, 9e6);
    for ms in 1..=1000 {
        recent.record(ms * 1000, 300 * SECOND + ms * SECOND / 2);
    }
    let quantiles = recent.sketch().quantiles().unwrap();
    assert!((500.0..563.0).contains(&quantiles.p50), "{quantiles:?}");
    assert_eq!(quantiles.max, 1000.0);
}

fn failure(id: &str, class: &str) -> Encoded {
    envelope(json!({"_msg_id": id, "failure": {"class": class}, "ending": true}))
}

#[test]
fn rows_are_ordered_by_their_recent_rate_of_failures() {
    let mut cluster = Cluster::new();
    let run = |cluster: &mut Cluster, queue: &str, ends: &[(usize, Option<&str>)]| {
        let classes = ends.iter().flat_map(|(count, class)| vec![*class; *count]);
        for (at, class) in classes.enumerate() {
            let id = format!("{queue}{at}");
            let answer = class.map_or_else(|| reply(&id), |class| failure(&id, class));
            cluster.publish(0, queue, &request(&id));
            cluster.deliver(0, queue, &request(&id));
            cluster.publish(0, "replies", &answer);
            cluster.deliver(0, "replies", &answer);
        }
    };
    for at in 0..50 {
        cluster.publish(0, "missing", &request(&at.to_string()));
    }
    cluster.pass(300);
    run(&mut cluster, "healthy", &[(500, None)]);
    run(&mut cluster, "routine", &[(300, Some("InstanceNotFound"))]);
    run(
        &mut cluster,
        "flaky",
        &[(20, Some("KeyError")), (200, None)],
    );
    run(&mut cluster, "broken", &[(4, Some("DBError"))]);
    let summary = cluster.summary(None);
    let queues = Vec::from_iter(summary.rows.iter().map(|row| row.queue.as_str()));
    assert_eq!(queues, ["broken", "flaky", "missing", "routine", "healthy"]);
    let errors = summary
        .recent
        .iter()
        .filter_map(|call| call.error.as_deref());
    assert_eq!(errors.filter(|class| *class == "KeyError").count(), 20);
}

#[test]
fn retry_of_a_celery_task_through_another_node_is_no_further_call() {
    let observe = |retries: u64| {
        let members =
            json!({"correlation_id": "1", "reply_to": "r", "task": "t", "retries": retries});
        let task = (properties(members), Vec::new());
        Observation::of_publish(
            message("q", &task),
            Destination::Queue("q"),
            false,
            &client(1),
        )
    };
    assert!(observe(0).is_some() && observe(1).is_none());
}

/// Makes the calls of one request, a second apart and through different nodes. Each is `CALLER
/// QUEUE`, and goes to the process that has the queue's name. No call is answered. Returns each
/// queue with the queue that it waits for.
fn chain(calls: &[&str]) -> Vec<String> {
    let mut views = [0, 1].map(|_| View::new(false, 0));
    for (at, call) in calls.iter().enumerate() {
        let (caller, queue) = call.split_once(' ').unwrap();
        let connection = |process: &str, role: &str| {
            let name = format!("{process}:7:{role}");
            Arc::new(Client::new(&name, &name, "nova", "a", 0))
        };
        let request = envelope(
            json!({"method": "m", "_msg_id": call, "_reply_q": "r", "_context_request_id": "req"}),
        );
        let message = message(queue, &request);
        let sender = connection(caller, "sender");
        let steps = [
            Observation::of_publish(message, Destination::Queue(queue), false, &sender),
            Observation::of_delivery(message, queue, &connection(queue, "listener")),
        ];
        for step in steps {
            views[at % 2].record(step.unwrap(), at as u64 * SECOND);
        }
    }
    // Only the first call has timed out.
    let now_us = 60 * SECOND + 1;
    let parts = views.map(|mut view| {
        view.tick(&[], false, now_us);
        let json = serde_json::to_string(&view.problems(10 * SECOND, 0, now_us)).unwrap();
        serde_json::from_str::<NodeProblems>(&json).unwrap()
    });
    let problems = ServiceProblem::of(parts.into(), 10 * SECOND).into_iter();
    problems
        .map(|problem| {
            format!(
                "{} {}",
                problem.queue,
                problem.waits_for.unwrap_or_default()
            )
        })
        .collect()
}

#[test]
fn request_id_leads_to_the_service_at_the_end_of_a_chain() {
    assert_eq!(
        chain(&["api compute", "compute conductor", "conductor scheduler"]),
        ["compute conductor", "conductor scheduler", "scheduler "]
    );
    assert_eq!(
        chain(&["api conductor", "conductor compute", "compute conductor"]),
        ["compute conductor", "conductor "]
    );
    // A further call of the same caller is no part of the chain.
    assert_eq!(chain(&["api compute", "api conductor"]), ["compute "]);
}
