//! Parses the packets that a client sends (chapter 3). They borrow from the input, and nothing is
//! allocated by a length that the client claims.

pub(crate) mod properties;
pub(crate) mod wire;

use self::properties::Properties;
use self::wire::Reader;
use crate::failure::Reason::{self, Malformed, ProtocolError};
use crate::failure::{Failure, ensure};

// The first byte of each packet.
pub(crate) const CONNECT: u8 = 0x10;
pub(crate) const CONNACK: u8 = 0x20;
pub(crate) const PUBLISH: u8 = 0x30;
pub(crate) const PUBACK: u8 = 0x40;
pub(crate) const PUBREC: u8 = 0x50;
pub(crate) const PUBREL: u8 = 0x62;
pub(crate) const PUBCOMP: u8 = 0x70;
const SUBSCRIBE: u8 = 0x82;
pub(crate) const SUBACK: u8 = 0x90;
const UNSUBSCRIBE: u8 = 0xa2;
pub(crate) const UNSUBACK: u8 = 0xb0;
const PINGREQ: u8 = 0xc0;
pub(crate) const PINGRESP: u8 = 0xd0;
pub(crate) const DISCONNECT: u8 = 0xe0;
const AUTH: u8 = 0xf0;

/// The flag of a PUBLISH that may have been sent before.
pub(crate) const DUP: u8 = 0x08;
/// Limit on the topic filters of one packet, and of one session.
pub(crate) const FILTERS_MAX: usize = 10_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Version {
    V31,
    #[default]
    V311,
    V5,
}

/// A PUBLISH, or the will of a CONNECT.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Publish<'a> {
    pub topic: &'a str,
    pub qos: u8,
    pub retain: bool,
    pub id: u16,
    pub properties: Properties<'a>,
    pub payload: &'a [u8],
}

/// A CONNECT. It has no `Debug`, because it holds a password.
pub(crate) struct Connect<'a> {
    /// The client is another broker, which Mosquitto marks in the protocol level.
    pub is_bridge: bool,
    pub is_clean: bool,
    pub keep_alive_s: u16,
    pub properties: Properties<'a>,
    pub client_id: &'a str,
    pub will: Option<Publish<'a>>,
    pub user: Option<&'a str>,
    pub password: Option<&'a [u8]>,
}

/// The options of a subscription (section 3.8.3.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Options {
    pub qos: u8,
    pub no_local: bool,
    pub retain_as_published: bool,
    pub retain_handling: u8,
    /// The subscription identifier, or 0.
    pub id: u32,
}

/// A packet after the CONNECT.
#[derive(Debug)]
pub(crate) enum Packet<'a> {
    Publish(Publish<'a>),
    /// PUBACK, PUBREC, PUBREL or PUBCOMP.
    Ack {
        kind: u8,
        id: u16,
        is_error: bool,
    },
    Subscribe(u16, Vec<(&'a str, Options)>),
    Unsubscribe(u16, Vec<&'a str>),
    Ping,
    Disconnect {
        drops_will: bool,
        expiry_s: Option<u32>,
    },
}

#[inline]
fn read_properties<'a>(
    reader: &mut Reader<'a>,
    version: Version,
    allowed: u64,
) -> Result<Properties<'a>, Failure> {
    if version != Version::V5 {
        return Ok(Properties::default());
    }
    let length = reader.varint()?;
    Properties::validate(reader.take(length)?, allowed)
}

/// Reads a reason code and properties, which are both optional.
#[inline]
fn read_reason<'a>(
    reader: &mut Reader<'a>,
    version: Version,
    allowed: u64,
) -> Result<(u8, Properties<'a>), Failure> {
    match reader.0.len() {
        1 if version == Version::V5 => Ok((reader.u8()?, Properties::default())),
        2.. if version == Version::V5 => {
            Ok((reader.u8()?, read_properties(reader, version, allowed)?))
        }
        _ => Ok((0, Properties::default())),
    }
}

fn read_filters<'a, T>(
    reader: &mut Reader<'a>,
    read: impl Fn(&mut Reader<'a>) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    ensure(
        !reader.0.is_empty(),
        ProtocolError,
        "the packet has no topic filter",
    )?;
    let mut filters = Vec::new();
    while !reader.0.is_empty() {
        ensure(
            filters.len() < FILTERS_MAX,
            Reason::QuotaExceeded,
            "the packet has too many topic filters",
        )?;
        filters.push(read(reader)?);
    }
    Ok(filters)
}

fn read_options(reader: &mut Reader<'_>, version: Version, id: u32) -> Result<Options, Failure> {
    let (bits, reserved) = (
        reader.u8()?,
        if version == Version::V5 { 0xc0 } else { 0xfc },
    );
    let (qos, retain_handling) = (bits & 3, bits >> 4);
    ensure(
        bits & reserved == 0 && qos < 3 && retain_handling < 3,
        Malformed,
        "invalid subscription options",
    )?;
    Ok(Options {
        qos,
        no_local: bits & 4 != 0,
        retain_as_published: bits & 8 != 0,
        retain_handling,
        id,
    })
}

impl<'a> Connect<'a> {
    /// Sets `version` as soon as it is known, because the form of a refusal depends on it.
    pub fn parse(body: &'a [u8], version: &mut Version) -> Result<Connect<'a>, Failure> {
        let reader = &mut Reader(body);
        let (name, level) = (reader.text()?, reader.u8()?);
        *version = match (name, level) {
            ("MQIsdp", 3 | 0x83) => Version::V31,
            ("MQTT", 4 | 0x84) => Version::V311,
            ("MQTT", 5) => Version::V5,
            ("MQTT" | "MQIsdp", _) => {
                return Err(
                    Reason::UnsupportedVersion.because(format!("unknown protocol level {level}"))
                );
            }
            _ => return Err(Malformed.because("the protocol is not MQTT")),
        };
        let (version, flags) = (*version, reader.u8()?);
        let [
            is_reserved,
            is_clean,
            has_will,
            retain,
            has_password,
            has_user,
        ] = [0, 1, 2, 5, 6, 7].map(|bit| flags >> bit & 1 == 1);
        let qos = flags >> 3 & 3;
        // Some clients set the QoS or the retain flag of a will that they do not have.
        let is_valid =
            !is_reserved && qos < 3 && (has_user || !has_password || version == Version::V5);
        ensure(is_valid, Malformed, "invalid connect flags")?;
        let connect = Connect {
            is_bridge: level > 0x80,
            is_clean,
            keep_alive_s: reader.u16()?,
            properties: read_properties(reader, version, properties::OF_CONNECT)?,
            client_id: reader.text()?,
            will: if !has_will {
                None
            } else {
                Some(Publish {
                    properties: read_properties(reader, version, properties::OF_WILL)?,
                    topic: reader.text()?,
                    payload: reader.binary()?,
                    qos,
                    retain,
                    id: 0,
                })
            },
            user: has_user.then(|| reader.text()).transpose()?,
            password: has_password.then(|| reader.binary()).transpose()?,
        };
        ensure(reader.0.is_empty(), Malformed, "the packet has extra bytes").map(|()| connect)
    }
}

impl<'a> Packet<'a> {
    #[inline]
    pub fn parse(first: u8, body: &'a [u8], version: Version) -> Result<Packet<'a>, Failure> {
        let reader = &mut Reader(body);
        // Version 3.1 sets DUP in any packet that it repeats.
        let kind = if version == Version::V31 {
            first & !DUP
        } else {
            first
        };
        // The counters of small version 3 clients start at 0 or wrap to it.
        let allows_zero = version != Version::V5;
        let packet = match kind {
            PUBLISH..PUBACK => {
                let qos = kind >> 1 & 3;
                // DUP is ignored, also with QoS 0, where some clients set it.
                ensure(qos < 3, Malformed, "invalid publish flags")?;
                Packet::Publish(Publish {
                    topic: reader.text()?,
                    id: if qos > 0 {
                        reader.packet_id(allows_zero)?
                    } else {
                        0
                    },
                    properties: read_properties(reader, version, properties::OF_PUBLISH)?,
                    payload: std::mem::take(&mut reader.0),
                    qos,
                    retain: kind & 1 == 1,
                })
            }
            PUBACK | PUBREC | PUBREL | PUBCOMP => Packet::Ack {
                kind,
                id: reader.packet_id(allows_zero)?,
                is_error: read_reason(reader, version, properties::OF_ACK)?.0 >= 0x80,
            },
            SUBSCRIBE => {
                let packet_id = reader.packet_id(allows_zero)?;
                let list = read_properties(reader, version, properties::OF_SUBSCRIBE)?;
                let id = list.number(properties::SUBSCRIPTION_ID).unwrap_or(0);
                Packet::Subscribe(
                    packet_id,
                    read_filters(reader, |it| {
                        Ok((it.text()?, read_options(it, version, id)?))
                    })?,
                )
            }
            UNSUBSCRIBE => {
                let packet_id = reader.packet_id(allows_zero)?;
                read_properties(reader, version, properties::OF_ANY)?;
                Packet::Unsubscribe(packet_id, read_filters(reader, Reader::text)?)
            }
            PINGREQ => Packet::Ping,
            DISCONNECT => {
                let (reason, list) = read_reason(reader, version, properties::OF_DISCONNECT)?;
                Packet::Disconnect {
                    drops_will: reason == 0,
                    expiry_s: list.number(properties::SESSION_EXPIRY),
                }
            }
            CONNECT | CONNACK | SUBACK | UNSUBACK | PINGRESP | AUTH => {
                return Err(
                    ProtocolError.because(format!("unexpected packet of type {}", kind >> 4))
                );
            }
            _ => return Err(Malformed.because(format!("invalid first byte {first:#04x}"))),
        };
        ensure(reader.0.is_empty(), Malformed, "the packet has extra bytes").map(|()| packet)
    }
}
