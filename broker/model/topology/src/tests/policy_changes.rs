//! The work and the result of setting and deleting policies among many.

use proptest::prelude::*;
use serde_json::json;

use crate::command::{Command, DeletePolicy, SetPolicy};
use crate::ops::unfinished::Unfinished;
use crate::pattern::MATCHES;
use crate::policy::ApplyTo;
use crate::state::Topology;
use crate::testing::{State, exchange, policy, queue};

#[test]
fn each_name_is_matched_once_against_each_changed_policy() {
    const COUNT: usize = 40;
    let mut state = State::new();
    for n in 0..COUNT {
        state.apply(queue(&format!("q{n}")));
    }
    let names = COUNT + state.topology.vhost("/").unwrap().exchange_count();
    let mut matches_of_setting_all = |length: u64| {
        MATCHES.set(0);
        for n in 0..COUNT {
            let definition = json!({"max-length": length});
            state.apply(policy(&format!("p{n}"), &format!("^[q]{n}$"), definition));
        }
        MATCHES.get()
    };
    assert_eq!(matches_of_setting_all(1), COUNT * names);
    assert_eq!(matches_of_setting_all(1), 0);
    assert_eq!(matches_of_setting_all(2), COUNT * names);
}

#[test]
fn a_policy_for_each_queue_costs_few_matches() {
    const COUNT: usize = 1200;
    for form in ["^app#\\.in$", "app#.in", "^app#\\..*"] {
        let mut topology = State::new().topology;
        let name = |n: usize| format!("app{n}.in");
        let declares = |parity| {
            (parity..COUNT)
                .step_by(2)
                .map(move |n| Command::from(queue(&name(n))))
        };
        let sets = (0..COUNT).map(|n| {
            let pattern = form.replace('#', &n.to_string());
            Command::SetPolicy(policy(&name(n), &pattern, json!({"max-length": 1})))
        });
        MATCHES.set(0);
        for (index, command) in (1000..).zip(declares(0).chain(sets).chain(declares(1))) {
            command.apply(&mut topology, index).unwrap();
        }
        assert!(MATCHES.get() < 50 * COUNT, "{form}: {}", MATCHES.get());
        assert!(
            topology
                .queues()
                .all(|queue| queue.policy.as_ref() == Some(&queue.name))
        );
    }
}

fn change() -> impl Strategy<Value = Command> {
    use prop::sample::select;
    let object = (select(vec!["a", "b", "c"]), any::<bool>());
    let set = (
        object.clone(),
        select(vec!["", "^a", "b$", "^ab$", "none"]),
        select(vec![
            "max-length",
            "delivery-limit",
            "alternate-exchange",
            "dead-letter-exchange",
            "dead-letter-exchange delivery-limit max-length",
            "delivery-limit max-length",
        ]),
        0..3_i64,
        select(vec![
            ApplyTo::All,
            ApplyTo::Exchanges,
            ApplyTo::QuorumQueues,
        ]),
    );
    prop_oneof![
        1 => Just(Command::SetStandaloneVersion(10)),
        9 => set.prop_map(|((name, operator), pattern, keys, priority, apply_to)| {
            let value = |key: &str| if key.ends_with("exchange") { json!(name) } else { json!(priority + 1) };
            let set = policy(name, pattern, keys.split(' ').map(|key| (key, value(key))).collect());
            Command::SetPolicy(SetPolicy { operator, priority, apply_to, ..set })
        }),
        3 => object.prop_map(|(name, operator)| {
            Command::DeletePolicy(DeletePolicy { vhost: "/".into(), name: name.into(), operator })
        }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn slices_give_the_result_of_one_step(changes in prop::collection::vec(change(), 20), max in 1..5_usize) {
        let [mut whole, mut sliced] = [(); 2].map(|()| {
            let mut state = State::new();
            for name in ["a", "ab", "b", "bb", "ba"] {
                state.apply(queue(name));
                state.apply(exchange(name, "direct"));
            }
            state.topology
        });
        let delete = Command::DeleteVhost(crate::DeleteVhost { name: "/".into() });
        for (index, command) in (1000..).zip(changes.into_iter().chain([delete])) {
            if matches!(command, Command::SetStandaloneVersion(_)) && index > 1000 {
                // A new version is applied in one step.
                continue;
            }
            let Ok(expected) = command.apply(&mut whole, index) else { continue };
            let (mut outcome, rest) = Unfinished::begin(&command, &mut sliced, index, max).unwrap();
            if let Some(mut rest) = rest {
                let slices = Vec::from_iter(std::iter::from_fn(|| rest.next_slice(&mut sliced, max)));
                for slice in slices.iter().chain([&outcome]) {
                    prop_assert!(slice.queues_changed.len() + slice.queues_deleted.len() <= max);
                }
                rest.finish(&mut outcome, slices);
            }
            sliced.check_invariants();
            prop_assert_eq!(format!("{outcome:?}"), format!("{expected:?}"));
            prop_assert_eq!(sliced.snapshot(), whole.snapshot());
        }
    }

    /// Restoring a snapshot matches every name against every policy, as release 0.1.0 does for each
    /// change. Replicas of both releases must agree.
    #[test]
    fn changes_give_the_result_of_matching_all_policies(
        changes in prop::collection::vec(change(), 30),
    ) {
        let mut state = State::new();
        for name in ["a", "ab", "b"] {
            state.apply(queue(name).durable());
            state.apply(queue(&format!("a{name}b")).arg("x-queue-type", "quorum"));
            state.apply(exchange(name, "direct"));
        }
        let objects = |topology: &Topology| {
            let vhost = topology.vhost("/").unwrap();
            (vhost.queues(), vhost.exchanges())
        };
        for change in changes {
            let before = objects(&state.topology);
            let Ok(outcome) = state.try_apply(change) else { continue };
            let after = objects(&Topology::restore(&state.topology.snapshot()).unwrap());
            prop_assert_eq!(&objects(&state.topology), &after);
            let changed = after.0.iter().filter(|queue| !before.0.contains(queue));
            prop_assert_eq!(outcome.queues_changed.len(), changed.count());
            let changed = after.1.into_iter().filter(|exchange| !before.1.contains(exchange));
            prop_assert_eq!(outcome.exchanges_changed, changed.collect::<Vec<_>>());
        }
    }
}
