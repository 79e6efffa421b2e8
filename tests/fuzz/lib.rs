//! Fuzzing of parsers on the stable compiler.
//!
//! Each parser has a test that declares a [`Target`] with valid examples from its own encoder, and a check. The
//! test first runs the inputs in `chaos/corpus/fuzz/NAME/` and then mutations of them, because a
//! parser would refuse most random bytes at the first length or checksum. An input that fails is
//! shrunk. This crate is only used by tests and does not depend on any parser.
#![allow(clippy::unwrap_used)]

#[cfg(libfuzzer)]
mod guided;
mod mutation;

use std::cell::{Cell, RefCell};
use std::fmt::Debug;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use proptest::test_runner::{Config, TestError, TestRunner};

/// Seconds of fuzzing for each target. If it is not set, each target runs `CASES` inputs.
const SECONDS_VARIABLE: &str = "FUZZ_SECONDS";
/// If set, the valid examples are written to the corpus.
const WRITE_VARIABLE: &str = "FUZZ_WRITE_CORPUS";
/// Directory for inputs that fail.
const KEEP_VARIABLE: &str = "FUZZ_KEEP";
/// Number of mutated inputs of a target in an ordinary test run.
const CASES: u32 = 200;
/// Number of mutated inputs after which the time is checked.
const CASES_PER_ROUND: u32 = 1000;
/// Largest number of accepted inputs that are mutated again.
const FOUND_MAX: usize = 256;
/// Memory that a parser may use for any input, for example for errors.
const MEMORY_BYTES_BASE: usize = 64 * 1024;
/// Memory that a parser may use for each byte of its input. It is large because two bytes can encode a list
/// item.
const MEMORY_BYTES_PER_BYTE: usize = 256;

/// Whether a parser accepted an input.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    Accepted,
    Refused,
}

impl Verdict {
    pub fn of<T, E>(result: &Result<T, E>) -> Verdict {
        match result {
            Ok(_) => Verdict::Accepted,
            Err(_) => Verdict::Refused,
        }
    }

    /// `Accepted` if at least one of the two is.
    pub fn or(self, other: Verdict) -> Verdict {
        match self {
            Verdict::Accepted => self,
            Verdict::Refused => other,
        }
    }
}

/// A parser under test.
pub struct Target {
    /// Name of its directory in the corpus.
    pub name: &'static str,
    /// Names and bytes of valid inputs, which the real encoder has written.
    pub examples: Vec<(&'static str, Vec<u8>)>,
    /// Tokens of a text format, which mutations insert.
    pub words: &'static [&'static str],
    /// The examples are different in each run, for example because they contain new keys, or they
    /// follow from the schema. They are not stored in the corpus.
    pub is_generated: bool,
}

impl Target {
    /// A target for a binary format.
    pub fn new(name: &'static str, examples: Vec<(&'static str, Vec<u8>)>) -> Self {
        Target { name, examples, words: &[], is_generated: false }
    }

    /// Checks all inputs of the corpus and then mutations of them. `check` must panic on an error,
    /// and must depend only on the input, so that the input is enough to reproduce a failure.
    pub fn run(self, check: impl Fn(&[u8]) -> Verdict) {
        let seeds = self.corpus(&check);
        #[cfg(libfuzzer)]
        guided::run(&self, &seeds, &check);
        let run = Run { name: self.name, words: self.words, check, found: RefCell::default() };
        let started = Instant::now();
        match std::env::var(SECONDS_VARIABLE) {
            Err(_) => {
                run.round(&seeds, CASES);
            }
            Ok(seconds) => {
                let end = Duration::from_secs(seconds.parse().unwrap());
                let mut inputs = 0;
                let mut accepted = 0;
                while started.elapsed() < end {
                    let mut known = seeds.clone();
                    known.extend(run.found.borrow().iter().cloned());
                    accepted += run.round(&known, CASES_PER_ROUND);
                    inputs += u64::from(CASES_PER_ROUND);
                }
                report(self.name, seeds.len(), inputs, accepted, started.elapsed());
            }
        }
    }

    /// Checks all inputs of the corpus and returns them. Those with the prefix `VALID` must be accepted.
    fn corpus(&self, check: &impl Fn(&[u8]) -> Verdict) -> Vec<Vec<u8>> {
        let folder = folder(self.name);
        let mut seeds = Vec::new();
        for (name, bytes) in &self.examples {
            assert_eq!(check(bytes), Verdict::Accepted, "example {name} of {}", self.name);
            if self.is_generated {
                seeds.push(bytes.clone());
                continue;
            }
            let path = folder.join(format!("{VALID}{name}"));
            if std::env::var_os(WRITE_VARIABLE).is_some() {
                fs::create_dir_all(&folder).unwrap();
                fs::write(&path, bytes).unwrap();
            }
            assert!(path.exists(), "{} is missing: run `make fuzz-corpus`", path.display());
        }
        let files = fs::read_dir(&folder).into_iter().flatten();
        let mut paths: Vec<PathBuf> = files.map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        for path in paths {
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            let bytes = fs::read(&path).unwrap();
            let verdict = check(&bytes);
            // Inputs from earlier releases must stay valid.
            let is_expected = verdict == Verdict::Accepted || !name.starts_with(VALID);
            assert!(is_expected, "{name} of {} is refused", self.name);
            seeds.push(bytes);
        }
        seeds
    }
}

/// File name prefix of valid inputs.
const VALID: &str = "valid-";

/// Tests run in the directory of their package. A path from the build could be that of another clone.
fn folder(target: &str) -> PathBuf {
    let package = std::env::current_dir().unwrap();
    let mut corpora = package.ancestors().map(|folder| folder.join("chaos/corpus/fuzz"));
    corpora.find(|corpus| corpus.is_dir()).unwrap().join(target)
}

/// A running target.
struct Run<C> {
    name: &'static str,
    words: &'static [&'static str],
    check: C,
    /// Accepted mutations.
    found: RefCell<Vec<Vec<u8>>>,
}

impl<C: Fn(&[u8]) -> Verdict> Run<C> {
    /// Runs mutations of `seeds`. Returns how many were accepted.
    fn round(&self, seeds: &[Vec<u8>], cases: u32) -> u64 {
        let mut runner = TestRunner::new(Config {
            cases,
            failure_persistence: None,
            max_shrink_iters: 2_000,
            ..Config::default()
        });
        let inputs = mutation::mutated(Rc::from(seeds), self.words);
        let accepted = Cell::new(0);
        let result = runner.run(&inputs, |input| {
            if (self.check)(&input.0) == Verdict::Accepted {
                accepted.set(accepted.get() + 1);
                self.keep(input.0);
            }
            Ok(())
        });
        match result {
            Ok(()) => accepted.get(),
            Err(TestError::Fail(reason, input)) => self.fail(&reason.to_string(), &input.0),
            Err(TestError::Abort(reason)) => panic!("{}: {reason}", self.name),
        }
    }

    /// Stores an accepted input for further mutations. If the list is full, replaces another input.
    fn keep(&self, input: Vec<u8>) {
        let mut found = self.found.borrow_mut();
        if found.len() < FOUND_MAX {
            found.push(input);
        } else {
            let index = blake3::hash(&input).as_bytes()[0];
            found[usize::from(index)] = input;
        }
    }

    /// Panics with the smallest input that fails, and writes it to the directory in `FUZZ_KEEP`.
    fn fail(&self, reason: &str, input: &[u8]) -> ! {
        if let Some(folder) = std::env::var_os(KEEP_VARIABLE) {
            let name = format!("{}-{}", self.name, &blake3::hash(input).to_hex()[..12]);
            fs::create_dir_all(&folder).unwrap();
            fs::write(PathBuf::from(folder).join(name), input).unwrap();
        }
        panic!(
            "{}: {reason}\ninput: {}\nafter the fix, add the input to {} as failed-WHAT",
            self.name,
            input.escape_ascii(),
            folder(self.name).display()
        );
    }
}

#[allow(clippy::print_stderr)]
fn report(name: &str, seeds: usize, inputs: u64, accepted: u64, elapsed: Duration) {
    eprintln!(
        "fuzz {name}: {seeds} inputs of the corpus, {inputs} mutated ones ({accepted} accepted) in \
         {:.1} s",
        elapsed.as_secs_f64()
    );
}

/// Runs `parse` and checks that its memory use is proportional to the length of `input`.
pub fn bounded<T>(input: &[u8], parse: impl FnOnce() -> T) -> T {
    let mut result = None;
    // A panic must not unwind through the allocation counter.
    let caught = || result = Some(catch_unwind(AssertUnwindSafe(parse)));
    let memory = allocation_counter::measure(caught);
    let result = result.unwrap().unwrap_or_else(|panic| resume_unwind(panic));
    let limit = MEMORY_BYTES_BASE + MEMORY_BYTES_PER_BYTE * input.len();
    assert!(
        memory.bytes_max <= limit as u64,
        "{} bytes of memory for {} bytes of input",
        memory.bytes_max,
        input.len()
    );
    result
}

/// Decodes the input within the memory limit. A decoded value must be equal after encoding and decoding it.
pub fn round_trips<T: PartialEq + Debug, E: Debug, B: AsRef<[u8]>>(
    input: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, E>,
    encode: impl Fn(&T) -> B,
) -> Verdict {
    let result = bounded(input, || decode(input));
    if let Ok(value) = &result {
        assert_eq!(&decode(encode(value).as_ref()).unwrap(), value);
    }
    Verdict::of(&result)
}

/// Like [`round_trips`], for formats in which each value has exactly one encoding: encoding a decoded value must
/// return the input. This includes all formats with a checksum.
pub fn canonical<T: PartialEq + Debug, E: Debug, B: AsRef<[u8]>>(
    input: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, E>,
    encode: impl Fn(&T) -> B,
) -> Verdict {
    let result = bounded(input, || decode(input));
    if let Ok(value) = &result {
        assert_eq!(
            encode(value).as_ref().escape_ascii().to_string(),
            input.escape_ascii().to_string()
        );
    }
    Verdict::of(&result)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "self-test";

    fn examples() -> Vec<(&'static str, Vec<u8>)> {
        vec![("plain", b"length 4: abcd".to_vec())]
    }

    fn failure(check: impl Fn(&[u8]) -> Verdict + std::panic::UnwindSafe) -> String {
        let run = || Target::new(NAME, examples()).run(check);
        *std::panic::catch_unwind(run).unwrap_err().downcast::<String>().unwrap()
    }

    #[test]
    fn a_panic_is_found_and_its_input_is_shrunk() {
        let message = failure(|input| {
            assert!(!input.starts_with(b"length") || input.len() == 14, "wrong length");
            Verdict::Accepted
        });
        assert!(message.contains("wrong length"), "{message}");
        assert!(message.contains("input: length"), "{message}");
    }

    #[test]
    fn an_allocation_by_an_unchecked_length_is_found() {
        let message = failure(|input| {
            let length = if input.get(7) == Some(&b'4') { 4 } else { 1 << 20 };
            bounded(input, || drop(Vec::<u8>::with_capacity(length)));
            Verdict::Accepted
        });
        assert!(message.contains("bytes of memory"), "{message}");
    }

    #[test]
    fn a_refused_example_is_found() {
        let message = failure(|_| Verdict::Refused);
        assert!(message.contains("example plain of self-test"), "{message}");
    }

    #[test]
    fn an_encoding_that_differs_from_the_input_is_found() {
        let parse = |input: &[u8]| Ok::<_, ()>(input.trim_ascii().to_vec());
        let message = failure(move |input| canonical(input, parse, Vec::clone));
        assert!(message.contains(NAME), "{message}");
        assert_eq!(round_trips(b" a ", parse, Vec::clone), Verdict::Accepted);
    }
}
