//! The answers of a stand-in broker that need no state. The relay and the floor share them.

use crate::error::Result;
use crate::wire::{Cursor, Frame, FrameKind, MethodWriter, Table, WireError, id};

pub const FRAME_MAX_BYTES: usize = 131_072;

/// Appends `connection.start`.
pub fn put_start(out: &mut Vec<u8>) {
    MethodWriter::frame(out, 0, id::CONNECTION_START, |m| {
        m.u8(0)
            .u8(9)
            .table(&Table::new())
            .long(b"PLAIN")
            .long(b"en_US")
    });
}

/// Appends the answer to a method, if it has one.
///
/// # Errors
/// The arguments are truncated.
pub fn answer(
    out: &mut Vec<u8>,
    channel: u16,
    method: u32,
    mut arguments: Cursor<'_>,
) -> Result<()> {
    let plain = match method {
        id::CONNECTION_START_OK => {
            let frame_max = FRAME_MAX_BYTES as u32;
            MethodWriter::frame(out, 0, id::CONNECTION_TUNE, |m| {
                m.u16(2047).u32(frame_max).u16(60)
            });
            return Ok(());
        }
        id::CONNECTION_OPEN => {
            MethodWriter::frame(out, 0, id::CONNECTION_OPEN_OK, |m| m.short(""));
            return Ok(());
        }
        id::CHANNEL_OPEN => {
            MethodWriter::frame(out, channel, id::CHANNEL_OPEN_OK, |m| m.u32(0));
            return Ok(());
        }
        id::QUEUE_DECLARE => {
            arguments.u16()?;
            let name = String::from_utf8_lossy(arguments.short()?).into_owned();
            MethodWriter::frame(out, channel, id::QUEUE_DECLARE_OK, |m| {
                m.short(&name).u32(0).u32(0)
            });
            return Ok(());
        }
        id::QUEUE_DELETE => {
            MethodWriter::frame(out, channel, id::QUEUE_DELETE_OK, |m| m.u32(0));
            return Ok(());
        }
        id::BASIC_CONSUME => {
            arguments.u16()?;
            arguments.short()?;
            let tag = String::from_utf8_lossy(arguments.short()?);
            MethodWriter::frame(out, channel, id::BASIC_CONSUME_OK, |m| m.short(&tag));
            return Ok(());
        }
        id::BASIC_QOS => id::BASIC_QOS_OK,
        id::EXCHANGE_DECLARE => id::EXCHANGE_DECLARE_OK,
        id::EXCHANGE_DELETE => id::EXCHANGE_DELETE_OK,
        id::QUEUE_BIND => id::QUEUE_BIND_OK,
        id::QUEUE_UNBIND => id::QUEUE_UNBIND_OK,
        id::CHANNEL_CLOSE => id::CHANNEL_CLOSE_OK,
        id::CONNECTION_CLOSE => id::CONNECTION_CLOSE_OK,
        id::CONFIRM_SELECT => id::CONFIRM_SELECT_OK,
        _ => return Ok(()),
    };
    MethodWriter::frame(out, channel, plain, |m| m);
    Ok(())
}

/// The bytes that a body lacks after a header frame or a body frame, if it lacked `missing` before.
///
/// # Errors
/// The header is truncated, or the body is too long.
pub fn missing_after(frame: Frame<'_>, missing: u64) -> Result<u64> {
    if frame.kind == FrameKind::Header {
        let mut header = Cursor::new(frame.payload);
        header.u32()?;
        return Ok(header.u64()?);
    }
    let rest = missing.checked_sub(frame.payload.len() as u64);
    Ok(rest.ok_or(WireError::ContentOutOfPlace)?)
}
