//! Makes a libFuzzer target of a crate's module `fuzzing`.

/// Defines the target. It first writes the crate's samples into the corpus, its last argument.
#[macro_export]
macro_rules! target {
    ($parser:ident) => {
        libfuzzer_sys::fuzz_target!(
            init: $crate::write_samples($parser::fuzzing::samples()),
            |input: &[u8]| $parser::fuzzing::check(input)
        );
    };
}

/// Writes nothing if the last argument is a file, which libFuzzer then replays.
pub fn write_samples(samples: Vec<Vec<u8>>) {
    let corpus = std::path::PathBuf::from(std::env::args_os().next_back().unwrap_or_default());
    if corpus.is_dir() {
        for (number, sample) in samples.iter().enumerate() {
            std::fs::write(corpus.join(format!("sample-{number}")), sample)
                .expect("the corpus must be writable");
        }
    }
}
