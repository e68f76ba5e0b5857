//! A named publisher. After a reconnect it either resends, or trusts the stream's sequence.
//!
//! It numbers its publishes from 1, and takes any confirm as proof of all earlier publishes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use leveret_stream_codec::{
    Compression, Entry, Published, Request, ServerFrame, SubEntryBatch, put_publish,
};

use super::link::{Link, Result, parse};
use super::{STREAM, require};
use crate::checks::Check;
use crate::workload::Context;

const PUBLISHES_MAX: u64 = 300;

/// The highest numbers of one publisher.
#[derive(Default)]
pub(super) struct Progress {
    sent: Cell<u64>,
    confirmed: Cell<u64>,
}

/// The distance between a publisher's ids. Those of the second have gaps.
fn stride(index: usize) -> u64 {
    1 + index as u64
}

/// The messages of one publish. Several are a sub-entry batch.
fn bodies(index: usize, number: u64) -> Vec<String> {
    let count = if number % 7 < 2 { 3 } else { 1 };
    (0..count)
        .map(|part| format!("p{index} {number} {part}"))
        .collect()
}

/// The filter value of a publish. The first publisher sends none.
pub(super) fn filter_value(index: usize, number: u64) -> Option<&'static str> {
    (index > 0).then_some(["red", "green", "blue", "red", "red"][number as usize % 5])
}

/// Sends the publishes with these numbers, in frames of any size.
fn publish(link: &mut Link, index: usize, numbers: RangeInclusive<u64>) {
    let all = Vec::from_iter(numbers.map(|number| (number, bodies(index, number))));
    let mut buffers = vec![Vec::new(); all.len()];
    let entries = all
        .iter()
        .zip(&mut buffers)
        .map(|((number, bodies), buffer)| {
            let compression = Compression::ALL[*number as usize % Compression::ALL.len()];
            let entry = match &bodies[..] {
                [only] => Entry::Message(only.as_bytes()),
                several => Entry::Batch(
                    SubEntryBatch::pack(compression, several, buffer).expect("a small batch"),
                ),
            };
            Published {
                id: number * stride(index),
                filter: filter_value(index, *number).map(str::as_bytes),
                entry,
            }
        });
    for frame in Vec::from_iter(entries).chunks(link.cx.between(1, 12) as usize) {
        put_publish(link.client.output(), 0, index > 0, frame.iter().copied());
    }
}

/// Publishes until the client leaves. After the faults, it waits for all confirms.
pub(super) async fn serve(mut link: Link, index: usize) -> Result<()> {
    let (cx, reference) = (&link.cx.clone(), &format!("p{index}"));
    let Progress { sent, confirmed } = &cx.workload.stream_clients.publishers[index];
    link.call(Request::DeclarePublisher {
        publisher: 0,
        reference,
        stream: STREAM,
    })
    .await?;
    if cx.one_in(2) {
        let sequence = link
            .call(Request::QueryPublisherSequence {
                reference,
                stream: STREAM,
            })
            .await?;
        let (number, possible) = (
            sequence.unwrap_or(0) / stride(index),
            confirmed.get()..=sent.get(),
        );
        require(
            cx,
            Check::PublisherSequence,
            possible.contains(&number),
            || format!("{reference} is at {number}, not in {possible:?}"),
        );
        confirmed.set(number);
    }
    let mut last = confirmed.get().saturating_sub(cx.between(0, 3));
    let handle = |frame: &[u8]| -> Result<()> {
        let frame = parse(frame)?;
        cx.world.note(format_args!("{reference} gets {frame:?}"));
        if let ServerFrame::PublishConfirm { ids, .. } = frame {
            confirmed.set(
                ids.iter()
                    .map(|id| id / stride(index))
                    .fold(confirmed.get(), u64::max),
            );
        }
        Ok(())
    };
    loop {
        if sent.get() < PUBLISHES_MAX || link.is_final {
            sent.set(sent.get() + cx.skewed(1, 8));
        }
        cx.world.note(format_args!(
            "{reference} publishes {} to {}",
            last + 1,
            sent.get()
        ));
        publish(&mut link, index, last + 1..=sent.get());
        last = sent.get();
        while link.is_final && confirmed.get() < last {
            handle(&link.expect("confirm").await?)?;
        }
        // A publisher that leaves has publishes in flight.
        let stays = link.stays();
        let until_ms = if stays {
            link.next_action_ms()
        } else {
            cx.now() + 1
        };
        while let Some(frame) = link.receive(until_ms).await? {
            handle(&frame)?;
        }
        if !stays {
            return Ok(());
        }
    }
}

/// Compares the stream's messages with all that was published.
pub(super) fn judge(cx: &Context, stored: &BTreeMap<u64, String>) {
    for (index, progress) in cx.workload.stream_clients.publishers.iter().enumerate() {
        let prefix = format!("p{index} ");
        let found = Vec::from_iter(
            stored
                .values()
                .filter(|body| body.starts_with(&prefix))
                .cloned(),
        );
        let expected =
            Vec::from_iter((1..=progress.sent.get()).flat_map(|number| bodies(index, number)));
        // Retention removes the oldest messages.
        let is_limited = cx.workload.stream_clients.is_limited.get();
        let removed = expected.len().saturating_sub(found.len()) * usize::from(is_limited);
        let expected = &expected[removed..];
        require(cx, Check::NamedOnce, found == expected, || {
            let at = found
                .iter()
                .zip(expected)
                .take_while(|(one, other)| one == other)
                .count();
            format!(
                "the stream has {:?} in place of {:?}",
                found.get(at),
                expected.get(at)
            )
        });
    }
}
