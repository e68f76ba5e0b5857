use leveret_amqp_codec::FieldTable;
use leveret_client::amqp::{Closed, Content, Delivery};
use tokio::io::AsyncReadExt;

use super::Forward;
use super::in_flight::State;
use super::*;

fn in_flight(count: u64) -> InFlight {
    InFlight {
        // Tags need not begin with 1, nor be without gaps.
        messages: (1..=count).map(|n| (n * 10, State::Waits)).collect(),
        first: 1,
        kept: Kept::default(),
        stall: Stall::default(),
    }
}

#[test]
fn acks_wait_for_earlier_confirms() {
    let mut way = in_flight(5);
    way.settle(3, false, State::Confirmed);
    assert_eq!(way.take(), None);
    way.settle(1, false, State::Confirmed);
    assert_eq!(way.take(), Some((10, State::Confirmed)));
    assert_eq!(way.take(), None);
    way.settle(2, false, State::Confirmed);
    assert_eq!(way.take(), Some((20, State::Confirmed)));
    assert_eq!(way.take(), Some((30, State::Confirmed)));
    way.settle(5, true, State::Confirmed);
    assert_eq!(way.take(), Some((40, State::Confirmed)));
    assert_eq!(way.take(), Some((50, State::Confirmed)));
    assert_eq!(way.take(), None);
}

struct Moved(u64);

impl Watch for Moved {
    fn forward(&mut self, _: &Delivery) -> Result<Forward, Closed> {
        Ok(Forward::default())
    }
    fn moved(&mut self, messages: u64) {
        self.0 += messages;
    }
    fn blocked(&mut self, _: bool) {}
}

#[tokio::test]
async fn on_publish_acks_only_written_messages() {
    let (source, _source) = tokio::io::duplex(1 << 20);
    let (destination, mut peer) = tokio::io::duplex(64);
    let mut source = Client::over(Box::new(source));
    let mut destination = Client::over(Box::new(destination));
    let plan = Plan {
        queue: "",
        arguments: &FieldTable::new(),
        ack_mode: AckMode::OnPublish,
        prefetch: 0,
        limit: None,
        refusal_fails: false,
        patience: None,
    };
    let mut watch = Moved(0);
    let mut run = Transfer {
        source: &mut source,
        destination: &mut destination,
        plan: &plan,
        watch: &mut watch,
        in_flight: in_flight(0),
        published: None,
        to_take: None,
        pause: None,
        last_activity: Instant::now(),
        was_blocked: false,
    };
    for tag in [3, 4] {
        let content = Content {
            properties: vec![0, 0],
            body: vec![b'x'; 1000],
        };
        let delivery = Delivery {
            tag,
            content,
            ..Default::default()
        };
        run.publish(&delivery).unwrap();
        run.ack_written();
    }
    assert_eq!((run.source.backlog(), run.watch.0), (0, 0));
    let mut taken = vec![0; run.destination.backlog()];
    let (written, read) = tokio::join!(run.destination.step(false), peer.read_exact(&mut taken));
    assert!(written.is_ok() && read.is_ok());
    run.ack_written();
    assert!(run.source.backlog() > 0);
    assert_eq!(run.watch.0, 2);
    // A message whose write failed is not acked, so the source keeps it.
    run.publish(&Delivery::default()).unwrap();
    drop(peer);
    let _ = run.destination.step(true).await;
    run.ack_written();
    assert_eq!(run.watch.0, 2);
}

#[test]
fn source_times_out_only_with_nothing_in_flight() {
    let client = || Client::over(Box::new(tokio::io::duplex(64).0));
    let plan = Plan {
        queue: "",
        arguments: &FieldTable::new(),
        ack_mode: AckMode::OnConfirm,
        prefetch: 1,
        limit: Some(2),
        refusal_fails: true,
        patience: Some(Duration::from_secs(3)),
    };
    let mut run = Transfer {
        source: &mut client(),
        destination: &mut client(),
        plan: &plan,
        watch: &mut Moved(0),
        in_flight: in_flight(1),
        published: None,
        to_take: Some(1),
        pause: None,
        last_activity: Instant::now(),
        was_blocked: false,
    };
    assert!(run.takes());
    assert_eq!(run.patient_until(true), None);
    run.in_flight = in_flight(0);
    assert!(run.patient_until(true).is_some());
    assert_eq!(run.patient_until(false), None);
}

#[test]
fn nacked_messages_are_separated_from_confirmed_ones() {
    let mut way = in_flight(4);
    way.settle(2, false, State::Refused);
    // A later multiple ack does not override a nack.
    way.settle(4, true, State::Confirmed);
    assert_eq!(way.take(), Some((10, State::Confirmed)));
    assert_eq!(way.take(), Some((20, State::Refused)));
    assert_eq!(way.take(), Some((30, State::Confirmed)));
    assert_eq!(way.take(), Some((40, State::Confirmed)));
    // Numbers that are already settled are ignored.
    way.settle(1, true, State::Refused);
    assert_eq!(way.take(), None);
}

#[test]
fn earlier_refusal_does_not_slow_the_retries_of_unroutable_messages() {
    let mut kept = Kept::default();
    kept.pace.confirmed(true);
    kept.pace.refused(Instant::now(), true);
    kept.unsent.extend(1..500);
    assert_eq!(kept.window(0), 1);
    let route = unrouted::Route::of(&Default::default(), &[0, 0]);
    (1..500).for_each(|tag| kept.unrouted.insert(tag, route, 2));
    assert!(kept.window(0) >= 500);
}
