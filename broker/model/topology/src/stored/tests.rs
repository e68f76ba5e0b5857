use serde_json::json;

use super::*;
use crate::{Command, DeclareQueue, Outcome, Refusal};

const LIMITS: RetainedLimits = RetainedLimits {
    messages: 2,
    bytes: 1000,
};

struct World(Topology, u64);

fn message(key: &str, bytes: usize) -> StoredMessage {
    StoredMessage {
        key: key.into(),
        body: vec![0xff; bytes],
        ..StoredMessage::default()
    }
}

impl World {
    fn new() -> World {
        let mut world = World(Topology::new(), 0);
        world
            .apply(&serde_json::from_value(json!({"PutVhost": {"name": "/"}})).unwrap())
            .unwrap();
        world
            .apply(&Command::DeclareQueue(DeclareQueue::new("/", "q")))
            .unwrap();
        world
    }

    /// Also checks that a snapshot restores the state with its derived parts.
    fn apply(&mut self, command: &Command) -> Result<Outcome, Refusal> {
        self.1 += 1;
        let logged = Command::decode(&command.encode()).unwrap();
        let result = logged.apply(&mut self.0, self.1);
        let restored = World(Topology::restore(&self.0.snapshot()).unwrap(), 0);
        assert_eq!(
            format!("{:?}", restored.state()),
            format!("{:?}", self.state())
        );
        result
    }

    fn change(&mut self, id: &str, now_s: u64, change: SessionChange) -> Result<Outcome, Refusal> {
        let command = Command::change_session(&"/".into(), &id.into(), now_s * 1000, change);
        self.apply(&command)
    }

    /// Claims a session that lasts for 10 s, with a will that waits for 5 s.
    fn claim(&mut self, id: &str, owner: u128, now_s: u64, is_clean: bool) -> Outcome {
        let will = Will {
            exchange: "x".into(),
            message: message(id, 1),
            delay_s: 5,
            retain: Some(LIMITS),
        };
        let session = Box::new(StoredSession {
            owner: OwnerId(owner),
            left_ms: None,
            expiry_s: 10,
            is_resumed: false,
            will: Some(will),
            queues: vec![("q".into(), String::new())],
            progress: Vec::new(),
        });
        self.change(id, now_s, SessionChange::Claim { session, is_clean })
            .unwrap()
    }

    fn release(&mut self, id: &str, owner: u128, expiry_s: Option<u32>) {
        let release = SessionChange::Release {
            owner: OwnerId(owner),
            drops_will: false,
            expiry_s,
        };
        self.change(id, 0, release).unwrap();
    }

    fn save(&mut self, owner: Option<u128>, retained: Vec<StoredMessage>) -> bool {
        let progress = owner.map(|owner| (OwnerId(owner), vec![u64::MAX]));
        self.change(
            "a",
            0,
            SessionChange::Save {
                progress,
                retained,
                limits: LIMITS,
                keeps_older: false,
            },
        )
        .is_ok()
    }

    fn state(&self) -> &StoredState {
        self.0.vhost("/").unwrap().stored()
    }
}

#[test]
fn displaced_connection_changes_nothing() {
    let mut world = World::new();
    world.claim("a", 1, 0, false);
    assert!(world.save(Some(1), Vec::new()));
    assert_eq!(
        world.claim("a", 2, 0, false).connection_closed,
        Some(OwnerId(1))
    );
    let before = world.0.snapshot();
    assert!(!world.save(Some(1), vec![message("k", 1)]));
    world.release("a", 1, Some(0));
    assert_eq!(world.0.snapshot(), before);
    assert_eq!(world.state().session("a").unwrap().progress, [u64::MAX]);
}

#[test]
fn claim_that_another_has_overtaken_changes_nothing() {
    let mut world = World::new();
    world.claim("a", 1, 0, false);
    let session = Box::new(StoredSession {
        owner: OwnerId(2),
        ..StoredSession::clone(world.state().session("a").unwrap())
    });
    let claim = |previous: Option<u128>| SessionChange::ClaimFrom {
        previous: previous.map(OwnerId),
        session: session.clone(),
        is_clean: true,
    };
    world.claim("a", 3, 0, false);
    let before = world.0.snapshot();
    for previous in [None, Some(1)] {
        let refusal = world.change("a", 0, claim(previous)).unwrap_err();
        assert_eq!(
            refusal.reply_code,
            leveret_amqp_codec::ReplyCode::ResourceLocked
        );
        assert_eq!(world.0.snapshot(), before);
    }
    let outcome = world.change("a", 0, claim(Some(3))).unwrap();
    assert_eq!(outcome.connection_closed, Some(OwnerId(3)));
}

#[test]
fn will_is_due_after_its_delay_or_at_the_end_of_its_session() {
    for (now_s, is_clean, is_due, is_resumed) in [
        (4, false, false, true),
        (5, false, true, true),
        (10, false, true, false),
        (1, true, true, false),
    ] {
        let mut world = World::new();
        world.claim("a", 1, 0, false);
        world.release("a", 1, None);
        world.claim("a", 2, now_s, is_clean);
        let state = world.state();
        assert_eq!(
            (state.due.len() == 1, state.is_retained("a")),
            (is_due, is_due)
        );
        assert_eq!(state.session("a").unwrap().is_resumed, is_resumed);
        assert_eq!(world.0.queue("/", "q").is_some(), is_resumed);
    }
}

#[test]
fn queue_is_deleted_with_its_last_session() {
    let mut world = World::new();
    world.claim("a", 1, 0, false);
    world.claim("b", 2, 0, false);
    world.release("a", 1, Some(0));
    world.release("b", 2, None);
    for (now_s, deleted) in [(9, 0), (10, 1)] {
        let outcome = world.change("b", now_s, SessionChange::Expire).unwrap();
        assert_eq!(outcome.queues_deleted.len(), deleted);
    }
}

#[test]
fn retained_messages_stay_within_their_limits_and_expire() {
    let mut world = World::new();
    let brief = StoredMessage {
        ttl_ms: Some(1000),
        ..message("b", 1)
    };
    world.save(
        None,
        vec![message("a", 1), brief, message("c", 1), message("a", 2)],
    );
    assert_eq!(
        ["a", "b", "c"].map(|topic| world.state().is_retained(topic)),
        [true, true, false]
    );
    world.save(None, vec![message("a", 1000)]);
    world.change("", 1, SessionChange::ExpireRetained).unwrap();
    assert_eq!(world.0.snapshot(), World::new().0.snapshot());
}

#[test]
fn cluster_refuses_changes_below_version_6() {
    let mut world = World::new();
    let up = json!({"NodeUp": {"node": 1, "name": "a", "incarnation": 1}});
    world.apply(&serde_json::from_value(up).unwrap()).unwrap();
    for version in [5, 6] {
        world.apply(&Command::SetClusterVersion(version)).unwrap();
        assert_eq!(world.save(None, vec![message("a", 1)]), version == 6);
    }
}

#[test]
fn replacement_gives_no_room_to_new_topics_of_the_same_change() {
    let mut world = World::new();
    let limits = RetainedLimits {
        messages: 100,
        bytes: 100_000,
    };
    let mut retain = |mut retained: Vec<StoredMessage>| {
        let limits = (world.0).retained_share("/", crate::Tenant::ORDINARY, limits, &mut retained);
        let save = SessionChange::Save {
            progress: None,
            retained,
            limits,
            keeps_older: true,
        };
        world.change("c", 0, save).unwrap();
        let stored = world.0.vhost("/").unwrap().stored();
        Vec::from_iter(stored.retained.values().map(|message| message.body.len()))
    };
    assert_eq!(retain(vec![message("a", 80_000)]), [80_000]);
    let mixed = [("b", 1000), ("c", 5000), ("a", 90_000), ("d", 1)];
    let mixed = mixed.map(|(key, bytes)| message(key, bytes));
    assert_eq!(retain(mixed.into()), [90_000, 1000]);
}

#[test]
fn end_spares_a_session_that_was_resumed() {
    let mut world = World::new();
    world.claim("a", 1, 0, false);
    world.release("a", 1, None);
    world.claim("a", 2, 0, false);
    for owner in [1, 2] {
        let end = SessionChange::End(OwnerId(owner));
        world.change("a", 0, end).unwrap();
        assert!(world.state().session("a").is_some());
    }
    world.release("a", 2, None);
    let end = SessionChange::End(OwnerId(2));
    assert_eq!(world.change("a", 0, end).unwrap().queues_deleted.len(), 1);
}

#[test]
fn queue_of_an_expired_session_stays_for_its_dead_letters() {
    let mut world = World::new();
    world.claim("a", 1, 0, false);
    world.release("a", 1, Some(0));
    assert_eq!(world.0.queues().count(), 0);

    let mut declare = DeclareQueue::new("/", "q");
    declare.durable = true;
    declare.arguments.insert("x-dead-letter-exchange", "dlx");
    world.apply(&Command::DeclareQueue(declare)).unwrap();
    world.claim("a", 2, 0, false);
    world.release("a", 2, None);
    let outcome = world.change("a", 10, SessionChange::Expire).unwrap();
    assert!(outcome.queues_deleted.is_empty());
    let restored = Topology::restore(&world.0.snapshot()).unwrap();
    let queue = restored.queues().next().unwrap();
    assert!(queue.is_ending() && queue.durable && queue.passes_messages_on());
    assert!(restored.queue("/", "q").is_none());
    assert!(crate::ops::queues::check_exclusive_access(queue, None).is_err());
}
