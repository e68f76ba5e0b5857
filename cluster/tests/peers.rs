//! Tests failure detection, requests, lanes and statuses. Some peers run as child processes, so
//! that they can be killed or paused.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_cluster::peers::{
    Handlers, Inbound, Peer, PeerEvent, PeerEvents, PeerState, Peers, PeersConfig, RequestError,
};
use leveret_cluster::wire::hello::Purpose;
use leveret_cluster::wire::sender::{Lane, SendError};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpStream;

use crate::common::report_duration;
use crate::nodes;
use crate::nodes::*;

/// `Process::start` runs this test again in the child process, where it is node 2.
#[test]
fn peer_in_a_child_process_comes_up() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        match std::env::var("LEVERET_TEST_PORTS") {
            Ok(ports) => run_node_2(&ports).await,
            Err(_) => drop(with_process().await),
        }
    });
}

/// Runs node 2 until the process's stdin closes.
async fn run_node_2(ports: &str) {
    let ports: Vec<u16> = ports
        .split(' ')
        .map(|p| p.parse().expect("a port"))
        .collect();
    let listener = loop {
        // The port may still be held by the process before.
        match tokio::net::TcpListener::bind(local(ports[1])).await {
            Ok(listener) => break listener,
            Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    };
    let port = listener.local_addr().expect("an address").port();
    let peers = Peers::new(config(NodeId(2)), Handlers::default());
    peers.listen(listener);
    peers.set_peers([peer(NodeId(1), ports[0])]);
    println!("\nlistens on {port} as {}", peers.me().boot);
    let _ = tokio::task::spawn_blocking(|| std::io::stdin().read(&mut [0])).await;
    peers.stop().await;
}

struct Process {
    child: Child,
    port: u16,
    boot: u64,
}

impl Process {
    fn start(first: u16, own: u16) -> Process {
        let program = std::env::current_exe().expect("this test");
        let mut child = Command::new(program)
            .args([
                "--exact",
                "peers::peer_in_a_child_process_comes_up",
                "--nocapture",
            ])
            .env("LEVERET_TEST_PORTS", format!("{first} {own}"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("a process");
        let output = child.stdout.take().expect("its output");
        let line = BufReader::new(output)
            .lines()
            .map_while(Result::ok)
            .find_map(|line| Some(line.strip_prefix("listens on ")?.to_owned()))
            .expect("a port");
        let (port, boot) = line.split_once(" as ").expect("port and boot");
        Process {
            child,
            port: port.parse().expect("a port"),
            boot: boot.parse().expect("a number"),
        }
    }

    fn signal(&self, signal: Signal) {
        let id = Pid::from_child(&self.child);
        kill_process(id, signal).expect("a process of ours");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

async fn next(events: &mut PeerEvents) -> PeerEvent {
    soon(events.next()).await
}

fn is(event: &PeerEvent, kind: &str, boot: u64) -> bool {
    format!("{event:?}").starts_with(kind) && event.node() == NodeId(2) && event.boot() == boot
}

/// Node 1 with a process as node 2, which is up.
async fn with_process() -> (Peers, PeerEvents, Process, u16) {
    let (peers, port) = node(config(NodeId(1)), Handlers::default()).await;
    let process = Process::start(port, 0);
    peers.set_peers([peer(NodeId(2), process.port)]);
    let mut events = peers.subscribe();
    let event = next(&mut events).await;
    assert!(is(&event, "Up", process.boot), "{event:?}");
    (peers, events, process, port)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_process_is_detected_immediately() {
    let mut times = Vec::new();
    for _ in 0..5 {
        let (peers, mut events, process, _) = with_process().await;
        let killed = Instant::now();
        process.signal(Signal::KILL);
        let event = next(&mut events).await;
        times.push(killed.elapsed());
        assert!(is(&event, "Gone", process.boot), "{event:?}");
        assert_eq!(peers.state(NodeId(2)).0, PeerState::Gone);
        assert!(peers.link(NodeId(2), Purpose::Raft).is_none());
        peers.stop().await;
    }
    times.sort_unstable();
    println!("gone after {times:?}");
    report_duration("median detection of an exit", times[2], 0.1);
}

/// The kernel closes a dead process's sockets one by one, so a prompt redial may reach its
/// listener.
#[tokio::test]
async fn exit_is_detected_immediately_when_listener_closes_last() {
    let (other, behind) = node(config(NodeId(2)), Handlers::default()).await;
    let (listener, port) = bind().await;
    let mut first = config(NodeId(1));
    // Any backoff would outlast the test.
    first.timing.redial_min = 2 * LONG;
    first.timing.redial_max = 2 * LONG;
    let (peers, own) = node(first, Handlers::default()).await;
    other.set_peers(vec![peer(NodeId(1), own)]);
    peers.set_peers(vec![peer(NodeId(2), port)]);
    let mut connections = tokio::task::JoinSet::new();
    // One for each purpose.
    for _ in 0..3 {
        let (mut taken, _) = soon(listener.accept()).await.expect("a connection");
        connections.spawn(async move {
            let mut on = TcpStream::connect(local(behind)).await?;
            tokio::io::copy_bidirectional(&mut taken, &mut on).await
        });
    }
    all_up(&peers).await;
    // A connection that ends within its first second would be redialled with backoff.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    let mut events = peers.subscribe();
    connections.shutdown().await;
    let mut late = Vec::new();
    for _ in 0..3 {
        let (taken, _) = soon(listener.accept()).await.expect("a connection");
        // Closing a socket with an unread hello resets the connection.
        soon(taken.peek(&mut [0])).await.expect("a hello");
        late.push(taken);
    }
    drop((listener, late));
    // Watch the events, because the state is brief: the peer's own connections are still open.
    while !matches!(next(&mut events).await, PeerEvent::Gone { .. }) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_process_is_unreachable_after_timeout() {
    let (_peers, mut events, process, _) = with_process().await;
    let stopped = Instant::now();
    process.signal(Signal::STOP);
    let event = next(&mut events).await;
    let after = stopped.elapsed();
    assert!(is(&event, "Silent", process.boot), "{event:?}");
    // The timeout runs from the last heartbeat, which a busy machine may have delayed.
    let early_by = Duration::from_secs(1).saturating_sub(after);
    report_duration("detection earlier than 1 s", early_by, 0.3);
    report_duration("detection of a paused process", after, 5.0);
    process.signal(Signal::CONT);
    let event = next(&mut events).await;
    assert!(is(&event, "Up", process.boot), "{event:?}");
}

/// Regression: an aborted link stayed registered while the peer was paused, and forever if its host
/// then lost power.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborted_link_does_not_wait_for_peer() {
    let (peers, _events, process, _) = with_process().await;
    let link = peers.link(NodeId(2), Purpose::Raft).expect("a link");
    process.signal(Signal::STOP);
    link.sender().abort();
    until("it is given up", || {
        let next = peers.link(NodeId(2), Purpose::Raft);
        next.is_none_or(|next| !next.is(&link))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clean_shutdown_sends_goodbye() {
    let (_peers, mut events, mut process, _) = with_process().await;
    drop(process.child.stdin.take());
    let event = next(&mut events).await;
    assert!(is(&event, "Gone", process.boot), "{event:?}");
    process.child.wait().expect("its end");
}

#[tokio::test]
async fn goodbye_takes_effect_before_connections_close() {
    let nodes = connected(config(NodeId(1)), Handlers::default()).await;
    let link = nodes[1].link(NodeId(1), Purpose::Raft).expect("a link");
    link.push(Lane::Urgent, 241, 0, Bytes::new()).expect("room");
    until("it is gone", || {
        nodes[0].state(NodeId(2)).0 == PeerState::Gone
    })
    .await;
    assert!(nodes[0].link(NodeId(2), Purpose::Raft).is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_process_is_reported_with_new_boot_number() {
    let (peers, mut events, process, port) = with_process().await;
    let (own, before) = (process.port, process.boot);
    process.signal(Signal::KILL);
    let again = Process::start(port, own);
    let event = next(&mut events).await;
    assert!(is(&event, "Gone", before), "{event:?}");
    let event = next(&mut events).await;
    assert!(is(&event, "Up", again.boot), "{event:?}");
    assert_eq!(peers.state(NodeId(2)).1.expect("a peer").boot, again.boot);
}

#[tokio::test]
async fn status_is_sent_with_next_heartbeat() {
    let statuses = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&statuses);
    let handlers = Handlers {
        on_status: Box::new(move |node, status| sink.lock().push((node, status.blob.clone()))),
        ..Handlers::default()
    };
    let nodes = [
        node(config(NodeId(1)), handlers).await,
        node(config(NodeId(2)), Handlers::default()).await,
    ];
    nodes[1].0.set_status(Bytes::from_static(b"first"));
    introduce(&nodes);
    until("the first status", || {
        nodes[0]
            .0
            .status(NodeId(2))
            .is_some_and(|status| status.blob == b"first"[..])
    })
    .await;
    nodes[1].0.set_status(Bytes::from_static(b"second"));
    until("the second status", || {
        statuses.lock().last() == Some(&(NodeId(2), Bytes::from_static(b"second")))
    })
    .await;
    assert_eq!(
        nodes[0].0.status(NodeId(2)).expect("a status").boot,
        nodes[1].0.me().boot
    );
}

/// Node 2's handler. It echoes kind 1, ignores kind 2, fails kind 3, and answers kind 4 after the
/// next request.
async fn answering(mut inbound: Inbound) {
    let mut late = None;
    while let Ok(Some(frame)) = inbound.next().await {
        let answers = inbound.answers();
        match frame.header.kind {
            1 => answers
                .answer(Lane::Bulk, &frame.header, frame.body.clone())
                .expect("room"),
            3 => answers
                .fail(Lane::Bulk, &frame.header, "it is\ntoo late")
                .expect("room"),
            4 => late = Some(frame.clone()),
            _ => {}
        }
        if let Some(late) = late.take_if(|late| late.header != frame.header) {
            answers
                .answer(Lane::Bulk, &late.header, late.body)
                .expect("room");
        }
    }
}

async fn asking() -> ([Peers; 2], leveret_cluster::peers::Link) {
    let handlers = Handlers {
        session: Arc::new(Serve(answering)),
        ..Handlers::default()
    };
    let nodes = connected(config(NodeId(1)), handlers).await;
    until("a session link", || {
        nodes[0].link(NodeId(2), Purpose::Session).is_some()
    })
    .await;
    let link = nodes[0].link(NodeId(2), Purpose::Session).expect("a link");
    (nodes, link)
}

#[tokio::test]
async fn requests_get_their_own_answers() {
    let (nodes, link) = asking().await;
    let ask = |kind, body: &'static [u8], timeout| {
        link.request(Lane::Bulk, kind, 5, Bytes::from_static(body), timeout)
    };
    let answer = ask(1, b"a body", LONG).await.expect("an answer");
    assert_eq!(
        (answer.body, answer.header.group),
        (Bytes::from_static(b"a body"), 5)
    );
    let unanswered = ask(2, b"", Duration::from_millis(30)).await;
    assert_eq!(unanswered, Err(RequestError::TimedOut));
    let failed = ask(3, b"", LONG).await;
    assert_eq!(failed, Err(RequestError::Failed("it istoo late".into())));
    let late = link.begin(Lane::Bulk, 4, 0, vec![4]).expect("room");
    let early = ask(1, b"early", LONG).await.expect("an answer");
    assert_eq!(early.body, b"early"[..]);
    assert_eq!(late.await.expect("an answer").body, [4][..]);
    // The reply to a cancelled request is dropped.
    drop(link.begin(Lane::Bulk, 1, 0, vec![5]).expect("room"));
    assert_eq!(
        ask(1, b"on", LONG).await.expect("an answer").body,
        b"on"[..]
    );
    let open = link.begin(Lane::Bulk, 2, 0, Bytes::new()).expect("room");
    nodes[1].stop().await;
    assert_eq!(soon(open).await, Err(RequestError::Broken));
    until("the link is closed", || link.sender().is_closed()).await;
    let closed = link.push(Lane::Bulk, 1, 0, Bytes::new());
    assert_eq!(closed, Err(RequestError::from(SendError::Closed)));
}

#[tokio::test]
async fn removed_peer_is_disconnected() {
    let (nodes, link) = asking().await;
    nodes[0].set_peers([]);
    soon(link.sender().ended()).await;
    assert_eq!(nodes[0].state(NodeId(2)).0, PeerState::Unknown);
    // Its incoming connections are rejected too.
    until("node 2 has lost its links", || {
        Purpose::OF_MEMBERS
            .iter()
            .all(|purpose| nodes[1].link(NodeId(1), *purpose).is_none())
    })
    .await;
}

#[tokio::test]
async fn peer_is_dialled_on_announced_port() {
    let (first, first_port) = node(config(NodeId(1)), Handlers::default()).await;
    let second = async || {
        let (listener, port) = bind().await;
        let config = PeersConfig {
            port: Some(port),
            ..config(NodeId(2))
        };
        let second = Peers::new(config, Handlers::default());
        second.listen(listener);
        second.set_peers([peer(NodeId(1), first_port)]);
        second
    };
    // Nobody listens there.
    first.set_peers([peer(NodeId(2), 1)]);
    for _ in 0..3 {
        let second = second().await;
        until("it is up", || first.state(NodeId(2)).0 == PeerState::Up).await;
        // A stale port hint closes no connection.
        let link = first.link(NodeId(2), Purpose::Raft).expect("a link");
        first.set_peers([peer(NodeId(2), 1)]);
        assert!(
            first
                .link(NodeId(2), Purpose::Raft)
                .is_some_and(|l| l.is(&link))
        );
        second.stop().await;
        until("it is gone", || first.state(NodeId(2)).0 == PeerState::Gone).await;
    }
}

#[tokio::test]
async fn an_urgent_frame_overtakes_a_hundred_mebibytes() {
    const FRAMES: usize = 100;
    let before = Arc::new(AtomicUsize::new(usize::MAX));
    let all = Arc::new(AtomicUsize::new(0));
    let (seen, count) = (Arc::clone(&before), Arc::clone(&all));
    let counting = move |mut inbound: Inbound| {
        let (seen, count) = (Arc::clone(&seen), Arc::clone(&count));
        async move {
            while let Ok(Some(frame)) = inbound.next().await {
                match frame.header.kind {
                    7 => seen.store(count.load(Ordering::Relaxed), Ordering::Relaxed),
                    _ => _ = count.fetch_add(1, Ordering::Relaxed),
                }
            }
        }
    };
    let handlers = Handlers {
        raft: Arc::new(Serve(counting)),
        ..Handlers::default()
    };
    let mut sender = config(NodeId(1));
    sender.bounds.bulk_bytes = 200 << 20;
    let nodes = connected(sender, handlers).await;
    let link = nodes[0].link(NodeId(2), Purpose::Raft).expect("a link");
    let body = Bytes::from(vec![1; 1 << 20]);
    for _ in 0..FRAMES {
        link.push(Lane::Bulk, 1, 0, body.clone()).expect("room");
    }
    link.push(Lane::Urgent, 7, 0, Bytes::new()).expect("room");
    until("all have come", || all.load(Ordering::Relaxed) == FRAMES).await;
    let before = before.load(Ordering::Relaxed);
    println!("{before} of {FRAMES} frames came before the urgent one");
    assert!(before <= 3, "{before}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_frees_listening_address() {
    let (mut listener, port) = bind().await;
    for _ in 0..100 {
        let peers = Peers::new(config(NodeId(1)), Handlers::default());
        peers.listen(listener);
        peers.stop().await;
        let again = tokio::net::TcpListener::bind(local(port)).await;
        listener = again.expect("the address is free");
    }
}

/// A removed node has rejoined with the same name and a new node id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejoined_node_is_not_linked_under_old_node_id() {
    let (one, port) = node(config(NodeId(1)), Handlers::default()).await;
    let (three, its_port) = node(config(NodeId(3)), Handlers::default()).await;
    three.set_peers([peer(NodeId(1), port)]);
    let earlier = Peer {
        node: NodeId(2),
        disk_id: None,
        ..peer(NodeId(3), its_port)
    };
    one.set_peers([earlier, peer(NodeId(3), its_port)]);
    until("the node is up", || one.state(NodeId(3)).0 == PeerState::Up).await;
    for _ in 0..100 {
        assert!(one.link(NodeId(2), Purpose::Raft).is_none());
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    assert!(one.link(NodeId(3), Purpose::Raft).is_some());
    one.stop().await;
    three.stop().await;
}

#[tokio::test]
async fn node_whose_only_worker_is_blocked_is_reported_as_busy() {
    let workers = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    let blocked = workers.spawn(nodes::node(nodes::config(NodeId(1)), Handlers::default()));
    let pair = [
        blocked.await.expect("a node"),
        nodes::node(nodes::config(NodeId(2)), Handlers::default()).await,
    ];
    for (peers, _) in &pair {
        let started = peers.start_heartbeat_thread(std::sync::Weak::new());
        started.expect("a thread");
    }
    nodes::introduce(&pair);
    let seen = || pair[1].0.timings().nodes.get(&NodeId(1)).copied();
    let is_idle = || seen().is_some_and(|node| !node.is_busy && !node.round_trip.is_zero());
    nodes::until("node 1 is measured", is_idle).await;
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    workers.spawn(async move { resumed.recv() });
    nodes::until("node 1 is busy", || seen().is_some_and(|node| node.is_busy)).await;
    drop(resume);
    for (peers, _) in &pair {
        peers.stop().await;
    }
    workers.shutdown_background();
}
