//! The checks and the samples that the fuzz target and the tests share.

use leveret_amqp_codec::PropertiesRef;

use crate::destination::Destination;
use crate::error::Result;
use crate::frame::{Frame, Version, padding};
use crate::headers;

/// The largest frame. It is small, so that short inputs exceed it.
pub(crate) const LIMIT: usize = 200;

/// Parses `input` as it arrives in reads of `step` bytes. Also returns whether it was refused.
pub(crate) fn frames(input: &[u8], version: Version, step: usize) -> (Vec<Frame>, bool) {
    let (mut all, mut kept, mut incoming) = (Vec::new(), Vec::new(), None::<Frame>);
    let fed = input.chunks(step).try_for_each(|read| -> Result {
        kept.extend_from_slice(read);
        while !kept.is_empty() {
            if let Some(frame) = &mut incoming {
                let (used, is_complete) = frame.read_body(&kept)?;
                assert!(frame.body.len() <= LIMIT);
                kept.drain(..used);
                all.extend(incoming.take_if(|_| is_complete));
                continue;
            }
            kept.drain(..padding(&kept));
            let Some((frame, size)) = Frame::parse_head(&kept, version, LIMIT)? else {
                break;
            };
            kept.drain(..size);
            incoming = Some(frame);
        }
        assert!(kept.len() < LIMIT);
        Ok(())
    });
    (all, fed.is_err())
}

/// Valid inputs of [`check`].
pub fn samples() -> Vec<Vec<u8>> {
    let frames = [
        "CONNECT\r\naccept-version:1.2\r\nheart-beat:1,1\r\n\r\n\0",
        "SEND\ndestination:/exchange/a%2Fb/k\ncontent-length:3\npriority:3\npersistent:true\n\na\0b\0",
        "SEND\ndestination:/queue/q\ntimestamp:9\nexpiration:5\nreply-to:/topic/r\na\\c:\\n\n\nbody\0",
        "SUBSCRIBE\nid:1\ndestination:/topic/a.*\ndurable:true\nx-queue-name:q\nx-max-length:9\n\n\0",
        "SUBSCRIBE\ndestination:/amq/queue/s\nx-stream-offset:offset=3\nx-stream-filter:a,b\n\n\0",
    ];
    frames.map(Vec::from).into()
}

/// Panics unless the input parses alike for any size of reads, and gives valid properties.
pub fn check(input: &[u8]) {
    for (version, _) in Version::ALL {
        let whole = frames(input, version, usize::MAX);
        assert_eq!(whole, frames(input, version, 1 + input.len() % 39));
        for frame in whole.0 {
            let _ = headers::consumer_arguments(&frame);
            let _ = Destination::of(&frame, "t").map(|destination| destination.queue(&frame));
            if let Ok(properties) = headers::properties(&frame, None, true) {
                PropertiesRef::new(&properties).validate().unwrap();
                headers::of_properties(&properties, true, |_, _| ());
            }
        }
    }
}
