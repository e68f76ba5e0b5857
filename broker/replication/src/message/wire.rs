//! The wire format of session messages: a kind byte, then the variant's fields.

use bytes::Bytes;

use super::codec::{ATTACH, ITEM, Put, Take, reason};
use super::{Claim, FromLeader, Malformed, ToLeader};

impl ToLeader {
    /// Appends the encoded message to `out`. A batch's entry is returned instead of copied, and the
    /// caller must send it directly after `out`.
    #[must_use]
    pub fn encode(&self, out: &mut Vec<u8>) -> Option<Bytes> {
        let mut put = Put(out);
        match self {
            ToLeader::Claim {
                next,
                last,
                asked,
                claims,
            } => {
                put.u8(1).u64(*next).u64(*last).u32(*asked);
                put.count(claims.len());
                for claim in claims {
                    put.attach(&claim.attach);
                    put.count(claim.held.len());
                    for seq in &claim.held {
                        put.u64(*seq);
                    }
                }
            }
            ToLeader::Batch {
                number,
                settles,
                entry,
            } => {
                put.u8(2).u64(*number).count(settles.len());
                for settle in settles {
                    put.settle(settle);
                }
                return Some(entry.clone());
            }
            ToLeader::Attach { request, attach } => {
                put.u8(3).u64(*request);
                put.attach(attach);
            }
            ToLeader::Cancel { request, key } => {
                put.u8(4).u64(*request).u64(*key);
            }
            ToLeader::Release { key } => {
                put.u8(5).u64(*key);
            }
            ToLeader::Credit { key, bytes } => {
                put.u8(6).u64(*key).u32(*bytes);
            }
            ToLeader::Get {
                request,
                queue,
                holder,
            } => {
                put.u8(7).u64(*request).u64(*queue);
                put.u8(u8::from(holder.is_some())).u64(holder.unwrap_or(0));
            }
            ToLeader::Purge { request, queue } => {
                put.u8(8).u64(*request).u64(*queue);
            }
            ToLeader::Counts {
                request,
                queue,
                touch,
            } => {
                put.u8(9).u64(*request).u64(*queue).u8(u8::from(*touch));
            }
            ToLeader::DeadLettered { queue, seq, reason } => {
                put.u8(10).u64(*queue).u64(*seq).u8(*reason as u8);
            }
            ToLeader::Grant { key, places } => {
                put.u8(11).u64(*key).u32(*places);
            }
            ToLeader::Share { key } => {
                put.u8(12).u64(*key);
            }
            ToLeader::Delete {
                request,
                queue,
                if_empty,
                if_unused,
            } => {
                put.u8(13).u64(*request).u64(*queue);
                put.u8(u8::from(*if_empty)).u8(u8::from(*if_unused));
            }
            ToLeader::Read { settle } => {
                put.u8(14);
                put.settle(settle);
            }
        }
        None
    }

    /// Decodes the output of [`ToLeader::encode`].
    ///
    /// # Errors
    /// Returns an error if the kind is unknown, a field is invalid or the lengths do not add up.
    pub fn decode(bytes: &Bytes) -> Result<ToLeader, Malformed> {
        let mut take = Take {
            bytes,
            at: 0,
            entry: None,
        };
        let up = match take.u8()? {
            1 => ToLeader::Claim {
                next: take.u64()?,
                last: take.u64()?,
                asked: take.u32()?,
                claims: take.many(ATTACH + 4, |take| {
                    Ok(Claim {
                        attach: take.attach()?,
                        held: take.many(8, Take::u64)?,
                    })
                })?,
            },
            2 => {
                let number = take.u64()?;
                let settles = take.many(22, Take::settle)?;
                let entry = bytes.slice(take.at..);
                return Ok(ToLeader::Batch {
                    number,
                    settles,
                    entry,
                });
            }
            3 => ToLeader::Attach {
                request: take.u64()?,
                attach: take.attach()?,
            },
            4 => ToLeader::Cancel {
                request: take.u64()?,
                key: take.u64()?,
            },
            5 => ToLeader::Release { key: take.u64()? },
            6 => ToLeader::Credit {
                key: take.u64()?,
                bytes: take.u32()?,
            },
            7 => {
                let (request, queue, held) = (take.u64()?, take.u64()?, take.flag()?);
                let key = take.u64()?;
                ToLeader::Get {
                    request,
                    queue,
                    holder: held.then_some(key),
                }
            }
            8 => ToLeader::Purge {
                request: take.u64()?,
                queue: take.u64()?,
            },
            9 => ToLeader::Counts {
                request: take.u64()?,
                queue: take.u64()?,
                touch: take.flag()?,
            },
            10 => ToLeader::DeadLettered {
                queue: take.u64()?,
                seq: take.u64()?,
                reason: reason(take.u8()?).ok_or(Malformed(take.at - 1))?,
            },
            11 => ToLeader::Grant {
                key: take.u64()?,
                places: take.u32()?,
            },
            12 => ToLeader::Share { key: take.u64()? },
            13 => ToLeader::Delete {
                request: take.u64()?,
                queue: take.u64()?,
                if_empty: take.flag()?,
                if_unused: take.flag()?,
            },
            14 => ToLeader::Read {
                settle: take.settle()?,
            },
            _ => return Err(Malformed(0)),
        };
        take.end(up)
    }
}

impl FromLeader {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut put = Put(out);
        match self {
            FromLeader::Committed {
                first,
                last,
                refused,
            } => {
                put.u8(1).u64(*first).u64(*last).count(refused.len());
                for (number, ops) in refused {
                    put.u64(*number).count(ops.len());
                    for op in ops {
                        put.u32(*op);
                    }
                }
            }
            FromLeader::Claimed { key, numbers } => {
                put.u8(2).u64(*key).count(numbers.len());
                for number in numbers {
                    put.u64(*number);
                }
            }
            FromLeader::Attached {
                request,
                done,
                next,
            } => {
                // Sequence numbers start at 1, so 0 encodes `None`.
                put.u8(3).u64(*request).u8(u8::from(*done));
                put.u64(next.unwrap_or(0));
            }
            FromLeader::Deliver { items } => {
                let bytes = items.iter().map(|(_, item)| item.message.encoded_len());
                // Reserve once: growing by doubling would copy the bodies again.
                put.0
                    .reserve(bytes.sum::<usize>() + (8 + ITEM) * items.len());
                put.u8(4).count(items.len());
                for (key, item) in items {
                    put.u64(*key);
                    put.item(item);
                }
            }
            FromLeader::Cancelled { key } => {
                put.u8(5).u64(*key);
            }
            FromLeader::Got { request, got } => {
                put.u8(6).u64(*request).u8(u8::from(got.is_some()));
                if let Some((item, behind)) = got {
                    put.u64(*behind);
                    put.item(item);
                }
            }
            FromLeader::Purged { request, messages } => {
                put.u8(7).u64(*request).u64(*messages);
            }
            FromLeader::Counts {
                request,
                ready,
                consumers,
            } => {
                put.u8(8).u64(*request).u64(*ready).u32(*consumers);
            }
            FromLeader::NotLeading => {
                put.u8(9);
            }
            FromLeader::Ended { request } => {
                put.u8(10).u64(*request);
            }
            FromLeader::Stands { key, standing } => {
                put.u8(11).u64(*key).standing(*standing);
            }
            FromLeader::Wanted { key } => {
                put.u8(12).u64(*key);
            }
            FromLeader::Unused { key, places } => {
                put.u8(13).u64(*key).u32(*places);
            }
        }
    }

    /// Decodes the output of [`FromLeader::encode`].
    ///
    /// # Errors
    /// Returns an error if the kind is unknown, a field is invalid or the lengths do not add up.
    pub fn decode(bytes: &Bytes) -> Result<FromLeader, Malformed> {
        let mut take = Take {
            bytes,
            at: 0,
            entry: None,
        };
        let down = match take.u8()? {
            1 => FromLeader::Committed {
                first: take.u64()?,
                last: take.u64()?,
                refused: take.many(12, |t| Ok((t.u64()?, t.many(4, Take::u32)?)))?,
            },
            2 => FromLeader::Claimed {
                key: take.u64()?,
                numbers: take.many(8, Take::u64)?,
            },
            3 => FromLeader::Attached {
                request: take.u64()?,
                done: take.flag()?,
                next: Some(take.u64()?).filter(|next| *next > 0),
            },
            4 => FromLeader::Deliver {
                items: take.many(8 + ITEM, |take| Ok((take.u64()?, take.item()?)))?,
            },
            5 => FromLeader::Cancelled { key: take.u64()? },
            6 => {
                let request = take.u64()?;
                let got = match take.flag()? {
                    false => None,
                    true => {
                        let behind = take.u64()?;
                        Some((take.item()?, behind))
                    }
                };
                FromLeader::Got { request, got }
            }
            7 => FromLeader::Purged {
                request: take.u64()?,
                messages: take.u64()?,
            },
            8 => FromLeader::Counts {
                request: take.u64()?,
                ready: take.u64()?,
                consumers: take.u32()?,
            },
            9 => FromLeader::NotLeading,
            10 => FromLeader::Ended {
                request: take.u64()?,
            },
            11 => FromLeader::Stands {
                key: take.u64()?,
                standing: take.standing()?,
            },
            12 => FromLeader::Wanted { key: take.u64()? },
            13 => FromLeader::Unused {
                key: take.u64()?,
                places: take.u32()?,
            },
            _ => return Err(Malformed(0)),
        };
        take.end(down)
    }
}
