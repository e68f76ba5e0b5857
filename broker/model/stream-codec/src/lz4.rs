//! Reads LZ4's frame format.
//!
//! The library's reader of frames clears a buffer of the declared block size for each frame. That is
//! 4 MiB for every batch of RabbitMQ's Go client. This reader sizes the output by the content.

use lz4_flex::block::decompress_into_with_dict;
use twox_hash::XxHash32;

const MAGIC: [u8; 4] = 0x184D_2204_u32.to_le_bytes();
/// The bits of the flags that hold the version, a reserved bit and the use of a dictionary.
const FIXED_FLAGS: u8 = 0b1100_0011;
const VERSION_1: u8 = 0b0100_0000;
const INDEPENDENT_BLOCKS: u8 = 1 << 5;
const BLOCK_CHECKSUMS: u8 = 1 << 4;
const CONTENT_SIZE: u8 = 1 << 3;
const CONTENT_CHECKSUM: u8 = 1 << 2;
/// The bit of a block's size that marks an uncompressed block.
const UNCOMPRESSED: u32 = 1 << 31;
/// One byte of a block stands for at most this many bytes.
const RATIO_MAX: usize = 255;

fn take_u32(input: &mut &[u8]) -> Option<u32> {
    Some(u32::from_le_bytes(input.split_off(..4)?.try_into().ok()?))
}

/// Fills the empty `out` with the content of all frames. Returns `None` if they are damaged, or
/// have more than `limit` bytes.
pub(crate) fn decompress(mut input: &[u8], limit: usize, out: &mut Vec<u8>) -> Option<()> {
    // `out` only grows until the end, so no byte is cleared twice.
    let mut length = 0;
    while !input.is_empty() {
        length = read_frame(&mut input, length, limit, out)?;
    }
    out.truncate(length);
    Some(())
}

/// Writes one frame's content at `start`, and returns its end.
fn read_frame(input: &mut &[u8], start: usize, limit: usize, out: &mut Vec<u8>) -> Option<usize> {
    *input = input.strip_prefix(&MAGIC)?;
    let &[flags, block_code] = input.first_chunk()?;
    let header = input.split_off(..if flags & CONTENT_SIZE == 0 { 2 } else { 10 })?;
    let header_checksum = XxHash32::oneshot(0, header).to_le_bytes()[1];
    if flags & FIXED_FLAGS != VERSION_1
        || !matches!(block_code, 0x40 | 0x50 | 0x60 | 0x70)
        || input.split_off_first() != Some(&header_checksum)
    {
        return None;
    }
    let block_bytes_max = 256 << (block_code >> 3);
    let mut end = start;
    while let size @ 1.. = take_u32(input)? {
        let block = input.split_off(..(size & !UNCOMPRESSED) as usize)?;
        if flags & BLOCK_CHECKSUMS != 0 && take_u32(input)? != XxHash32::oneshot(0, block) {
            return None;
        }
        let space = block.len().saturating_mul(RATIO_MAX);
        let space = space.min(block_bytes_max).min(limit - end);
        out.resize(out.len().max(end + space), 0);
        let (earlier, target) = out[..end + space].split_at_mut(end);
        end += if size & UNCOMPRESSED != 0 {
            target.get_mut(..block.len())?.copy_from_slice(block);
            block.len()
        } else if flags & INDEPENDENT_BLOCKS != 0 {
            decompress_into_with_dict(block, target, &[]).ok()?
        } else {
            decompress_into_with_dict(block, target, &earlier[start..]).ok()?
        };
    }
    let content = &out[start..end];
    let has_size = flags & CONTENT_SIZE == 0 || header[2..] == (content.len() as u64).to_le_bytes();
    let is_intact =
        flags & CONTENT_CHECKSUM == 0 || take_u32(input)? == XxHash32::oneshot(0, content);
    (has_size && is_intact).then_some(end)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};

    use super::*;

    fn frame(info: FrameInfo, content: &[u8]) -> Vec<u8> {
        let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
        encoder.write_all(content).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn memory_follows_the_content_and_not_the_declared_sizes() {
        let packed = frame(FrameInfo::new().block_size(BlockSize::Max4MB), &[7; 1000]);
        let mut out = Vec::new();
        assert_eq!(decompress(&packed, 64 << 20, &mut out), Some(()));
        assert_eq!(out, [7; 1000]);
        assert!(out.capacity() < 16 << 10, "{} bytes", out.capacity());
    }

    #[test]
    fn every_option_of_a_frame_is_read_and_checked() {
        let mut noise = 1_u32;
        let content = Vec::from_iter((0..200_000_u32).map(|at| {
            noise = noise.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (if at < 70_000 { noise >> 24 } else { at % 999 }) as u8
        }));
        for options in 0..16 {
            let modes = [BlockMode::Independent, BlockMode::Linked];
            let info = FrameInfo::new()
                .block_size(BlockSize::Max64KB)
                .block_mode(modes[options & 1])
                .block_checksums(options & 2 != 0)
                .content_checksum(options & 4 != 0)
                .content_size((options & 8 != 0).then_some(content.len() as u64));
            let mut packed = frame(info, &content).repeat(2);
            let read = |packed: &[u8], limit| {
                let mut out = Vec::new();
                decompress(packed, limit, &mut out).map(|()| out)
            };
            assert!(read(&packed, 400_000) == Some(content.repeat(2)));
            assert!(read(&packed, 399_999).is_none());
            assert!(read(&packed[..packed.len() - 1], 400_000).is_none());
            packed[100] ^= 1;
            assert_eq!(read(&packed, 400_000).is_none(), options & 6 != 0);
        }
    }
}
