//! The wire format of session messages: a kind byte, then the variant's fields.

use bytes::Bytes;

use super::codec::{ATTACH_BYTES, ITEM_BYTES, Reader, Writer, decode_reason};
use super::{Claim, FromLeader, Malformed, ToLeader};

impl ToLeader {
    /// Appends the encoded message to `out`. A batch's entry is returned instead of copied, and the
    /// caller must send it directly after `out`.
    #[must_use]
    pub fn encode(&self, out: &mut Vec<u8>) -> Option<Bytes> {
        let mut writer = Writer(out);
        match self {
            ToLeader::Claim {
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
                entry,
            } => {
                writer.u8(2).u64(*number).count(settles.len());
                for settle in settles {
                    writer.settle(settle);
                }
                return Some(entry.clone());
            }
            ToLeader::Attach { request, attach } => {
                writer.u8(3).u64(*request);
                writer.attach(attach);
            }
            ToLeader::Cancel { request, key } => {
                writer.u8(4).u64(*request).u64(*key);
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
                holder,
            } => {
                writer.u8(7).u64(*request).u64(*queue);
                writer
                    .u8(u8::from(holder.is_some()))
                    .u64(holder.unwrap_or(0));
            }
            ToLeader::Purge { request, queue } => {
                writer.u8(8).u64(*request).u64(*queue);
            }
            ToLeader::Counts {
                request,
                queue,
                touch,
            } => {
                writer.u8(9).u64(*request).u64(*queue).u8(u8::from(*touch));
            }
            ToLeader::DeadLettered { queue, seq, reason } => {
                writer.u8(10).u64(*queue).u64(*seq).u8(*reason as u8);
            }
            ToLeader::Grant { key, places } => {
                writer.u8(11).u64(*key).u32(*places);
            }
            ToLeader::Share { key } => {
                writer.u8(12).u64(*key);
            }
            ToLeader::Delete {
                request,
                queue,
                if_empty,
                if_unused,
            } => {
                writer.u8(13).u64(*request).u64(*queue);
                writer.u8(u8::from(*if_empty)).u8(u8::from(*if_unused));
            }
            ToLeader::Read { settle } => {
                writer.u8(14);
                writer.settle(settle);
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
        let msg = match reader.u8()? {
            1 => ToLeader::Claim {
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
            2 => {
                let number = reader.u64()?;
                let settles = reader.many(22, Reader::settle)?;
                let entry = bytes.slice(reader.offset()..);
                return Ok(ToLeader::Batch {
                    number,
                    settles,
                    entry,
                });
            }
            3 => ToLeader::Attach {
                request: reader.u64()?,
                attach: reader.attach()?,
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
            7 => {
                let (request, queue, held) = (reader.u64()?, reader.u64()?, reader.flag()?);
                let key = reader.u64()?;
                ToLeader::Get {
                    request,
                    queue,
                    holder: held.then_some(key),
                }
            }
            8 => ToLeader::Purge {
                request: reader.u64()?,
                queue: reader.u64()?,
            },
            9 => ToLeader::Counts {
                request: reader.u64()?,
                queue: reader.u64()?,
                touch: reader.flag()?,
            },
            10 => ToLeader::DeadLettered {
                queue: reader.u64()?,
                seq: reader.u64()?,
                reason: decode_reason(reader.u8()?).ok_or(Malformed(reader.offset() - 1))?,
            },
            11 => ToLeader::Grant {
                key: reader.u64()?,
                places: reader.u32()?,
            },
            12 => ToLeader::Share { key: reader.u64()? },
            13 => ToLeader::Delete {
                request: reader.u64()?,
                queue: reader.u64()?,
                if_empty: reader.flag()?,
                if_unused: reader.flag()?,
            },
            14 => ToLeader::Read {
                settle: reader.settle()?,
            },
            _ => return Err(Malformed(0)),
        };
        reader.end(msg)
    }
}

impl FromLeader {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut writer = Writer(out);
        match self {
            FromLeader::Committed {
                first,
                last,
                refused,
            } => {
                writer.u8(1).u64(*first).u64(*last).count(refused.len());
                for (number, ops) in refused {
                    writer.u64(*number).count(ops.len());
                    for op in ops {
                        writer.u32(*op);
                    }
                }
            }
            FromLeader::Claimed { key, numbers } => {
                writer.u8(2).u64(*key).count(numbers.len());
                for number in numbers {
                    writer.u64(*number);
                }
            }
            FromLeader::Attached {
                request,
                done,
                next,
            } => {
                // Sequence numbers start at 1, so 0 encodes `None`.
                writer.u8(3).u64(*request).u8(u8::from(*done));
                writer.u64(next.unwrap_or(0));
            }
            FromLeader::Deliver { items } => {
                let bytes = items.iter().map(|(_, item)| item.message.encoded_len());
                // Reserve once: growing by doubling would copy the bodies again.
                writer
                    .0
                    .reserve(bytes.sum::<usize>() + (8 + ITEM_BYTES) * items.len());
                writer.u8(4).count(items.len());
                for (key, item) in items {
                    writer.u64(*key);
                    writer.item(item);
                }
            }
            FromLeader::Cancelled { key } => {
                writer.u8(5).u64(*key);
            }
            FromLeader::Got { request, got } => {
                writer.u8(6).u64(*request).u8(u8::from(got.is_some()));
                if let Some((item, remaining)) = got {
                    writer.u64(*remaining);
                    writer.item(item);
                }
            }
            FromLeader::Purged { request, messages } => {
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
            FromLeader::Stands { key, standing } => {
                writer.u8(11).u64(*key).standing(*standing);
            }
            FromLeader::Wanted { key } => {
                writer.u8(12).u64(*key);
            }
            FromLeader::Unused { key, places } => {
                writer.u8(13).u64(*key).u32(*places);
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
            1 => FromLeader::Committed {
                first: reader.u64()?,
                last: reader.u64()?,
                refused: reader.many(12, |t| Ok((t.u64()?, t.many(4, |t| Ok(t.u32()?))?)))?,
            },
            2 => FromLeader::Claimed {
                key: reader.u64()?,
                numbers: reader.many(8, |t| Ok(t.u64()?))?,
            },
            3 => FromLeader::Attached {
                request: reader.u64()?,
                done: reader.flag()?,
                next: Some(reader.u64()?).filter(|next| *next > 0),
            },
            4 => FromLeader::Deliver {
                items: reader.many(8 + ITEM_BYTES, |reader| Ok((reader.u64()?, reader.item()?)))?,
            },
            5 => FromLeader::Cancelled { key: reader.u64()? },
            6 => {
                let request = reader.u64()?;
                let got = match reader.flag()? {
                    false => None,
                    true => {
                        let remaining = reader.u64()?;
                        Some((reader.item()?, remaining))
                    }
                };
                FromLeader::Got { request, got }
            }
            7 => FromLeader::Purged {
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
            11 => FromLeader::Stands {
                key: reader.u64()?,
                standing: reader.standing()?,
            },
            12 => FromLeader::Wanted { key: reader.u64()? },
            13 => FromLeader::Unused {
                key: reader.u64()?,
                places: reader.u32()?,
            },
            _ => return Err(Malformed(0)),
        };
        reader.end(msg)
    }
}
