//! A reader with little credit, which stores its offsets and may have a filter.

use std::collections::BTreeMap;

use leveret_stream_codec::{Chunk, ClientFrame, OffsetSpec, Request, ServerFrame};

use super::link::{Link, Result, parse};
use super::{STREAM, publisher, require};
use crate::checks::{Check, Excuse};
use crate::logs::has_dropped_offset;
use crate::workload::Context;

/// The filter value that a filtered reader wants.
const WANTED: &str = "green";

/// One message that a subscription has received.
struct Reading {
    /// The lowest offset that the subscription still lacked.
    from: u64,
    offset: u64,
    body: String,
    is_filtered: bool,
}

/// Whether a published message has the wanted filter value.
fn is_wanted(body: &str) -> bool {
    let numbers = body[1..].split(' ').map(|number| number.parse().ok());
    matches!(Vec::from_iter(numbers)[..], [Some(index), Some(number), _]
        if publisher::filter_value(index as usize, number) == Some(WANTED))
}

/// Records a message for a subscription whose position is `next`.
pub(super) fn record(cx: &Context, next: &mut u64, offset: u64, body: &[u8], is_filtered: bool) {
    require(cx, Check::StreamForward, offset >= *next, || {
        format!("{offset} arrives in place of {next}")
    });
    // A stream client gets a message of AMQP 0-9-1 with sections before its body.
    let start = body.windows(5).rposition(|word| word == b"amqp ");
    let body = &body[start.unwrap_or(0)..];
    let reading = Reading {
        from: std::mem::replace(next, offset + 1),
        offset,
        body: String::from_utf8_lossy(body).into_owned(),
        is_filtered,
    };
    let readings = &cx.workload.stream_clients.readings;
    readings.borrow_mut().deliveries.push(reading);
}

/// The observations of all subscriptions.
#[derive(Default)]
pub(super) struct Readings {
    deliveries: Vec<Reading>,
    /// The last offset that the broker has returned for each reference.
    stored: BTreeMap<String, Option<u64>>,
}

/// Records a chunk for a subscription whose position is `next`, and returns its credit.
pub(super) fn accept(link: &mut Link, chunk: &Chunk<'_>, next: &mut u64, is_filtered: bool) {
    let cx = &link.cx;
    let visited = chunk.for_each_message(1 << 10, |offset, body| {
        record(cx, next, offset, body, is_filtered)
    });
    require(
        cx,
        Check::Intact,
        visited.is_ok() && chunk.crc_matches(),
        || format!("{chunk:?}"),
    );
    link.client.send(&ClientFrame::Credit {
        subscription: 0,
        credit: 1,
    });
}

async fn subscribe(link: &mut Link, is_filtered: bool) -> Result<()> {
    let request = Request::Subscribe {
        subscription: 0,
        stream: STREAM,
        start: OffsetSpec::First,
        credit: 1,
        properties: Vec::from_iter(is_filtered.then_some(("filter.0", WANTED))),
    };
    link.call(request).await.map(drop)
}

pub(super) async fn serve(mut link: Link) -> Result<()> {
    // The last offset of an earlier connection may arrive at any time, so each has its own reference.
    let (cx, mut next) = (&link.cx.clone(), 0);
    let reference = &format!("reader from {} ms", cx.now());
    let is_filtered = cx.one_in(3);
    let mut previous = None;
    subscribe(&mut link, is_filtered).await?;
    while link.stays() {
        let until_ms = link.next_action_ms();
        while let Some(frame) = link.receive(until_ms).await? {
            if let ServerFrame::Deliver { chunk, .. } = parse(&frame)? {
                accept(&mut link, &chunk, &mut next, is_filtered);
            }
        }
        link.client.send(&ClientFrame::StoreOffset {
            reference,
            stream: STREAM,
            offset: next,
        });
        let stored = link
            .call(Request::QueryOffset {
                reference,
                stream: STREAM,
            })
            .await?;
        // The outage can end between the two frames.
        let is_right = stored == Some(next)
            || Excuse::DroppedOffset.covers(stored == previous && has_dropped_offset(reference));
        previous = stored;
        require(cx, Check::StoredOffset, is_right, || {
            format!("'{reference}' has stored {next}, and reads {stored:?}")
        });
        cx.workload
            .stream_clients
            .readings
            .borrow_mut()
            .stored
            .insert(reference.clone(), stored);
    }
    Ok(())
}

/// Returns the stream's messages by their offsets.
pub(super) async fn read_all(mut link: Link) -> Result<BTreeMap<u64, String>> {
    let request = Request::ResolveOffsetSpec {
        stream: STREAM,
        start: OffsetSpec::Last,
        properties: Vec::new(),
    };
    let last = link.call(request).await?.ok_or("no last offset")?;
    let (workload, mut next) = (link.cx.workload.clone(), 0);
    let earlier = workload.stream_clients.readings.borrow().deliveries.len();
    subscribe(&mut link, false).await?;
    while next <= last {
        if let ServerFrame::Deliver { chunk, .. } = parse(&link.expect("delivery").await?)? {
            accept(&mut link, &chunk, &mut next, false);
        }
    }
    let read = workload
        .stream_clients
        .readings
        .borrow_mut()
        .deliveries
        .split_off(earlier);
    Ok(read
        .into_iter()
        .map(|reading| (reading.offset, reading.body))
        .collect())
}

/// Compares all deliveries with the stream's messages, and reads the stored offsets again.
pub(super) async fn judge(mut link: Link, messages: &BTreeMap<u64, String>) -> Result<()> {
    let cx = &link.cx.clone();
    let readings = &cx.workload.stream_clients.readings;
    let is_limited = cx.workload.stream_clients.is_limited.get();
    let first_kept = messages.keys().next().filter(|_| is_limited).unwrap_or(&0);
    for reading in &readings.borrow().deliveries {
        let Reading {
            from,
            offset,
            body,
            is_filtered,
        } = reading;
        if offset < first_kept {
            continue;
        }
        let stored = messages.get(offset);
        require(cx, Check::StreamOffset, stored == Some(body), || {
            format!("{offset} was {body}, and is {stored:?}")
        });
        let mut earlier = messages.range(from.min(offset)..offset);
        let skipped = earlier.find(|(_, body)| !is_filtered || is_wanted(body));
        require(cx, Check::StreamComplete, skipped.is_none(), || {
            format!("{skipped:?} before {offset}")
        });
    }
    let known = readings.borrow().stored.clone();
    for (reference, offset) in &known {
        let stored = link
            .call(Request::QueryOffset {
                reference,
                stream: STREAM,
            })
            .await?;
        require(cx, Check::StoredOffset, stored >= *offset, || {
            format!("'{reference}' had {offset:?}, and has {stored:?}")
        });
    }
    Ok(())
}
