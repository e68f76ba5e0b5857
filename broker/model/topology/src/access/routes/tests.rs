use super::*;
use crate::testing::{State, bind, queue};
use crate::{Author, ChangeBinding, Command};

fn by(user: &str, takes_over: bool) -> ChangeBinding {
    ChangeBinding {
        author: Some(Author::named(user.into())),
        takes_over,
        ..bind("amq.direct", "q", "k")
    }
}

fn author(topology: &Topology) -> Option<String> {
    let binding = topology.vhost("/")?.binding(&by("", false).id())?;
    Some(binding.author.as_ref()?.user.to_string())
}

#[test]
fn author_is_recorded_from_its_version_on_and_survives_a_snapshot() {
    let mut state = State::new();
    state.apply(queue("q"));
    state.apply(by("ann", false));
    state.apply(by("ann", true));
    assert_eq!(author(&state.topology), None);
    let version = ClusterFeature::RouteAuthors.since();
    state.apply(Command::SetClusterVersion(version));
    state.apply(by("ann", true));
    state.apply(by("bob", false));
    let restored = Topology::restore(&state.topology.snapshot()).unwrap();
    restored.check_invariants();
    assert_eq!(author(&restored).as_deref(), Some("ann"));
    state.apply(by("bob", true));
    assert_eq!(author(&state.topology).as_deref(), Some("bob"));
    assert_eq!(state.route("amq.direct", &["k"]), ["q"]);
}
