//! The checks and the samples that the fuzz target and the tests share.

use crate::format::{FormatError, MessageRecord, Note, Reader, Record};

const FILE_HEADER_BYTES: usize = 12;

/// Valid inputs of [`check`].
pub fn samples() -> Vec<Vec<u8>> {
    vec![
        include_bytes!("../fixtures/version-1.backup").to_vec(),
        include_bytes!("../fixtures/version-2.backup").to_vec(),
    ]
}

/// Corrects the checksums of the complete records, so that changed fields reach the later checks.
fn seal(file: &mut [u8]) -> Option<()> {
    let (mut rest, mut running) = (file.get_mut(FILE_HEADER_BYTES..)?, 0);
    while let Some((header, after)) = rest.split_first_chunk_mut::<9>() {
        let (fields, checksum) = header.split_at_mut(5);
        checksum.copy_from_slice(&crc32c::crc32c(fields).to_le_bytes());
        let length = u32::from_le_bytes(*fields.last_chunk()?);
        let (payload, after) = after.split_at_mut_checked(length as usize)?;
        running = crc32c::crc32c_append(crc32c::crc32c_append(running, fields), payload);
        let (checksum, after) = after.split_first_chunk_mut()?;
        *checksum = running.to_le_bytes();
        rest = after;
    }
    Some(())
}

fn read(file: &[u8]) -> Result<(), FormatError> {
    let mut reader = Reader::new(file)?;
    let mut missing = Vec::new();
    while let Some(record) = reader.next()? {
        match record {
            Record::Definition(_) => {}
            Record::Queue(queue) => missing.push(queue.messages),
            Record::Note(_, note) => assert_eq!(Note::decode(&note.encode()), Some(note)),
            Record::Message(message) => {
                for place in &message.places {
                    missing[place.queue as usize] -= 1;
                }
                let mut written = Vec::new();
                message.encode_head(&mut written);
                written.extend_from_slice(message.body);
                assert_eq!(MessageRecord::decode(&written), Some(message));
            }
        }
    }
    assert!(missing.iter().all(|count| *count == 0));
    assert_eq!(reader.length(), file.len() as u64);
    Ok(())
}

/// Panics unless the file is refused, or has exactly the messages that its queues announce.
pub fn check(file: &[u8]) {
    let mut sealed = file.to_vec();
    seal(&mut sealed);
    let _ = read(&sealed);
    assert!(sealed == file || read(file).is_err());
}

#[test]
fn samples_are_valid_and_each_changed_byte_is_handled() {
    for sample in samples() {
        read(&sample).unwrap();
        check(&sample);
        for at in 0..sample.len() {
            let mut changed = sample.clone();
            changed[at] ^= 1 << (at % 8);
            check(&changed);
        }
    }
}
