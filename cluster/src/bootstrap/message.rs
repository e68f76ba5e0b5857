//! The encoding of bootstrap messages.
//!
//! ```text
//! name        length u8 | text
//! members     count u8 | of each: node u64, disk_id u64, name
//! ask         nothing
//! answer      1 u8 | disk_id u64 | list, 32       a candidate
//!             2 u8 | disk_id u64 | cluster, 16    it has its place
//!             3 u8 | cluster, 16 | members            a member
//! plan        cluster, 16 | groups u8 | list, 32 | members        answered like an ask
//! join        disk_id u64 | port u16 | name | host, as a name
//! joined      cluster, 16 | groups u8 | node u64 | members | of each: port u16, host as a name
//! standing    node u64 | disk_id u64               answered with u8: 1 forgotten, 0 not that it is known
//! replaced    disk_id u64 | sure u8 | count u8 | of each: port u16, name    answered with nothing
//! command     an operator's, of the node's own form, like its answer
//! admits      nothing                                  answered with nothing, or with why not
//! convert     nothing                                  answered with u8: 1 agreed, 0 still starting; or with why not
//! ```

use leveret_bytes::NodeId;

use super::standalone::Replaced;
use super::{Answer, MEMBERS_MAX, Member, Plan};
use crate::name::{NodeAddress, NodeName};
use crate::raft::codec::{Malformed, Reader};
use crate::wire::hello::ClusterId;

/// Kinds of frames. Never renumber.
pub mod kind {
    /// Asks for a node's bootstrap state.
    pub const ASK: u8 = 1;
    /// Proposes a bootstrap plan.
    pub const PLAN: u8 = 2;
    /// Asks a member to admit the sender.
    pub const JOIN: u8 = 3;
    /// Asks whether the sender was removed from the cluster.
    pub const STANDING: u8 = 4;
    /// Notifies a node that it has a member's name but a different disk.
    pub const REPLACED: u8 = 5;
    /// An operator command, authenticated by the cookie.
    pub const COMMAND: u8 = 6;
    /// Asks whether a node could be admitted now.
    pub const ADMITS: u8 = 7;
    /// Asks a standalone node to become the first member of a cluster.
    pub const CONVERT: u8 = 8;
    /// A [`crate::repair::message::Fetch`].
    pub const FETCH: u8 = 9;
    /// The members that the sender knows. The node defines the bytes.
    pub const ROSTER: u8 = 10;
}

/// A node that asks to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joiner {
    /// The node's disk id.
    pub disk_id: u64,
    /// Its name and where it listens.
    pub address: NodeAddress,
}

/// The reply to a successful join. Joins are idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// The cluster.
    pub cluster: ClusterId,
    /// See [`crate::identity::Identity::queue_groups`].
    pub queue_groups: u8,
    /// The assigned node id.
    pub node: NodeId,
    /// All members, including the new one.
    pub members: Vec<Member>,
    /// Where each of them listens: host and port, in the order of `members`.
    pub places: Vec<(String, u16)>,
}

impl Joined {
    /// The members and their addresses.
    pub fn addresses(&self) -> impl Iterator<Item = (&Member, NodeAddress)> {
        self.members
            .iter()
            .zip(&self.places)
            .map(|(member, place)| {
                let address = NodeAddress {
                    name: member.name.clone(),
                    host: place.0.clone(),
                    port: place.1,
                };
                (member, address)
            })
    }
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    // Valid names are never truncated.
    let text = &text.as_bytes()[..text.len().min(255)];
    out.push(text.len() as u8);
    out.extend_from_slice(text);
}

fn take_text<'a>(reader: &mut Reader<'a>) -> Result<&'a str, Malformed> {
    let length = usize::from(reader.u8("text")?);
    let bytes = reader.bytes(length, "text")?;
    std::str::from_utf8(bytes).map_err(|_| Malformed("text"))
}

fn take_name(reader: &mut Reader<'_>) -> Result<NodeName, Malformed> {
    NodeName::parse(take_text(reader)?).map_err(|_| Malformed("name"))
}

fn take_groups(reader: &mut Reader<'_>) -> Result<u8, Malformed> {
    match reader.u8("groups")? {
        0 => Err(Malformed("groups")),
        groups => Ok(groups),
    }
}

fn put_members(out: &mut Vec<u8>, members: &[Member]) {
    let members = &members[..members.len().min(MEMBERS_MAX)];
    out.push(members.len() as u8);
    for member in members {
        out.extend_from_slice(&member.node.to_le_bytes());
        out.extend_from_slice(&member.disk_id.to_le_bytes());
        put_text(out, member.name.as_str());
    }
}

fn take_members(reader: &mut Reader<'_>) -> Result<Vec<Member>, Malformed> {
    let count = reader.u8("members")?;
    let mut members = Vec::with_capacity(usize::from(count));
    for _ in 0..count {
        members.push(Member {
            node: NodeId(reader.u64("members")?),
            disk_id: reader.u64("members")?,
            name: take_name(reader)?,
        });
    }
    Ok(members)
}

/// Encodes a node's bootstrap state.
pub(crate) fn encode_answer(answer: &Answer) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    match answer {
        Answer::Candidate { disk_id, list } => {
            out.push(1);
            out.extend_from_slice(&disk_id.to_le_bytes());
            out.extend_from_slice(list);
        }
        Answer::Planned { disk_id, cluster } => {
            out.push(2);
            out.extend_from_slice(&disk_id.to_le_bytes());
            out.extend_from_slice(cluster);
        }
        Answer::Member { cluster, members } => {
            out.push(3);
            out.extend_from_slice(cluster);
            put_members(&mut out, members);
        }
    }
    out
}

/// Decodes a node's bootstrap state.
///
/// # Errors
/// The input is malformed.
pub fn decode_answer(bytes: &[u8]) -> Result<Answer, Malformed> {
    let mut reader = Reader::new(bytes);
    let answer = match reader.u8("answer")? {
        1 => Answer::Candidate {
            disk_id: reader.u64("answer")?,
            list: reader.take("answer")?,
        },
        2 => Answer::Planned {
            disk_id: reader.u64("answer")?,
            cluster: reader.take("answer")?,
        },
        3 => Answer::Member {
            cluster: reader.take("answer")?,
            members: take_members(&mut reader)?,
        },
        _ => return Err(Malformed("answer")),
    };
    reader.end("answer")?;
    Ok(answer)
}

/// Encodes a bootstrap plan.
pub(crate) fn encode_plan(plan: &Plan) -> Vec<u8> {
    let mut out = plan.cluster.to_vec();
    out.push(plan.queue_groups);
    out.extend_from_slice(&plan.list);
    put_members(&mut out, &plan.members);
    out
}

/// Decodes a bootstrap plan.
///
/// # Errors
/// The input is malformed.
pub(crate) fn decode_plan(bytes: &[u8]) -> Result<Plan, Malformed> {
    let mut reader = Reader::new(bytes);
    let plan = Plan {
        cluster: reader.take("plan")?,
        queue_groups: take_groups(&mut reader)?,
        list: reader.take("plan")?,
        members: take_members(&mut reader)?,
    };
    reader.end("plan")?;
    Ok(plan)
}

/// Encodes a join request.
pub(crate) fn encode_join(joiner: &Joiner) -> Vec<u8> {
    let mut out = joiner.disk_id.to_le_bytes().to_vec();
    out.extend_from_slice(&joiner.address.port.to_le_bytes());
    put_text(&mut out, joiner.address.name.as_str());
    put_text(&mut out, &joiner.address.host);
    out
}

/// Decodes a join request.
///
/// # Errors
/// The input is malformed.
pub(crate) fn decode_join(bytes: &[u8]) -> Result<Joiner, Malformed> {
    let mut reader = Reader::new(bytes);
    let disk_id = reader.u64("join")?;
    let port = reader.u16("join")?;
    let name = take_name(&mut reader)?;
    let host = take_text(&mut reader)?.to_owned();
    reader.end("join")?;
    if host.is_empty() || !host.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(Malformed("host"));
    }
    let address = NodeAddress { name, host, port };
    Ok(Joiner { disk_id, address })
}

/// Encodes a join reply.
pub fn encode_joined(joined: &Joined) -> Vec<u8> {
    let mut out = joined.cluster.to_vec();
    out.push(joined.queue_groups);
    out.extend_from_slice(&joined.node.to_le_bytes());
    put_members(&mut out, &joined.members);
    // Write one address per member, even if `places` is shorter.
    for at in 0..joined.members.len().min(MEMBERS_MAX) {
        let (host, port) = joined.places.get(at).map_or(("", 0), |(h, p)| (h, *p));
        out.extend_from_slice(&port.to_le_bytes());
        put_text(&mut out, host);
    }
    out
}

/// Encodes a member's query whether it was removed.
pub(crate) fn encode_standing(node: NodeId, disk_id: u64) -> Vec<u8> {
    let mut out = node.to_le_bytes().to_vec();
    out.extend_from_slice(&disk_id.to_le_bytes());
    out
}

/// Decodes a removal query into the sender's node id and disk id.
///
/// # Errors
/// The input is malformed.
pub(crate) fn decode_standing(bytes: &[u8]) -> Result<(NodeId, u64), Malformed> {
    let mut reader = Reader::new(bytes);
    let who = (NodeId(reader.u64("standing")?), reader.u64("standing")?);
    reader.end("standing")?;
    Ok(who)
}

/// Encodes a replacement notice.
pub(crate) fn encode_replaced(notice: &Replaced) -> Vec<u8> {
    let members = &notice.members[..notice.members.len().min(MEMBERS_MAX)];
    let mut out = notice.disk_id.to_le_bytes().to_vec();
    out.extend_from_slice(&[u8::from(notice.sure), members.len() as u8]);
    for address in members {
        out.extend_from_slice(&address.port.to_le_bytes());
        put_text(&mut out, address.name.as_str());
    }
    out
}

/// Decodes a replacement notice.
///
/// # Errors
/// The input is malformed.
pub(crate) fn decode_replaced(bytes: &[u8]) -> Result<Replaced, Malformed> {
    let mut reader = Reader::new(bytes);
    let disk_id = reader.u64("replaced")?;
    let sure = reader.u8("replaced")? != 0;
    let count = reader.u8("replaced")?;
    if count == 0 {
        return Err(Malformed("replaced"));
    }
    let mut members = Vec::with_capacity(usize::from(count));
    for _ in 0..count {
        let port = reader.u16("replaced")?;
        let name = take_name(&mut reader)?;
        let address = NodeAddress::parse(name.as_str(), port);
        members.push(address.map_err(|_| Malformed("replaced"))?);
    }
    reader.end("replaced")?;
    Ok(Replaced {
        disk_id,
        sure,
        members,
    })
}

/// Decodes a join reply.
///
/// # Errors
/// The input is malformed.
pub fn decode_joined(bytes: &[u8]) -> Result<Joined, Malformed> {
    let mut reader = Reader::new(bytes);
    let mut joined = Joined {
        cluster: reader.take("joined")?,
        queue_groups: take_groups(&mut reader)?,
        node: NodeId(reader.u64("joined")?),
        members: take_members(&mut reader)?,
        places: Vec::new(),
    };
    for _ in 0..joined.members.len() {
        let port = reader.u16("joined")?;
        joined
            .places
            .push((take_text(&mut reader)?.to_owned(), port));
    }
    reader.end("joined")?;
    if joined.cluster == [0; 16] || joined.node == NodeId(0) {
        return Err(Malformed("joined"));
    }
    Ok(joined)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> NodeName {
        NodeName::parse(text).expect("a name")
    }

    #[test]
    fn messages_round_trip() {
        let members = vec![
            Member {
                node: NodeId(1),
                name: name("a@h"),
                disk_id: 5,
            },
            Member {
                node: NodeId(2),
                name: name(&format!("b@{}", "h".repeat(253))),
                disk_id: u64::MAX,
            },
        ];
        let cluster = [3; 16];
        let answers = [
            Answer::Candidate {
                disk_id: 1,
                list: [9; 32],
            },
            Answer::Planned {
                disk_id: 2,
                cluster,
            },
            Answer::Member {
                cluster,
                members: members.clone(),
            },
        ];
        for answer in answers {
            let bytes = encode_answer(&answer);
            assert_eq!(decode_answer(&bytes), Ok(answer));
            for cut in 0..bytes.len() {
                assert!(decode_answer(&bytes[..cut]).is_err());
            }
        }
        let plan = Plan {
            cluster,
            queue_groups: 3,
            list: [4; 32],
            members: members.clone(),
        };
        assert_eq!(decode_plan(&encode_plan(&plan)), Ok(plan));
        let address = NodeAddress::parse("c@[::1]:77", 1).expect("an address");
        let joiner = Joiner {
            disk_id: 8,
            address,
        };
        assert_eq!(decode_join(&encode_join(&joiner)), Ok(joiner));
        let joined = Joined {
            cluster,
            queue_groups: 3,
            node: NodeId(3),
            members,
            places: vec![("h".to_owned(), 7), ("::1".to_owned(), 25672)],
        };
        let (_, address) = joined.addresses().nth(1).expect("two");
        assert_eq!((address.host.as_str(), address.port), ("::1", 25672));
        let notice = Replaced {
            disk_id: 9,
            sure: true,
            members: vec![
                NodeAddress::parse("a@[::1]:77", 1).expect("an address"),
                NodeAddress::parse("b@h", 25672).expect("an address"),
            ],
        };
        let bytes = encode_replaced(&notice);
        assert_eq!(decode_replaced(&bytes), Ok(notice));
        for cut in 0..bytes.len() {
            assert!(decode_replaced(&bytes[..cut]).is_err());
        }
        assert_eq!(
            decode_standing(&encode_standing(NodeId(4), 9)),
            Ok((NodeId(4), 9))
        );
        assert!(decode_standing(&[0; 15]).is_err());
        assert_eq!(decode_joined(&encode_joined(&joined)), Ok(joined));
    }
}
