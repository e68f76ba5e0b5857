//! The wire format of session messages: a kind byte, then the variant's fields.

use std::num::NonZeroU64;

use bytes::Bytes;
use leveret_bytes::{DataFeature, QueueId};
use leveret_queue::transaction::{Failure, TransactionId};

use super::codec::{ATTACH_BYTES, ITEM_BYTES, Reader, Writer, decode_reason};
use super::{
    Annotations, BatchContent, Claim, FromLeader, Malformed, RefusedPublishes, SettleMode, ToLeader,
};

impl ToLeader {
    /// Appends the message to `out`, in the form of the sender's data `version`. A batch's content is
    /// returned instead of copied, and the caller must send it directly after `out`.
    #[must_use]
    pub fn encode(&self, out: &mut Vec<u8>, version: u16) -> Option<Bytes> {
        if !DataFeature::DistinctForms.is_in(version)
            && let Some(disguised) = self.disguise()
        {
            return disguised.write(out);
        }
        self.write(out)
    }

    fn write(&self, out: &mut Vec<u8>) -> Option<Bytes> {
        let mut writer = Writer(out);
        match self {
            ToLeader::Reattach {
                next,
                last,
                asked,
                claims,
            } => {
                writer.u8(1).u64(*next).u64(*last).u32(*asked);
                writer.count(claims.len());
                for claim in claims {
                    writer.attach(&claim.attach);
                    writer.count(claim.held.len());
                    for seq in &claim.held {
                        writer.u64(*seq);
                    }
                }
            }
            ToLeader::Batch {
                number,
                settles,
                mode,
                content,
            } => {
                let is_unawaited = *mode == SettleMode::Unawaited;
                match content {
                    BatchContent::Step(step) => writer.u8(18).batch(*number, settles).step(step),
                    BatchContent::Annotations(added) => {
                        writer
                            .u8(21)
                            .batch(*number, settles)
                            .u8(is_unawaited.into());
                        writer.u64(added.queue.0).u64(added.seq);
                        return Some(added.encoded.clone());
                    }
                    _ if is_unawaited => _ = writer.u8(20).batch(*number, settles),
                    _ => _ = writer.u8(2).batch(*number, settles),
                }
                return content.publishes().cloned();
            }
            ToLeader::EarlyAcks { acks } => _ = writer.u8(22).settles(acks),
            ToLeader::Attach { request, attach } => {
                writer.u8(3).u64(*request);
                writer.attach(attach);
            }
            ToLeader::Cancel { request, key } => {
                writer.u8(4).u64(*request).u64(*key);
            }
            ToLeader::StopDeliveries { key } => {
                writer.u8(23).u64(*key);
            }
            ToLeader::Release { key } => {
                writer.u8(5).u64(*key);
            }
            ToLeader::Credit { key, bytes } => {
                writer.u8(6).u64(*key).u32(*bytes);
            }
            ToLeader::Get {
                request,
                queue,
                holder: None,
            } => writer.u8(7).get(*request, *queue, None),
            ToLeader::GetOrBacklog {
                request,
                queue,
                key,
            } => writer.u8(7).get(*request, *queue, Some(*key)),
            ToLeader::Get {
                request,
                queue,
                holder: Some(key),
            } => _ = writer.u8(24).u64(*request).u64(queue.0).u64(*key),
            ToLeader::Backlog {
                request,
                queue,
                key,
            } => _ = writer.u8(25).u64(*request).u64(queue.0).u64(*key),
            ToLeader::LeaseProbe { request } => _ = writer.u8(26).u64(*request),
            ToLeader::Purge { request, queue } => {
                writer.u8(8).u64(*request).u64(queue.0);
            }
            ToLeader::Counts {
                request,
                queue,
                touch,
            } => {
                writer.u8(9).u64(*request).u64(queue.0).u8(u8::from(*touch));
            }
            ToLeader::DeadLettered { queue, seq, reason } => {
                writer.u8(10).u64(queue.0).u64(*seq).u8(*reason as u8);
            }
            ToLeader::Grant { key, slots } => {
                writer.u8(11).u64(*key).u32(*slots);
            }
            ToLeader::WindowFull { key } => {
                writer.u8(27).u64(*key);
            }
            ToLeader::ShareWindow { key } => {
                writer.u8(12).u64(*key);
            }
            ToLeader::Delete {
                request,
                queue,
                if_empty,
                if_unused,
            } => {
                writer.u8(13).u64(*request).u64(queue.0);
                writer.u8(u8::from(*if_empty)).u8(u8::from(*if_unused));
            }
            ToLeader::SettleStream { settle } => writer.u8(14).settle(settle),
            ToLeader::StreamQuery {
                request,
                queue,
                query,
            } => writer.u8(15).u64(*request).u64(queue.0).stream_query(query),
            ToLeader::Replayed { key, seqs } => {
                writer.u8(17).u64(*key).u64(seqs.start).u64(seqs.end);
            }
            ToLeader::Outcome { request, batch, id } => {
                writer.u8(19).u64(*request).u64(*batch);
                id.encode(writer.0);
            }
            ToLeader::Deactivated { key } => {
                writer.u8(16).u64(*key);
            }
            ToLeader::Report { queue, key, event } => {
                writer.u8(28).u64(queue.0).u64(*key).event(*event);
            }
        }
        None
    }

    /// Decodes the output of [`ToLeader::encode`].
    ///
    /// # Errors
    /// Returns an error if the kind is unknown, a field is invalid or the lengths do not add up.
    pub fn decode(bytes: &Bytes) -> Result<ToLeader, Malformed> {
        let mut reader = Reader::new(bytes);
        let mode = |is_unawaited| {
            if is_unawaited {
                SettleMode::Unawaited
            } else {
                SettleMode::Prompt
            }
        };
        let msg = match reader.u8()? {
            1 => ToLeader::Reattach {
                next: reader.u64()?,
                last: reader.u64()?,
                asked: reader.u32()?,
                claims: reader.many(ATTACH_BYTES + 4, |reader| {
                    Ok(Claim {
                        attach: reader.attach()?,
                        held: reader.many(8, |t| Ok(t.u64()?))?,
                    })
                })?,
            },
            kind @ (2 | 20) => ToLeader::Batch {
                number: reader.u64()?,
                settles: reader.settles()?,
                mode: mode(kind == 20),
                content: reader.publishes()?,
            },
            3 => ToLeader::Attach {
                request: reader.u64()?,
                attach: Box::new(reader.attach()?),
            },
            4 => ToLeader::Cancel {
                request: reader.u64()?,
                key: reader.u64()?,
            },
            5 => ToLeader::Release { key: reader.u64()? },
            6 => ToLeader::Credit {
                key: reader.u64()?,
                bytes: reader.u32()?,
            },
            7 => match (reader.u64()?, reader.u64()?, reader.flag()?, reader.u64()?) {
                (request, queue, false, _) => ToLeader::Get {
                    request,
                    queue: QueueId(queue),
                    holder: None,
                },
                (request, queue, true, key) => ToLeader::GetOrBacklog {
                    request,
                    queue: QueueId(queue),
                    key,
                },
            },
            8 => ToLeader::Purge {
                request: reader.u64()?,
                queue: QueueId(reader.u64()?),
            },
            9 => ToLeader::Counts {
                request: reader.u64()?,
                queue: QueueId(reader.u64()?),
                touch: reader.flag()?,
            },
            10 => ToLeader::DeadLettered {
                queue: QueueId(reader.u64()?),
                seq: reader.u64()?,
                reason: decode_reason(reader.u8()?).ok_or(Malformed(reader.offset() - 1))?,
            },
            11 => ToLeader::Grant {
                key: reader.u64()?,
                slots: reader.u32()?,
            },
            12 => ToLeader::ShareWindow { key: reader.u64()? },
            13 => ToLeader::Delete {
                request: reader.u64()?,
                queue: QueueId(reader.u64()?),
                if_empty: reader.flag()?,
                if_unused: reader.flag()?,
            },
            14 => ToLeader::SettleStream {
                settle: reader.settle()?,
            },
            15 => ToLeader::StreamQuery {
                request: reader.u64()?,
                queue: QueueId(reader.u64()?),
                query: reader.stream_query()?,
            },
            16 => ToLeader::Deactivated { key: reader.u64()? },
            17 => ToLeader::Replayed {
                key: reader.u64()?,
                seqs: reader.u64()?..reader.u64()?,
            },
            18 => ToLeader::Batch {
                number: reader.u64()?,
                settles: reader.settles()?,
                mode: SettleMode::Prompt,
                content: BatchContent::Step(Box::new(reader.step()?)),
            },
            19 => ToLeader::Outcome {
                request: reader.u64()?,
                batch: reader.u64()?,
                id: TransactionId::decode(&mut reader)?,
            },
            21 => ToLeader::Batch {
                number: reader.u64()?,
                settles: reader.settles()?,
                mode: mode(reader.flag()?),
                content: BatchContent::Annotations(Box::new(Annotations {
                    queue: QueueId(reader.u64()?),
                    seq: reader.u64()?,
                    encoded: reader.tail()?,
                })),
            },
            22 => ToLeader::EarlyAcks {
                acks: reader.settles()?,
            },
            23 => ToLeader::StopDeliveries { key: reader.u64()? },
            24 => ToLeader::Get {
                request: reader.u64()?,
                queue: QueueId(reader.u64()?),
                holder: Some(reader.u64()?),
            },
            25 => ToLeader::Backlog {
                request: reader.u64()?,
                queue: QueueId(reader.u64()?),
                key: reader.u64()?,
            },
            26 => ToLeader::LeaseProbe {
                request: reader.u64()?,
            },
            27 => ToLeader::WindowFull { key: reader.u64()? },
            28 => ToLeader::Report {
                queue: QueueId(reader.u64()?),
                key: reader.u64()?,
                event: reader.event()?,
            },
            _ => return Err(Malformed(0)),
        };
        reader.end(msg.reveal())
    }
}

impl FromLeader {
    /// Appends the message to `out`, in the form of the sender's data `version`.
    pub fn encode(&self, out: &mut Vec<u8>, version: u16) {
        if !DataFeature::DistinctForms.is_in(version)
            && let Some(disguised) = self.disguise()
        {
            return disguised.write(out);
        }
        self.write(out);
    }

    fn write(&self, out: &mut Vec<u8>) {
        let mut writer = Writer(out);
        match self {
            FromLeader::Committed {
                first,
                last,
                refused,
            } => {
                let has_flags = refused.iter().any(|publishes| publishes.is_outcome_unknown);
                writer.u8(if has_flags { 17 } else { 1 });
                writer.u64(*first).u64(*last).count(refused.len());
                for publishes in refused {
                    writer.u64(publishes.batch).count(publishes.ops.len());
                    for op in &publishes.ops {
                        writer.u32(*op);
                    }
                    if has_flags {
                        writer.u8(publishes.is_outcome_unknown.into());
                    }
                }
            }
            FromLeader::Renumbered { key, numbers } => {
                writer.u8(2).u64(*key).count(numbers.len());
                for number in numbers {
                    writer.u64(number.map_or(0, NonZeroU64::get));
                }
            }
            FromLeader::Attached {
                request,
                is_accepted,
                stream_start,
            } => {
                // Sequence numbers start at 1, so 0 encodes `None`.
                writer.u8(3).u64(*request).u8(u8::from(*is_accepted));
                writer.u64(stream_start.unwrap_or(0));
            }
            FromLeader::Deliver { items } => {
                let bytes = items.iter().map(|(_, item)| item.message.encoded_len());
                // Reserve once: growing by doubling would copy the bodies again.
                writer
                    .0
                    .reserve(bytes.sum::<usize>() + (8 + ITEM_BYTES) * items.len() + 8);
                writer.u8(4).count(items.len());
                for (key, item) in items {
                    writer.u64(*key);
                    writer.item(item);
                }
            }
            FromLeader::Cancelled { key } => {
                writer.u8(5).u64(*key);
            }
            FromLeader::Got {
                request,
                item,
                remaining,
            } => writer.u8(6).u64(*request).u8(1).u64(*remaining).item(item),
            FromLeader::Empty { request } => {
                writer.u8(6).u64(*request).u8(0);
            }
            FromLeader::Removed { request, messages } => {
                writer.u8(7).u64(*request).u64(*messages);
            }
            FromLeader::Counts {
                request,
                ready,
                consumers,
            } => {
                writer.u8(8).u64(*request).u64(*ready).u32(*consumers);
            }
            FromLeader::NotLeading => {
                writer.u8(9);
            }
            FromLeader::Ended { request } => {
                writer.u8(10).u64(*request);
            }
            FromLeader::DeliveriesStopped => {
                writer.u8(18);
            }
            FromLeader::Standing { key, standing } => {
                writer.u8(11).u64(*key).standing(*standing);
            }
            FromLeader::SlotsWanted { key } => {
                writer.u8(12).u64(*key);
            }
            FromLeader::SlotsUnused { key, slots } => {
                writer.u8(13).u64(*key).u32(*slots);
            }
            FromLeader::StreamAnswer { request, answer } => {
                writer.u8(14).u64(*request).stream_answer(answer)
            }
            FromLeader::Membership { key, membership } => {
                writer.u8(15).u64(*key).membership(membership)
            }
            FromLeader::Outcome { request, outcome } => {
                let code = outcome.map_or_else(|failure| failure as u8, |()| 0);
                writer.u8(16).u64(*request).u8(code);
            }
        }
    }

    /// Decodes the output of [`FromLeader::encode`].
    ///
    /// # Errors
    /// Returns an error if the kind is unknown, a field is invalid or the lengths do not add up.
    pub fn decode(bytes: &Bytes) -> Result<FromLeader, Malformed> {
        let mut reader = Reader::new(bytes);
        let msg = match reader.u8()? {
            kind @ (1 | 17) => FromLeader::Committed {
                first: reader.u64()?,
                last: reader.u64()?,
                refused: reader.many(12, |reader| {
                    Ok(RefusedPublishes {
                        batch: reader.u64()?,
                        ops: reader.many(4, |reader| Ok(reader.u32()?))?,
                        is_outcome_unknown: kind == 17 && reader.flag()?,
                    })
                })?,
            },
            2 => FromLeader::Renumbered {
                key: reader.u64()?,
                numbers: reader.many(8, |reader| Ok(NonZeroU64::new(reader.u64()?)))?,
            },
            3 => FromLeader::Attached {
                request: reader.u64()?,
                is_accepted: reader.flag()?,
                stream_start: Some(reader.u64()?).filter(|seq| *seq > 0),
            },
            4 => FromLeader::Deliver {
                items: reader.many(8 + ITEM_BYTES, |reader| Ok((reader.u64()?, reader.item()?)))?,
            },
            5 => FromLeader::Cancelled { key: reader.u64()? },
            6 => match (reader.u64()?, reader.flag()?) {
                (request, false) => FromLeader::Empty { request },
                (request, true) => FromLeader::Got {
                    request,
                    remaining: reader.u64()?,
                    item: reader.item()?,
                },
            },
            7 => FromLeader::Removed {
                request: reader.u64()?,
                messages: reader.u64()?,
            },
            8 => FromLeader::Counts {
                request: reader.u64()?,
                ready: reader.u64()?,
                consumers: reader.u32()?,
            },
            9 => FromLeader::NotLeading,
            10 => FromLeader::Ended {
                request: reader.u64()?,
            },
            11 => FromLeader::Standing {
                key: reader.u64()?,
                standing: reader.standing()?,
            },
            12 => FromLeader::SlotsWanted { key: reader.u64()? },
            13 => FromLeader::SlotsUnused {
                key: reader.u64()?,
                slots: reader.u32()?,
            },
            14 => FromLeader::StreamAnswer {
                request: reader.u64()?,
                answer: reader.stream_answer()?,
            },
            15 => FromLeader::Membership {
                key: reader.u64()?,
                membership: reader.membership()?,
            },
            16 => FromLeader::Outcome {
                request: reader.u64()?,
                outcome: match reader.u8()? {
                    0 => Ok(()),
                    code => Err(Failure::from_code(code).ok_or(Malformed(reader.offset() - 1))?),
                },
            },
            18 => FromLeader::DeliveriesStopped,
            _ => return Err(Malformed(0)),
        };
        reader.end(msg.reveal())
    }
}
