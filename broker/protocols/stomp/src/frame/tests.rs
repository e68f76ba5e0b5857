use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::fuzzing::{LIMIT, check, frames, samples};

#[test]
fn samples_are_valid() {
    for sample in samples() {
        let (all, is_refused) = frames(&sample, Version::V1_2, 1);
        assert_eq!((all.len(), is_refused), (1, false));
    }
}

#[test]
fn first_header_counts_and_escapes_depend_on_the_version() {
    let input = b"\r\nSEND\r\na: b\\cc\r\na:other\n\r\nbody\0\n";
    for (version, value) in [(Version::V1_0, "b\\cc"), (Version::V1_2, " b:c")] {
        let (all, _) = frames(input, version, 1);
        assert!(all[0].headers().eq([(&b"a"[..], value.as_bytes())]));
        assert_eq!(all[0].body, b"body");
    }
}

#[test]
fn malformed_and_oversized_frames_are_refused() {
    let long = "x".repeat(LIMIT);
    for input in [
        "GET / HTTP/1.1\n",
        "SEND\nno colon\n",
        "SEND\na:\\t\n",
        "SEND\na:b\0",
        "SEND\ncontent-length:-1\n\n",
        "SEND\ncontent-length:18446744073709551615\n\n",
        "SEND\ncontent-length:1\n\nab",
        &format!("SEND\na:{long}"),
        &format!("SEND\n\n{long}"),
        &long[..40],
    ] {
        assert!(frames(input.as_bytes(), Version::V1_2, 7).1, "{input:?}");
    }
}

/// Frames that are mostly valid, with some bytes replaced.
fn damaged_input() -> impl Strategy<Value = Vec<u8>> {
    let names = "destination content-length priority timestamp persistent durable id reply-to \
                 x-max-length x-stream-offset x-stream-filter x-queue-name other";
    let values = "/queue/ /topic/ /exchange/ /amq/queue/ / % %FF a 0 3 999 true offset= \\n \\ ,";
    let word = |words: &'static str| select(Vec::from_iter(words.split(' ')));
    let header = (word(names), vec(word(values), 0..3));
    let header = header.prop_map(|(name, value)| format!("{name}:{}\n", value.concat()));
    let frame = (
        select(COMMANDS.to_vec()),
        vec(header, 0..5),
        select(vec![0, 3, 170]),
    );
    let frame = frame
        .prop_map(|(name, all, size)| format!("{name}\n{}\n{}\0", all.concat(), "b".repeat(size)));
    (vec(frame, 1..4), vec(any::<(usize, u8)>(), 0..3)).prop_map(|(frames, changes)| {
        let mut bytes = frames.concat().into_bytes();
        for (at, byte) in changes {
            let at = at % bytes.len();
            bytes[at] = byte;
        }
        bytes
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn fuzzed_input_is_bounded_and_parses_alike_for_any_read_size(
        input in prop_oneof![9 => damaged_input(), 1 => vec(any::<u8>(), 0..300)],
    ) {
        check(&input);
    }

    #[test]
    fn written_header_is_read_back(name in vec(1..128u8, 1..20), value in vec(1..128u8, 0..40)) {
        let mut input = b"SEND\n".to_vec();
        put_header(&mut input, Version::V1_2, &name, &value);
        input.extend(b"\n\0");
        prop_assert!(frames(&input, Version::V1_2, 9).0[0].headers().eq([(&*name, &*value)]));
    }
}
