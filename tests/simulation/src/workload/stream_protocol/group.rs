//! The members of a consumer group. The active one continues after the group's stored offset.

use std::cell::{Cell, RefCell};

use leveret_stream_codec::{ClientFrame, Code, OffsetSpec, Request, ServerFrame};

use super::link::{Link, Result, parse};
use super::{STREAM, reader, require};
use crate::checks::{Check, Faults};
use crate::workload::Context;
use crate::world::NodeIndex;

const NAME: &str = "group";
/// A super stream whose second partition is the stream. Its second member is the active one.
pub(super) const SUPER_STREAM: &str = "protocol-super";

#[derive(Default)]
pub(super) struct Group {
    /// The members subscribe through the super stream.
    pub is_partition: Cell<bool>,
    turns: RefCell<Vec<Turn>>,
}

/// The time from a member's activation to the last frame that it has handled as the active one.
#[derive(Clone, Copy, Debug)]
struct Turn {
    node: NodeIndex,
    joined_ms: u64,
    from_ms: u64,
    until_ms: u64,
}

/// Follows the broker's updates until the client leaves. After the faults, it waits for its turn.
pub(super) async fn serve(mut link: Link) -> Result<()> {
    let (cx, node, joined_ms) = (&link.cx.clone(), link.node, link.cx.now());
    let group = &cx.workload.stream_clients.group;
    let mut properties = vec![("single-active-consumer", "true"), ("name", NAME)];
    properties.extend(
        group
            .is_partition
            .get()
            .then_some(("super-stream", SUPER_STREAM)),
    );
    link.call(Request::Subscribe {
        subscription: 0,
        stream: STREAM,
        start: OffsetSpec::First,
        credit: 1000,
        properties,
    })
    .await?;
    if link.is_final {
        return parse(&link.expect("activation").await?).map(drop);
    }
    let (mut turn, mut next) = (None, 0);
    while link.stays() {
        let Some(frame) = link.receive(cx.now() + 500).await? else {
            continue;
        };
        let earlier: Option<usize> = turn;
        match parse(&frame)? {
            ServerFrame::Deliver { chunk, .. } => {
                require(cx, Check::GroupActive, turn.is_some(), || {
                    format!("a waiting member on node {node} gets {chunk:?}")
                });
                reader::accept(&mut link, &chunk, &mut next, false);
                link.client.send(&ClientFrame::StoreOffset {
                    reference: NAME,
                    stream: STREAM,
                    offset: next - 1,
                });
            }
            ServerFrame::ConsumerUpdate {
                correlation,
                active,
                ..
            } => {
                cx.world.note(format_args!(
                    "the member from {joined_ms} ms on node {node} is active: {active}"
                ));
                turn = active.then(|| group.turns.borrow().len());
                if active {
                    group.turns.borrow_mut().push(Turn {
                        node,
                        joined_ms,
                        from_ms: cx.now(),
                        until_ms: cx.now(),
                    });
                    let stored = link
                        .call(Request::QueryOffset {
                            reference: NAME,
                            stream: STREAM,
                        })
                        .await?;
                    next = stored.map_or(0, |offset| offset + 1);
                } else {
                    cx.world.sleep(cx.skewed(1, 500)).await;
                }
                let start = active.then_some(OffsetSpec::Offset(next));
                link.client.send(&ClientFrame::ConsumerUpdateResponse {
                    correlation,
                    code: Code::OK,
                    start,
                });
            }
            _ => {}
        }
        if let Some(at) = earlier {
            group.turns.borrow_mut()[at].until_ms = cx.now();
        }
    }
    Ok(())
}

/// Checks that no turns overlap, also while other nodes exit, leaders change and the stream moves.
pub(super) fn judge(cx: &Context) {
    let (turns, faults) = (
        cx.workload.stream_clients.group.turns.borrow(),
        Faults::of(&cx.world),
    );
    for (at, later) in turns.iter().enumerate() {
        for earlier in &turns[..at] {
            if [earlier, later]
                .iter()
                .all(|turn| faults.spares(turn.node, turn.joined_ms, later.from_ms))
            {
                require(
                    cx,
                    Check::GroupActive,
                    earlier.until_ms <= later.from_ms,
                    || format!("{earlier:?} and {later:?}"),
                );
            }
        }
    }
}
