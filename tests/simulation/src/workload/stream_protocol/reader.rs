//! A reader with little credit, which stores its offsets.

use std::collections::BTreeMap;

use leveret_stream_codec::internal::{Chunk, ClientFrame, OffsetSpec, Request, ServerFrame};

use super::link::{Link, Result, parse};
use super::{STREAM, require};
use crate::checks::Check;

/// The observations of all subscriptions.
#[derive(Default)]
pub(super) struct Readings {
    /// Each delivery's offset and message, after the lowest offset that its subscription still lacked.
    deliveries: Vec<(u64, u64, String)>,
    /// The last offset that the broker has returned for each reference.
    stored: BTreeMap<String, Option<u64>>,
}

/// Records a chunk for a subscription whose position is `next`, and returns its credit.
pub(super) fn accept(link: &mut Link, chunk: &Chunk<'_>, next: &mut u64) {
    let cx = &link.cx;
    let visited = chunk.for_each_message(0, |offset, body| {
        require(cx, Check::StreamForward, offset >= *next, || {
            format!("{offset} arrives in place of {next}")
        });
        let delivery = (
            std::mem::replace(next, offset + 1),
            offset,
            String::from_utf8_lossy(body).into_owned(),
        );
        cx.workload
            .stream_clients
            .readings
            .borrow_mut()
            .deliveries
            .push(delivery);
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

async fn subscribe(link: &mut Link) -> Result<()> {
    let request = Request::Subscribe {
        subscription: 0,
        stream: STREAM,
        start: OffsetSpec::First,
        credit: 1,
        properties: Vec::new(),
    };
    link.call(request).await.map(drop)
}

pub(super) async fn serve(mut link: Link) -> Result<()> {
    // The last offset of an earlier connection may arrive at any time, so each has its own reference.
    let (cx, mut next) = (&link.cx.clone(), 0);
    let reference = &format!("reader from {} ms", cx.now());
    subscribe(&mut link).await?;
    while link.stays() {
        let until_ms = link.next_action_ms();
        while let Some(frame) = link.receive(until_ms).await? {
            if let ServerFrame::Deliver { chunk, .. } = parse(&frame)? {
                accept(&mut link, &chunk, &mut next);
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
        require(cx, Check::StoredOffset, stored == Some(next), || {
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
    subscribe(&mut link).await?;
    while next <= last {
        if let ServerFrame::Deliver { chunk, .. } = parse(&link.expect("delivery").await?)? {
            accept(&mut link, &chunk, &mut next);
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
        .map(|(_, offset, body)| (offset, body))
        .collect())
}

/// Compares all deliveries with the stream's messages, and reads the stored offsets again.
pub(super) async fn judge(mut link: Link, messages: &BTreeMap<u64, String>) -> Result<()> {
    let cx = &link.cx.clone();
    let readings = &cx.workload.stream_clients.readings;
    for (from, offset, body) in &readings.borrow().deliveries {
        let stored = messages.get(offset);
        require(cx, Check::StreamOffset, stored == Some(body), || {
            format!("{offset} was {body}, and is {stored:?}")
        });
        let skipped = messages.range(from.min(offset)..offset).next();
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
