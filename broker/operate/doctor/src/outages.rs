//! Outages of a small OpenStack cloud, each on top of the noise of a healthy day.
//!
//! `tests/http/test_doctor_outages.py` brings the main ones about on real nodes.

use leveret_bytes::QueueId;
use leveret_calls::{Client, ServiceProblem};

use crate::Severity::{Notice, Serious};
use crate::facts::*;
use crate::service::{Refusal, SessionFacts, Step};
use crate::tests::{node, queue};
use crate::{Diagnosis, Finding, diagnose};

const COMPUTES: [&str; 3] = ["compute.host1", "compute.host2", "compute.host3"];
/// The notices of a healthy day: notifications, the queues of former processes, and casts without a
/// listener.
const NOISE: usize = 3;

struct Cloud {
    facts: Facts,
}

impl Cloud {
    /// Two controllers and three computes, some of whose services were restarted a while ago.
    fn healthy() -> Cloud {
        let mut cloud = Cloud {
            facts: Facts {
                now_ms: 1,
                window_s: 60,
                past_age_ms: Some(60_000),
                nodes: ["a@h", "b@h", "c@h"].map(node).into(),
                ..Facts::default()
            },
        };
        let topics = ["compute", "conductor", "scheduler"].map(str::to_owned);
        cloud.facts.rpc_topics.insert("/".to_owned(), topics.into());
        let served = "compute conductor conductor.ctl1 conductor.ctl2 scheduler scheduler.ctl1";
        for name in served.split(' ').chain(COMPUTES) {
            cloud.set(queue(name, [0; 3], 100));
        }
        for name in [
            "notifications.info",
            "notifications.error",
            "versioned_notifications.info",
        ] {
            cloud.abandon(name, [9000, 9500, 10_000], 3_600_000);
        }
        cloud.discard("notifications.error", 80_000);
        for name in ["reply_1", "reply_2", "scheduler_fanout_1"] {
            cloud.abandon(name, [5, 50, 100], 600_000).bounded = true;
        }
        cloud.facts.unroutable.push(Unroutable {
            vhost: "/".to_owned(),
            dropped: 500,
            returned: 3,
            exchanges: [("scheduler_fanout".to_owned(), [500, 3])].into(),
        });
        cloud
    }

    /// Adds a queue, or replaces the one of its name.
    fn set(&mut self, mut queue: Queue) -> &mut Queue {
        let queues = &mut self.facts.queues;
        let known = queues.iter().position(|known| known.name == queue.name);
        let at = known.unwrap_or(queues.len());
        queues.resize_with(queues.len().max(at + 1), Queue::default);
        queue.id = QueueId(at as u64);
        queues[at] = queue;
        &mut queues[at]
    }

    fn symptoms(&mut self, name: &str) -> &mut Symptoms {
        let found = self.facts.queues.iter().find(|queue| queue.name == name);
        self.facts.symptoms.entry(found.unwrap().id).or_default()
    }

    fn abandon(&mut self, name: &str, ready: [u64; 3], unused_ms: u64) -> &mut Queue {
        let id = (self.set(queue(name, ready, 0)).id).0 as usize;
        self.symptoms(name).unused_ms = Some(unused_ms);
        self.facts.queues[id].consumers = 0;
        &mut self.facts.queues[id]
    }

    fn discard(&mut self, name: &str, expired: u64) {
        self.symptoms(name).discards = Some(Discards {
            expired,
            dropped: 0,
            age_ms: 90_000,
        });
    }

    fn refuse(&mut self, step: Step, reason: &str) {
        let mut refusal = Refusal::new(step, 900, 90_000, reason.to_owned());
        refusal.vhost = "/".to_owned();
        let service = self.facts.services.entry("a@h".to_owned()).or_default();
        service.refusals.push(refusal);
    }

    /// The calls to a queue, which a process on `host` has taken through node `b@h`.
    fn calls(&mut self, queue: &str, host: &str) -> &mut ServiceProblem {
        let connection = format!("{host}:4000 -> 10.0.0.1:5672");
        let consumer = (!host.is_empty()).then(|| Client::new(&connection, "", "nova", "b@h", 0));
        let problem = ServiceProblem {
            queue: queue.to_owned(),
            consumers: consumer.into_iter().collect(),
            ..ServiceProblem::default()
        };
        let all = &mut self.facts.service_problems;
        all.push(("/".into(), problem));
        &mut all.last_mut().unwrap().1
    }

    fn computes_wait_for(&mut self, queue: &str) {
        for (at, compute) in COMPUTES.iter().enumerate() {
            let calls = self.calls(compute, &format!("10.0.1.{at}"));
            calls.unanswered = 40;
            calls.waits_for = Some(queue.to_owned());
        }
    }

    /// A client on `host` that holds messages of a queue, which has stopped delivering.
    fn hold(&mut self, name: &str, host: &str) -> &mut Connection {
        let id = self.set(queue(name, [10, 30, 60], 0)).id;
        self.facts.connections.push(Connection {
            name: format!("{host}:4000 -> 10.0.0.1:5672"),
            pid: host.to_owned(),
            vhost: "/".to_owned(),
            node: "a@h".to_owned(),
            channels: vec![Channel {
                unacked: 1,
                queues: vec![id],
                ..Channel::default()
            }],
            ..Connection::default()
        });
        self.facts.connections.last_mut().unwrap()
    }

    fn keep_a_client_waiting(&mut self, what: &str) {
        self.facts.connections.push(Connection {
            pid: "waits".to_owned(),
            vhost: "/".to_owned(),
            node: "a@h".to_owned(),
            ..Connection::default()
        });
        let service = self.facts.services.entry("a@h".to_owned()).or_default();
        service.sessions.push(SessionFacts {
            pid: "waits".to_owned(),
            wait: Some((9000, what.to_owned())),
            ..SessionFacts::default()
        });
    }

    fn lose(&mut self, at: usize, presence: Presence, absent_ms: u64) {
        self.facts.nodes[at].presence = presence;
        let name = self.facts.nodes[at].name.clone();
        self.facts.absent_ms.insert(name, absent_ms);
    }

    fn lose_the_majority(&mut self, presence: Presence) {
        self.lose(1, presence, 10_000);
        self.lose(2, presence, 10_000);
        self.facts.nodes[0].minority = true;
        self.facts.queues[0].has_leader = false;
        self.facts.queues[0].now = None;
        self.keep_a_client_waiting("the commit of a publish");
    }

    fn stop_the_conductors(&mut self) {
        self.abandon("conductor", [20, 40, 60], 90_000);
        self.discard("conductor", 70);
        self.abandon("conductor.ctl1", [0; 3], 90_000);
        self.abandon("conductor.ctl2", [0; 3], 90_000);
    }

    fn diagnose(self) -> Diagnosis {
        diagnose(self.facts, &Scope::ALL)
    }
}

struct Outage {
    name: &'static str,
    cause: fn(&mut Cloud),
    /// Parts of the first finding's summary and evidence.
    first: &'static [&'static str],
    /// The number of findings beside the noise.
    findings: usize,
    /// The starts of the names of the queues, hosts and nodes about which advice may be given.
    faulty: &'static [&'static str],
}

const OUTAGES: &[Outage] = &[
    Outage {
        name: "the conductors are down",
        cause: |cloud| {
            cloud.stop_the_conductors();
            cloud.calls("conductor", "").unread = 70;
            cloud.computes_wait_for("conductor");
        },
        first: &[
            "'conductor' in vhost '/' has messages and no consumer",
            "ran on 'ctl1', 'ctl2'",
            "wait for 'conductor', and need no restart: 'compute.host1', 'compute.host2'",
        ],
        findings: 1,
        faulty: &["conductor"],
    },
    Outage {
        name: "the conductors are down, and the view of calls is off",
        cause: Cloud::stop_the_conductors,
        first: &["'conductor' in vhost '/' has messages and no consumer"],
        findings: 1,
        faulty: &["conductor"],
    },
    Outage {
        name: "one conductor hangs",
        cause: |cloud| {
            cloud.calls("conductor", "10.0.0.22").unanswered = 30;
            cloud.calls("conductor.ctl2", "10.0.0.22").unanswered = 2;
            cloud.computes_wait_for("conductor");
            cloud.hold("compute.host1", "10.0.1.0");
        },
        first: &[
            "'conductor' in vhost '/' takes calls and does not answer",
            "on '10.0.0.22'",
        ],
        findings: 1,
        faulty: &["conductor"],
    },
    Outage {
        name: "the scheduler is slow, at the end of a chain",
        cause: |cloud| {
            cloud.calls("scheduler", "10.0.0.21").slow = 9;
            let conductor = cloud.calls("conductor", "10.0.0.22");
            conductor.unanswered = 9;
            conductor.waits_for = Some("scheduler".to_owned());
            cloud.computes_wait_for("conductor");
        },
        first: &[
            "'scheduler' in vhost '/' keeps its callers waiting",
            "'conductor'",
        ],
        findings: 1,
        faulty: &["scheduler"],
    },
    Outage {
        name: "the database is down",
        cause: |cloud| {
            let conductor = cloud.calls("conductor", "10.0.0.22");
            conductor.failed = 90;
            conductor.failed_percent = 98;
            conductor.error = Some("DBConnectionError".to_owned());
            let compute = cloud.calls("compute.host1", "10.0.1.0");
            compute.failed = 200;
            compute.waits_for = Some("conductor".to_owned());
        },
        first: &[
            "'conductor' in vhost '/' answers calls with errors",
            "98 %",
            "DBConnectionError",
        ],
        findings: 1,
        faulty: &["conductor"],
    },
    Outage {
        name: "a compute is frozen",
        cause: |cloud| {
            cloud.hold("compute.host2", "10.0.1.1");
            cloud.discard("compute.host2", 5);
            cloud.calls("compute.host2", "").unread = 5;
        },
        first: &[
            "'10.0.1.1:4000",
            "acknowledges none",
            "5 calls to 'compute.host2' timed out",
        ],
        findings: 1,
        faulty: &["compute.host2"],
    },
    Outage {
        name: "a compute host is off",
        cause: |cloud| {
            cloud.abandon("compute.host3", [2, 9, 30], 90_000);
            cloud.discard("compute.host3", 4);
            cloud.calls("compute.host3", "").unread = 4;
        },
        first: &["agent of host 'host3'", "4 calls"],
        findings: 1,
        faulty: &["compute.host3"],
    },
    Outage {
        name: "a controller is off, with the only scheduler",
        cause: |cloud| {
            cloud.abandon("conductor.ctl1", [0; 3], 90_000);
            cloud.abandon("scheduler.ctl1", [0; 3], 90_000);
            cloud.abandon("scheduler", [3, 6, 9], 90_000);
            cloud.calls("scheduler", "").unread = 6;
            let conductor = cloud.calls("conductor", "10.0.0.22");
            conductor.unanswered = 6;
            conductor.waits_for = Some("scheduler".to_owned());
        },
        first: &["agent of host 'ctl1'", "6 calls to 'scheduler'"],
        findings: 1,
        faulty: &["conductor.ctl1", "scheduler"],
    },
    Outage {
        name: "a node hangs, with its clients",
        cause: |cloud| {
            cloud.lose(1, Presence::Unreachable, 90_000);
            cloud.stop_the_conductors();
            cloud.abandon("compute.host1", [0, 1, 2], 88_000);
            cloud.calls("conductor", "").unread = 70;
            cloud.calls("scheduler", "10.0.0.21").unanswered = 3;
            cloud.keep_a_client_waiting("the answer to a request");
        },
        first: &["Node b@h does not answer", "'host1'"],
        findings: 1,
        faulty: &["b@h"],
    },
    Outage {
        name: "a node has been dead for a day, and now the conductors are down",
        cause: |cloud| {
            cloud.lose(2, Presence::Down, 86_400_000);
            cloud.stop_the_conductors();
            cloud.calls("conductor", "").unread = 70;
        },
        first: &["'conductor' in vhost '/' has messages and no consumer"],
        findings: 2,
        faulty: &["conductor", "c@h"],
    },
    Outage {
        name: "two nodes have died",
        cause: |cloud| cloud.lose_the_majority(Presence::Down),
        first: &["Node b@h is down"],
        findings: 4,
        faulty: &["b@h", "c@h", "a@h"],
    },
    Outage {
        name: "the node that is asked is cut off",
        cause: |cloud| cloud.lose_the_majority(Presence::Unreachable),
        first: &[
            "Node a@h cannot reach a majority",
            "does not reach b@h, c@h",
        ],
        findings: 1,
        faulty: &["a@h"],
    },
    Outage {
        name: "a memory alarm blocks a compute",
        cause: |cloud| {
            cloud.facts.nodes[0].memory.alarm = true;
            cloud.facts.nodes[0].replicas_paused = true;
            cloud.hold("compute.host1", "10.0.1.0").publishing = Publishing::Blocked;
        },
        first: &["Node a@h is low on memory and blocks its own publishers"],
        findings: 1,
        faulty: &["a@h"],
    },
    Outage {
        name: "a disk has stalled",
        cause: |cloud| {
            let node = &mut cloud.facts.nodes[0];
            node.probe.as_mut().unwrap().stalled_ms = 20_000;
            node.slow_disk = true;
            node.entries_behind = Some((600, 9000));
            cloud.keep_a_client_waiting("a sync of the disk");
        },
        first: &["Node a@h has a stalled disk"],
        findings: 1,
        faulty: &["a@h"],
    },
    Outage {
        name: "LDAP is down, and a certificate expires soon",
        cause: |cloud| {
            for node in &mut cloud.facts.nodes {
                let probe = node.probe.as_mut().unwrap();
                probe.failing_backends = vec![("ldap".to_owned(), "timeout".to_owned())];
            }
            cloud.facts.nodes[0].probe.as_mut().unwrap().certificates[0].1 = Some(86_400_000);
            cloud.refuse(Step::Login, "invalid credentials");
        },
        first: &["cannot use its authentication backend 'ldap'"],
        findings: 2,
        faulty: &["a@h", "b@h", "c@h"],
    },
];

#[test]
fn healthy_day_has_only_notices() {
    let diagnosis = Cloud::healthy().diagnose();
    assert_eq!(
        (diagnosis.result, diagnosis.findings.len()),
        ("notice", NOISE),
        "{diagnosis}"
    );
}

#[test]
fn restart_of_a_service_is_no_outage() {
    let mut cloud = Cloud::healthy();
    cloud.calls("conductor", "").unread = 20;
    cloud.computes_wait_for("conductor");
    cloud.abandon("conductor_fanout_1", [0, 0, 9], 3000);
    let diagnosis = cloud.diagnose();
    assert_eq!(diagnosis.result, "notice", "{diagnosis}");
}

#[test]
fn lost_node_explains_only_the_queues_and_shovels_that_needed_it() {
    let mut cloud = Cloud::healthy();
    cloud.lose(1, Presence::Down, 10_000);
    let mut before = std::collections::BTreeMap::new();
    // The failover has restarted the time of each queue.
    for (name, ready, delivered) in [
        ("never read", 0, 0),
        ("read long ago", 5, 9),
        ("reply_stale", 5, 0),
        ("read under the lost leader", 0, 9),
        ("read under this leader", 0, 0),
    ] {
        let sample = Sample {
            ready,
            delivered,
            ..Sample::default()
        };
        before.insert(cloud.abandon(name, [5; 3], 9000).id, sample);
    }
    cloud.symptoms("read under this leader").has_had_consumer = true;
    cloud.facts.before_absence.insert("b@h".to_owned(), before);
    let shovel = |name: &str, node: Option<&str>| FailedShovel {
        name: name.to_owned(),
        absent_node: node.map(str::to_owned),
        ..FailedShovel::default()
    };
    cloud.facts.failed_shovels = vec![shovel("to b", Some("b@h")), shovel("far", None)];
    let diagnosis = cloud.diagnose();
    let (down, others) = diagnosis.findings.split_first().unwrap();
    let names = down.effects.iter().map(|it| it.summary.split('\'').nth(1));
    let mut names = Vec::from_iter(names.flatten());
    names.sort_unstable();
    let expected = [
        "read under the lost leader",
        "read under this leader",
        "to b",
    ];
    assert_eq!(names, expected, "{diagnosis}");
    // One stale queue has not caused another.
    let stale = others.iter().find(|it| it.is(crate::Kind::StaleQueue));
    let stale = stale.unwrap();
    assert_eq!((stale.effects.len(), stale.similar.len()), (0, 3));
}

#[test]
fn first_finding_of_each_outage_is_its_cause() {
    for outage in OUTAGES {
        let mut cloud = Cloud::healthy();
        (outage.cause)(&mut cloud);
        let diagnosis = cloud.diagnose();
        let context = format!("{}:\n{diagnosis}", outage.name);
        let first = &diagnosis.findings[0];
        let text = format!("{} {}", first.summary, first.evidence.join(" "));
        assert_eq!(first.severity, Serious, "{context}");
        for part in outage.first {
            assert!(text.contains(part), "{part:?} is missing if {context}");
        }
        assert_eq!(
            diagnosis.findings.len(),
            outage.findings + NOISE,
            "{context}"
        );
        let (causes, noise) = diagnosis.findings.split_at(outage.findings);
        assert!(
            noise.iter().all(|finding| finding.severity == Notice),
            "{context}"
        );
        let all = causes
            .iter()
            .chain(causes.iter().flat_map(|cause| &cause.effects));
        for finding in all.filter(|finding| gives_advice(finding)) {
            if let Some(party) = finding.queue.as_ref().or(finding.node.as_ref()) {
                let is_faulty = outage.faulty.iter().any(|name| party.starts_with(name));
                assert!(is_faulty, "the healthy {party} is blamed if {context}");
            }
        }
    }
}

fn gives_advice(finding: &Finding) -> bool {
    let advice = finding.advice.to_lowercase();
    finding.command.is_some() || advice.contains("start") || advice.contains("kill")
}
