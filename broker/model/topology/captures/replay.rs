// Included by `write_commands.rs` and by the codec's tests, each of which defines `apply`.

/// The index of the first captured command.
const FIRST_INDEX: u64 = 10;

/// A standalone node, and a cluster of two nodes at each version from 1 to 7.
fn replicas() -> Vec<Topology> {
    let cluster = |version: u16| {
        let up =
            |node| json!({"NodeUp": {"node": node, "name": format!("n{node}"), "incarnation": 1}});
        let raise = json!({"name": "internal_cluster_version", "value": version});
        let mut topology = Topology::new();
        for (index, command) in (1..).zip([up(1), up(2), json!({ "SetGlobalParameter": raise })]) {
            apply(&mut topology, index, &from_value(command).unwrap()).unwrap();
        }
        topology
    };
    std::iter::once(Topology::new())
        .chain((1..=7).map(cluster))
        .collect()
}

/// Applies a command to each replica. Returns, for each, `+` if it changed, `=` if not or `!` if it
/// refused, and the FNV-1a hash of the reply code and the snapshot.
fn digests(
    replicas: &mut [Topology],
    apply: impl Fn(&mut Topology) -> Result<Outcome, Refusal>,
) -> String {
    let digest = |topology: &mut Topology| {
        let (sign, code) = match apply(topology) {
            Ok(outcome) => (if outcome.changed { '+' } else { '=' }, String::new()),
            Err(refusal) => ('!', format!("{:?}", refusal.reply_code)),
        };
        let bytes = code.bytes().chain(topology.snapshot());
        let hash = bytes.fold(0x811c_9dc5_u32, |hash, byte| {
            (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
        });
        format!("{sign}{hash:08x}")
    };
    replicas.iter_mut().map(digest).collect()
}
