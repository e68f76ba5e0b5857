//! Each test changes one thing in a busy, healthy cluster.

use leveret_bytes::GroupId;

use leveret_bytes::QueueId;

use crate::Severity::{Notice, Serious, Warning};
use crate::facts::*;
use crate::rank::LISTED_MAX;
use crate::service::{Refusal, Step, Tier};
use crate::{Finding, Kind, Severity, diagnose};

const GIB: u64 = 1 << 30;
const DAY_MS: u64 = 86_400_000;
const NOW_MS: u64 = 1000 * DAY_MS;

fn level(now: u64, limit: u64) -> Level {
    let alarm = false;
    Level { now, limit, alarm }
}

pub(crate) fn node(name: &str) -> Node {
    Node {
        name: name.to_owned(),
        memory: level(GIB, 4 * GIB),
        disk_free: level(101 * GIB, GIB),
        descriptors: level(100, 1000),
        entries_behind: Some((3, 20)),
        clock: Some(ClockOffset {
            ahead_ms: 40,
            error_ms: 1,
        }),
        probe: Some(Probe {
            syncs: 1000,
            sync_us: 2_000_000,
            certificates: vec![("node.pem".to_owned(), Some(NOW_MS + 90 * DAY_MS))],
            ..Probe::default()
        }),
        ..Node::default()
    }
}

/// A queue with one consumer and these lengths at the start, middle and end of the window. It
/// consumes `flow` messages of 1 KiB in each half.
pub(crate) fn queue(name: &str, ready: [u64; 3], flow: u64) -> Queue {
    let [start, middle, now] = [0, 1, 2].map(|half| Sample {
        ready: ready[half],
        published: ready[half] + flow * half as u64,
        delivered: flow * half as u64,
        consumed: flow * half as u64,
        ..Sample::default()
    });
    Queue {
        id: QueueId(1),
        vhost: "/".to_owned(),
        name: name.to_owned(),
        has_leader: true,
        now: Some(now),
        past: Some([start, middle]),
        ready_bytes: now.ready * 1024,
        consumers: 1,
        ..Queue::default()
    }
}

fn abandoned(name: &str, ready: [u64; 3]) -> Queue {
    Queue {
        consumers: 0,
        ..queue(name, ready, 0)
    }
}

/// Changes a queue's three samples. `change` also gets the number of the sample.
fn each(queue: &mut Queue, change: impl Fn(&mut Sample, u64)) {
    let samples = queue.past.iter_mut().flatten().chain(&mut queue.now);
    samples.zip(0..).for_each(|(sample, at)| change(sample, at));
}

fn healthy() -> Facts {
    let mut tasks = queue("tasks", [40, 90, 60], 5000);
    each(&mut tasks, |sample, _| sample.unacked = 10);
    let worker = Connection {
        name: "10.0.0.9:4000 -> 10.0.0.1:5672".to_owned(),
        client_name: Some("nova-compute:7".to_owned()),
        pid: "<a@h.1.2.0>".to_owned(),
        vhost: "/".to_owned(),
        channels: vec![Channel {
            unacked: 10,
            delivered: 10_000,
            acked: 10_000,
            queues: vec![QueueId(1)],
        }],
        ..Connection::default()
    };
    Facts {
        now_ms: NOW_MS,
        window_s: 60,
        past_age_ms: Some(60_000),
        guest: Some(Guest::DefaultPassword),
        nodes: ["a@h", "b@h", "c@h"].map(node).into(),
        queues: vec![tasks],
        connections: vec![worker],
        unroutable: vec![Unroutable::default()],
        ..Facts::default()
    }
}

fn findings(change: impl FnOnce(&mut Facts)) -> Vec<Finding> {
    let mut facts = healthy();
    change(&mut facts);
    diagnose(facts, &Scope::ALL).findings
}

#[track_caller]
fn none(change: impl FnOnce(&mut Facts)) {
    let found = findings(change);
    assert!(found.is_empty(), "{found:#?}");
}

/// Expects exactly one finding, with all of `parts` in its texts.
#[track_caller]
fn one(kind: Kind, severity: Severity, parts: &[&str], change: impl FnOnce(&mut Facts)) {
    let found = findings(change);
    let kinds: Vec<_> = found.iter().map(|f| (f.kind, f.severity)).collect();
    assert_eq!(kinds, [(kind, severity)], "{found:#?}");
    let Finding {
        summary,
        evidence,
        advice,
        command,
        last_resort,
        ..
    } = &found[0];
    assert!(!evidence.is_empty() && !advice.is_empty());
    let text = format!(
        "{summary} {} {advice} {} {last_resort:?}",
        evidence.join(" "),
        command.as_ref().unwrap()
    );
    for harmful in [
        "delete_",
        "purge_",
        "force_",
        "reject-publish",
        "delivery-limit",
    ] {
        assert!(!format!("{advice} {command:?}").contains(harmful), "{text}");
    }
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in: {text}");
    }
}

fn probe(facts: &mut Facts) -> &mut Probe {
    facts.nodes[1].probe.as_mut().unwrap()
}

#[test]
fn healthy_cluster_has_no_findings() {
    let diagnosis = diagnose(healthy(), &Scope::ALL);
    assert_eq!(diagnosis.result, "ok");
    assert_eq!(diagnosis.to_string(), "No problems found.\n");
}

#[test]
fn growth_is_serious_if_it_fills_a_disk_within_a_day() {
    // 1 MiB/s against the 10 GiB that b has above its limit.
    let fast = queue("in", [0, 30_720, 61_440], 5);
    let parts = [
        "from 0 to 61440",
        "1.0 MiB/s",
        "disk of b@h is full in 2 hours",
        "Start its consumers",
    ];
    one(Kind::QueueGrowing, Serious, &parts, |facts| {
        facts.nodes[1].disk_free.now = 11 * GIB;
        facts.queues = vec![fast];
    });
    one(
        Kind::QueueGrowing,
        Warning,
        &["full in 12 days", "0 consumers"],
        |facts| {
            facts.queues = vec![abandoned("in", [0, 3000, 6000])];
        },
    );
}

#[test]
fn slow_growth_gets_no_forecast() {
    let slow = Queue {
        ready_bytes: 40,
        ..abandoned("in", [0, 10, 20])
    };
    let evidence = &findings(|facts| facts.queues = vec![slow])[0].evidence;
    assert!(
        evidence.len() == 1 && evidence[0].contains("under 1 B/s"),
        "{evidence:?}"
    );
}

#[test]
fn forecast_counts_the_messages_of_a_fanout_once() {
    let mut facts = healthy();
    facts.queues = vec![abandoned("in", [0, 3000, 6000]); 100];
    for node in &facts.nodes {
        let service = facts.services.entry(node.name.clone()).or_default();
        service.written_bytes_per_s = Some(100 << 10);
    }
    let found = &diagnose(facts, &Scope::ALL).findings[0];
    assert_eq!(found.severity, Warning);
    assert!(found.evidence[1].ends_with("full in 12 days."), "{found:?}");
}

#[test]
fn bounded_queue_fills_no_disk() {
    one(
        Kind::QueueGrowing,
        Warning,
        &["length limit or TTL"],
        |facts| {
            facts.queues = vec![Queue {
                bounded: true,
                ..queue("in", [0, 1 << 30, 1 << 31], 5)
            }];
        },
    );
}

#[test]
fn bursts_backlogs_that_shrink_and_streams_are_no_growth() {
    for ready in [[0, 0, 9000], [0, 9000, 9000], [9000, 8000, 7000], [1, 2, 3]] {
        none(|facts| facts.queues = vec![queue("in", ready, 5)]);
    }
    none(|facts| {
        facts.queues = vec![Queue {
            stream: true,
            ..abandoned("log", [0, 50, 99])
        }]
    });
}

#[test]
fn no_advice_makes_a_queue_drop_messages() {
    let mut facts = healthy();
    facts.queues = vec![queue("in", [0, 30, 60], 0)];
    facts.queues[0].quorum = true;
    each(&mut facts.queues[0], |sample, at| {
        sample.redelivered = 100 * at
    });
    facts.queues[0].operator_policy = Some("caps".to_owned());
    let caps = facts
        .policies
        .entry((Tier::Operator, "/".to_owned(), "caps".to_owned()))
        .or_default();
    (caps.priority, caps.definition) = (7, [("expires".to_owned(), "9".to_owned())].into());
    let text = diagnose(facts.clone(), &Scope::ALL).to_string();
    assert!(text.contains("keeps growing") && text.contains("again and again"));
    assert!(!text.contains("_policy"), "{text}");
    // A dead letter is kept, and the new policy has the keys of the current one.
    facts.keeping_queues.insert(QueueId(1));
    let text = diagnose(facts, &Scope::ALL).to_string();
    for part in [
        "--priority 8",
        "'^in$'",
        r#"{"delivery-limit":20,"expires":9}"#,
    ] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn refusals_are_serious_once_they_last_and_private_to_their_user() {
    let result = |count, lasted_ms, user: &str| {
        let (mut facts, mut scope) = (healthy(), Scope::ALL);
        let mut refusal = Refusal::new(Step::Open, count, lasted_ms, "no".to_owned());
        (refusal.user, scope.user) = ("ann".to_owned(), Some(user.to_owned()));
        facts
            .services
            .entry("a@h".to_owned())
            .or_default()
            .refusals
            .push(refusal);
        diagnose(facts, &scope).result
    };
    assert_eq!(result(2, 9000, "ann"), "ok");
    assert_eq!(result(3, 100, "ann"), "warning");
    assert_eq!(result(3, 9000, "ann"), "serious");
    assert_eq!(result(3, 9000, "bob"), "ok");
}

#[test]
fn queue_without_a_consumer_is_a_warning_once_it_has_lasted() {
    let parts = ["7 messages (7.0 KiB)", "purge_queue --vhost=/ q"];
    for (severity, ready) in [(Notice, [0, 0, 7]), (Warning, [7, 7, 7])] {
        one(Kind::NoConsumer, severity, &parts, |facts| {
            facts.queues = vec![abandoned("q", ready)]
        });
    }
    none(|facts| facts.queues = vec![abandoned("empty", [0; 3])]);
    none(|facts| {
        facts.queues = vec![Queue {
            consumers: 0,
            ..queue("polled", [7; 3], 5)
        }]
    });
}

#[test]
fn openstack_queues_get_their_own_advice() {
    for (name, kind, part) in [
        ("scheduler_fanout_0f3a", Kind::StaleQueue, "delete_queue"),
        ("reply_77c1", Kind::StaleQueue, "delete_queue"),
        (
            "notifications.info",
            Kind::UnreadNotifications,
            "driver = noop",
        ),
        (
            "versioned_notifications.error",
            Kind::UnreadNotifications,
            "purge_queue",
        ),
        (
            "notifications.email",
            Kind::NoConsumer,
            "Start its consumer",
        ),
    ] {
        let severity = if kind == Kind::NoConsumer {
            Warning
        } else {
            Notice
        };
        one(kind, severity, &[part], |facts| {
            facts.queues = vec![abandoned(name, [7; 3])]
        });
    }
}

#[test]
fn stale_queue_that_expires_is_not_also_reported_as_growing() {
    one(Kind::StaleQueue, Notice, &["delete_queue"], |facts| {
        facts.queues = vec![Queue {
            bounded: true,
            ..abandoned("scheduler_fanout_0f3a", [10, 1 << 20, 1 << 21])
        }];
    });
}

#[test]
fn full_queue_is_reported_by_either_limit() {
    for (rejects_at, part) in [
        ((Some(60), None), "is 60 messages"),
        ((None, Some(61_500)), "is 60.1 KiB"),
    ] {
        one(Kind::QueueFull, Warning, &[part], |facts| {
            facts.queues[0].rejects_at = rejects_at
        });
    }
    none(|facts| facts.queues[0].rejects_at = (Some(61), Some(61 * 1024)));
}

#[test]
fn redeliveries_are_a_loop_unless_they_are_consumed() {
    for (quorum, command) in [(true, "set_operator_policy"), (false, "list_consumers")] {
        one(
            Kind::RedeliveryLoop,
            Warning,
            &["redelivered 80000", command],
            |facts| {
                facts.queues[0].quorum = quorum;
                facts.keeping_queues.insert(facts.queues[0].id);
                each(&mut facts.queues[0], |sample, at| {
                    sample.redelivered = at * 40_000
                });
            },
        );
    }
    none(|facts| {
        each(&mut facts.queues[0], |sample, at| {
            sample.redelivered = at * 5000
        })
    });
    // The counter restarted with a new leader.
    none(|facts| {
        each(&mut facts.queues[0], |sample, at| {
            sample.redelivered = (2 - at) * 40_000
        })
    });
}

fn stop_acking(facts: &mut Facts) {
    let channel = &mut facts.connections[0].channels[0];
    (channel.delivered, channel.acked) = (0, 0);
}

#[test]
fn stuck_consumer_is_named_and_is_serious_if_its_queue_stalls() {
    let parts = [
        "'nova-compute:7'",
        "10 messages from 'tasks'",
        "close_connection '<a@h.1.2.0>'",
    ];
    one(Kind::ConsumerStuck, Warning, &parts, stop_acking);
    one(
        Kind::ConsumerStuck,
        Serious,
        &["60 messages waiting"],
        |facts| {
            stop_acking(facts);
            each(&mut facts.queues[0], |sample, _| sample.delivered = 10);
        },
    );
}

#[test]
fn recent_deliveries_and_slow_acks_are_not_stuck() {
    for (delivered, acked) in [(10, 0), (0, 1)] {
        none(|facts| {
            let channel = &mut facts.connections[0].channels[0];
            (channel.delivered, channel.acked) = (delivered, acked);
        });
    }
}

#[test]
fn unroutable_publishes_name_client_and_exchange() {
    for (severity, dropped) in [(Warning, 4), (Notice, 0)] {
        one(
            Kind::Unroutable,
            severity,
            &["9 from 'nova-compute:7' to exchange 'nova'"],
            |facts| {
                facts.unroutable = vec![Unroutable {
                    vhost: "/".to_owned(),
                    dropped,
                    returned: 2,
                    exchanges: [("nova".to_owned(), [dropped, 2])].into(),
                }];
                facts.connections[0].unroutable = vec![("nova".to_owned(), 9)];
            },
        );
    }
}

/// Each of the exchanges has dropped two messages of clients that have left.
fn drop_at(exchanges: &[&str]) -> impl Fn(&mut Facts) {
    |facts| {
        let counts = exchanges.iter().map(|name| ((*name).to_owned(), [2, 0]));
        facts.unroutable = vec![Unroutable {
            vhost: "/".to_owned(),
            dropped: 2 * exchanges.len() as u64,
            returned: 0,
            exchanges: counts.collect(),
        }];
    }
}

#[test]
fn openstack_broadcast_without_listeners_is_a_notice() {
    for (severity, other) in [(Notice, "scheduler_fanout"), (Warning, "nova")] {
        let parts = ["4 dropped", &format!("2 to exchange '{other}'")];
        let exchanges = ["neutron-vo-Port-1.9_fanout", other];
        one(Kind::Unroutable, severity, &parts, drop_at(&exchanges));
    }
}

#[test]
fn celery_control_traffic_is_no_finding_and_hides_none() {
    none(drop_at(&[
        "celery.pidbox",
        "reply.celery.pidbox",
        "celeryev",
    ]));
    none(|facts| facts.queues = vec![abandoned("1f.reply.celery.pidbox", [1; 3])]);
    let parts = [": 2 dropped", "2 to the default exchange."];
    one(
        Kind::Unroutable,
        Warning,
        &parts,
        drop_at(&["celery.pidbox", ""]),
    );
}

#[test]
fn queue_of_polling_workers_is_never_purged() {
    let polled = |pollers, ready| Queue {
        pollers,
        was_polled: true,
        ..abandoned("q", ready)
    };
    for (pollers, kind, severity) in [
        (1, Kind::QueueStalled, Notice),
        (0, Kind::NoConsumer, Warning),
    ] {
        let found = findings(|facts| facts.queues = vec![polled(pollers, [7; 3])]);
        assert_eq!((found[0].kind, found[0].severity), (kind, severity));
        assert!(found.len() == 1 && found[0].last_resort.is_none());
        none(|facts| facts.queues = vec![polled(pollers, [0, 0, 7])]);
    }
    let mut busy = abandoned("q", [7; 3]);
    each(&mut busy, |sample, _| sample.unacked = 1);
    none(|facts| facts.queues = vec![busy]);
}

#[test]
fn blocked_publishers_come_with_the_reason() {
    let parts = [
        "b@h is low on memory",
        "above 4.0 GiB",
        "1 connection: 'nova-compute:7'",
    ];
    one(Kind::PublishersBlocked, Serious, &parts, |facts| {
        facts.nodes[1].memory = Level {
            alarm: true,
            ..level(5 * GIB, 4 * GIB)
        };
        facts.connections[0].publishing = Publishing::Blocked;
    });
    one(
        Kind::PublishersBlocked,
        Serious,
        &["c@h is low on disk space"],
        |facts| {
            facts.nodes[2].disk_free = Level {
                alarm: true,
                ..level(1, GIB)
            };
        },
    );
    one(
        Kind::PublishersThrottled,
        Notice,
        &["'nova-compute:7'"],
        |facts| {
            facts.connections[0].publishing = Publishing::Throttled;
        },
    );
}

#[test]
fn figures_of_an_alarm_explain_each_of_its_conditions() {
    let text = |change: &dyn Fn(&mut Facts)| {
        let mut facts = healthy();
        change(&mut facts);
        diagnose(facts, &Scope::ALL).to_string()
    };
    let starved = text(&|facts| {
        facts.nodes[0].disk_free.alarm = true;
        facts.nodes[0].probe.as_mut().unwrap().starved_of_bytes = Some(64 << 20);
    });
    assert!(starved.contains("next segment of 64.0 MiB"), "{starved}");
    assert!(starved.contains("cluster.alarm_scope"), "{starved}");
    assert!(!starved.contains("set_disk_free_limit"), "{starved}");
    for (limit, part) in [(0, "watermark of 0"), (4 * GIB, "at the node's last check")] {
        let found = text(&|facts| {
            facts.nodes[0].memory = Level {
                alarm: true,
                ..level(GIB, limit)
            };
            facts.nodes[1].presence = Presence::Down;
        });
        assert!(
            found.contains(part) && found.contains("1 of 3, which is no majority"),
            "{found}"
        );
    }
    let of_five = text(&|facts| {
        facts.nodes.extend(["d@h", "e@h"].map(node));
        facts.nodes[0].disk_free = Level {
            alarm: true,
            ..level(1, GIB)
        };
        facts.nodes[0].replicas_paused = true;
    });
    assert!(of_five.contains("If 2 of them fail"), "{of_five}");
}

#[test]
fn paused_and_slow_nodes_are_not_said_to_block_publishers() {
    let parts = ["c@h is low on disk space", "without it"];
    one(Kind::ReplicasPaused, Serious, &parts, |facts| {
        facts.nodes[2].disk_free.alarm = true;
        facts.nodes[2].replicas_paused = true;
        facts.nodes[2].entries_behind = Some((1000, 9000));
    });
    one(Kind::SlowNode, Warning, &["b@h", "network link"], |facts| {
        facts.nodes[1].slow_link = true;
    });
}

#[test]
fn resources_are_reported_before_their_limit() {
    one(Kind::NearLimit, Warning, &["memory"], |f| {
        f.nodes[0].memory.now = 4 * GIB - 1
    });
    one(Kind::NearLimit, Warning, &["disk space"], |f| {
        f.nodes[0].disk_free.now = GIB + 1
    });
    one(Kind::NearLimit, Warning, &["950 of 1000"], |f| {
        f.nodes[0].descriptors.now = 950
    });
}

#[test]
fn slow_and_stalled_disks() {
    one(
        Kind::SlowDisk,
        Warning,
        &["200 ms", "drain --node=b@h"],
        |f| probe(f).syncs = 10,
    );
    one(Kind::SlowDisk, Serious, &["2000 ms"], |f| {
        probe(f).sync_us *= 1000
    });
    one(Kind::SlowDisk, Serious, &["overdue by 15 s"], |f| {
        probe(f).stalled_ms = 15_000
    });
    none(|facts| probe(facts).syncs = 1);
}

#[test]
fn replica_lags_only_if_it_lagged_for_the_whole_window() {
    one(
        Kind::ReplicaLagging,
        Warning,
        &["c@h", "9000 log entries", "its disk"],
        |facts| {
            facts.nodes[2].entries_behind = Some((600, 9000));
        },
    );
    none(|facts| facts.nodes[2].entries_behind = Some((0, 9000)));
}

#[test]
fn clock_skew_allows_for_the_round_trip() {
    let offset = |error_ms| {
        Some(ClockOffset {
            ahead_ms: -5000,
            error_ms,
        })
    };
    one(Kind::ClockSkew, Warning, &["5 s behind"], |f| {
        f.nodes[1].clock = offset(2)
    });
    none(|facts| facts.nodes[1].clock = offset(4000));
}

#[test]
fn certificates_become_serious_a_week_before_they_expire() {
    for (expires_ms, severity, part) in [
        (Some(NOW_MS + 20 * DAY_MS), Warning, "expires in 20 days"),
        (Some(NOW_MS + 3 * DAY_MS), Serious, "expires in 3 days"),
        (Some(NOW_MS - 1), Serious, "has expired"),
        (None, Serious, "cannot be read"),
    ] {
        one(
            Kind::Certificate,
            severity,
            &[part, "'node.pem'"],
            |facts| {
                probe(facts).certificates[0].1 = expires_ms;
            },
        );
    }
}

#[test]
fn exposed_guest_is_serious_with_the_default_password() {
    let expose = |facts: &mut Facts, guest| {
        probe(facts).guest_listeners = vec!["[::]:5672".to_owned()];
        facts.guest = guest;
    };
    let parts = ["[::]:5672", "delete_user guest"];
    one(Kind::WeakCookie, Serious, &["is well known"], |facts| {
        probe(facts).weak_cookie = Some(crate::facts::WeakCookie::WellKnown);
    });
    one(Kind::WeakCookie, Warning, &["fewer than 20"], |facts| {
        probe(facts).weak_cookie = Some(crate::facts::WeakCookie::Short);
    });
    one(Kind::GuestExposed, Serious, &parts, |f| {
        expose(f, Some(Guest::DefaultPassword))
    });
    one(Kind::GuestExposed, Notice, &parts, |f| {
        expose(f, Some(Guest::OtherPassword))
    });
    none(|facts| expose(facts, None));
}

#[test]
fn absent_nodes_and_maintenance() {
    one(
        Kind::NodeDown,
        Serious,
        &["c@h is down", "2 of 3"],
        |facts| {
            facts.nodes[2] = Node {
                name: "c@h".to_owned(),
                presence: Presence::Down,
                ..Node::default()
            };
        },
    );
    one(
        Kind::NodeDown,
        Warning,
        &["does not answer", "drained"],
        |facts| {
            (facts.nodes[2].presence, facts.nodes[2].drained) = (Presence::Unreachable, true);
        },
    );
    one(Kind::NodeDrained, Notice, &["revive --node=c@h"], |f| {
        f.nodes[2].drained = true
    });
    one(Kind::FinalizeDue, Notice, &["finalize_upgrade"], |f| {
        f.finalize_due = true
    });
    one(Kind::NotStarted, Serious, &["no peers"], |f| {
        f.not_started = Some("no peers".to_owned())
    });
}

#[test]
fn causes_come_before_effects_and_serious_before_the_rest() {
    let found = findings(|facts| {
        facts.finalize_due = true;
        facts.nodes[0].minority = true;
        facts.nodes[0].descriptors.now = 1000;
        facts.nodes[1].presence = Presence::Down;
        facts.nodes[2].presence = Presence::Down;
        (facts.queues[0].now, facts.queues[0].has_leader) = (None, false);
    });
    let kinds: Vec<Kind> = found.iter().map(|finding| finding.kind).collect();
    use Kind::*;
    assert_eq!(
        kinds,
        [
            NodeDown,
            NodeDown,
            NoMajority,
            QueuesUnavailable,
            NearLimit,
            FinalizeDue
        ]
    );
}

#[test]
fn many_findings_of_one_kind_are_grouped() {
    let found = findings(|facts| {
        let queues = (1..=10_000).map(|n| abandoned(&format!("q{n}"), [n; 3]));
        facts.queues = queues.collect();
    });
    assert_eq!(found.len(), LISTED_MAX + 1);
    assert_eq!(found[0].queue.as_deref(), Some("q10000"));
    assert_eq!(
        found.iter().map(|finding| finding.count).sum::<usize>(),
        10_000
    );
    assert!(found[LISTED_MAX].evidence[0].ends_with("and 9990 more"));
}

#[test]
fn tenant_sees_nothing_of_other_vhosts_or_of_nodes() {
    let mut facts = healthy();
    stop_acking(&mut facts);
    facts.connections[0].publishing = Publishing::Blocked;
    facts.unroutable = vec![Unroutable {
        vhost: "/".to_owned(),
        dropped: 1,
        ..Unroutable::default()
    }];
    facts.nodes[0].memory.alarm = true;
    facts.nodes[1].probe = None;
    facts.nodes[2].presence = Presence::Down;
    facts.queues.push(Queue {
        now: None,
        has_leader: false,
        ..queue("secret", [0; 3], 0)
    });
    facts.queues.push(Queue {
        vhost: "own".to_owned(),
        ..queue("in", [0, 30, 60], 5)
    });
    let scope = Scope {
        vhosts: Some(["own".to_owned()].into()),
        nodes: false,
        user: None,
    };
    let diagnosis = diagnose(facts, &scope);
    let kinds: Vec<Kind> = diagnosis.findings.iter().map(|f| f.kind).collect();
    assert_eq!(kinds, [Kind::PublishersBlocked, Kind::QueueGrowing]);
    let text = format!("{diagnosis:?}");
    for hidden in ["@h", "nova", "tasks", "secret", "'/'", "full in"] {
        assert!(!text.contains(hidden), "{hidden} in {text}");
    }
}

#[test]
fn tenant_sees_no_connection_of_another_user_in_a_shared_vhost() {
    for (user, is_named) in [("owner", true), ("neighbour", false)] {
        let mut facts = healthy();
        stop_acking(&mut facts);
        facts.connections[0].user = "owner".to_owned();
        facts.connections[0].publishing = Publishing::Throttled;
        let scope = Scope {
            vhosts: Some(["/".to_owned()].into()),
            nodes: false,
            user: Some(user.to_owned()),
        };
        let text = diagnose(facts, &scope).to_string();
        for part in ["nova-compute", "10.0.0.9"] {
            assert_eq!(text.contains(part), is_named, "{text}");
        }
    }
}

#[test]
fn gaps_in_the_facts_are_stated() {
    let mut facts = healthy();
    facts.nodes[1].probe = None;
    (facts.past_age_ms, facts.queues[0].past) = (None, None);
    let diagnosis = diagnose(facts, &Scope::ALL);
    assert_eq!(diagnosis.result, "ok");
    assert!(diagnosis.notes[0].contains("less than 60 s of history"));
    assert!(diagnosis.notes[1].contains("certificates and guest access on b@h"));
}

#[test]
fn names_cannot_forge_lines_or_control_the_terminal() {
    let mut facts = healthy();
    facts.queues = vec![
        abandoned("a\n$ b\u{1b}[2J\u{202e}", [7; 3]),
        abandoned("nul\0", [7; 3]),
    ];
    let diagnosis = diagnose(facts, &Scope::ALL);
    assert!(diagnosis.findings[1].last_resort.is_none());
    let text = diagnosis.to_string();
    assert!(
        text.is_ascii() && !text.contains(['\u{1b}', '\0']),
        "{text}"
    );
    assert_eq!(
        text.lines()
            .filter(|line| line.trim().starts_with('$'))
            .count(),
        3
    );
}

/// Adds two nodes, and places the queue on the first three.
fn place(facts: &mut Facts) -> &mut Group {
    facts.nodes.extend(["d@h", "e@h"].map(node));
    facts.queues[0].group = GroupId(288);
    facts.groups.entry(GroupId(288)).or_insert(Group {
        replicas_asked: 3,
        voters: ["a@h", "b@h", "c@h"].map(str::to_owned).into(),
        ..Group::default()
    })
}

#[test]
fn placed_group_is_judged_by_its_own_nodes() {
    none(|facts| _ = place(facts));
    one(Kind::TooFewReplicas, Warning, &["'tasks'"], |facts| {
        place(facts).voters.pop();
    });
    none(|facts| place(facts).critical_zone = Some("east".to_owned()));
    one(
        Kind::ZoneCritical,
        Warning,
        &["'tasks'", "'east'"],
        |facts| {
            facts.zones = 3;
            place(facts).critical_zone = Some("east".to_owned());
        },
    );
    one(Kind::PublishersBlocked, Serious, &["'tasks'"], |facts| {
        place(facts).publishers_blocked = true;
    });
}

#[test]
fn waiting_queue_names_the_nodes_of_its_group() {
    let found = findings(|facts| {
        place(facts);
        for at in [0, 1, 4] {
            facts.nodes[at].presence = Presence::Down;
        }
        (facts.queues[0].has_leader, facts.queues[0].now) = (false, None);
    });
    let finding = found.iter().find(|f| f.kind == Kind::QueuesUnavailable);
    assert_eq!(finding.unwrap().evidence[1], "They wait for a@h, b@h.");
}

#[test]
fn forecast_ignores_a_node_outside_the_group() {
    one(Kind::QueueGrowing, Warning, &["disk of a@h"], |facts| {
        facts.queues[0] = queue("tasks", [0, 3000, 6000], 5000);
        place(facts);
        facts.nodes[4].disk_free.now = 3 * GIB;
    });
}
