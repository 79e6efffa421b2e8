//! The logger of a running node. A separate thread writes to stderr, as text or JSON.
//!
//! Logging never blocks or stops the node. A line is dropped and counted if the queue is full or
//! the write to stderr fails.

use std::cell::Cell;
use std::fmt;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use ratoon_node::LOST_LOG_LINES;
use slog::{
    BorrowedKV, Drain, KV, Key, Logger, Never, OwnedKVList, Record, RecordStatic, Serializer, b, o,
    record,
};
use slog_async::{AsyncCore, AsyncGuard};
use slog_term::{Decorator, FullFormat, RecordDecorator};

use crate::config::{Log, LogFormat, LogLevel};

/// Bounds the flush: a pipe that nobody reads would block it forever.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(3);
/// Log lines of a node that wait for a slow stderr. Further lines are dropped and counted.
const LOG_LINES_WAITING_MAX: usize = 8_192;

/// Writes the remaining lines when it is dropped, for at most `FLUSH_TIME_MAX`.
pub struct FlushGuard(Option<AsyncGuard>);

impl Drop for FlushGuard {
    fn drop(&mut self) {
        let guard = self.0.take();
        let (flushing, flushed) = mpsc::channel::<()>();
        // If no thread can start, the closure is dropped here, which flushes too.
        let _spawned = std::thread::Builder::new().spawn(move || {
            drop(guard);
            drop(flushing);
        });
        let _ended_or_late = flushed.recv_timeout(FLUSH_TIME_MAX);
    }
}

pub fn logger(log: &Log) -> (Logger, FlushGuard) {
    match log.format {
        LogFormat::Text => {
            let decorator = slog_term::TermDecorator::new().stderr().build();
            asynchronous(text(decorator), log.level)
        }
        LogFormat::Json => asynchronous(slog_json::Json::default(io::stderr()), log.level),
    }
}

fn text<D: Decorator>(decorator: D) -> Terse<FullFormat<Guarded<D>>> {
    Terse(FullFormat::new(Guarded(decorator)).use_utc_timestamp().use_original_order().build())
}

fn asynchronous(output: impl Drain + Send + 'static, level: LogLevel) -> (Logger, FlushGuard) {
    let (queue, guard) = AsyncCore::custom(Reporting::new(output, &LOST_LOG_LINES))
        .chan_size(LOG_LINES_WAITING_MAX)
        .blocking(false)
        .build_with_guard();
    let level = match level {
        LogLevel::Critical => slog::Level::Critical,
        LogLevel::Error => slog::Level::Error,
        LogLevel::Warning => slog::Level::Warning,
        LogLevel::Info => slog::Level::Info,
        LogLevel::Debug => slog::Level::Debug,
        LogLevel::Trace => slog::Level::Trace,
    };
    let drain = Counting { drain: queue, lost: &LOST_LOG_LINES }
        .filter(move |record| level_of(record).is_some_and(|own| own.is_at_least(level)))
        .ignore_res();
    (Logger::root(drain, o!()), FlushGuard(Some(guard)))
}

/// The level at which a line is logged; `None` if it never is.
fn level_of(record: &Record) -> Option<slog::Level> {
    let is_of_library = !record.module().starts_with("ratoon");
    match record.level() {
        // At these levels, raft-rs prints whole entries, with their values and secrets.
        slog::Level::Debug | slog::Level::Trace if is_of_library => None,
        // It reports each step of an election, whereas the node logs the outcome.
        slog::Level::Info if is_of_library => Some(slog::Level::Debug),
        level => Some(level),
    }
}

/// Counts the lines that a drain fails to write.
struct Counting<D> {
    drain: D,
    lost: &'static AtomicU64,
}

impl<D: Drain> Drain for Counting<D> {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record, values: &OwnedKVList) -> Result<(), Never> {
        if self.drain.log(record, values).is_err() {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Marks each gap in the log with the number of lost lines, as soon as the output works again.
struct Reporting<D> {
    output: Counting<D>,
    reported: Cell<u64>,
}

impl<D> Reporting<D> {
    fn new(drain: D, lost: &'static AtomicU64) -> Self {
        Reporting { output: Counting { drain, lost }, reported: Cell::new(0) }
    }
}

impl<D: Drain> Drain for Reporting<D> {
    type Ok = ();
    type Err = Never;

    fn log(&self, line: &Record, values: &OwnedKVList) -> Result<(), Never> {
        let lost = self.output.lost.load(Ordering::Relaxed);
        let count = lost - self.reported.get();
        if count > 0 {
            let message = format_args!("lines of the log were lost");
            let written = self
                .output
                .drain
                .log(&record!(slog::Level::Error, "", &message, b!("count" => count)), values);
            if written.is_ok() {
                self.reported.set(lost);
            }
        }
        self.output.log(line, values)
    }
}

/// Leaves out the fields that have no value. JSON keeps them, for programs that expect them.
struct Terse<D>(D);

/// The fields of a line, and then those of its logger.
struct FilledFields<'a>(BorrowedKV<'a>, &'a OwnedKVList);

struct SkipEmpty<'a>(&'a mut dyn Serializer);

impl<D: Drain> Drain for Terse<D> {
    type Ok = D::Ok;
    type Err = D::Err;

    fn log(&self, line: &Record, values: &OwnedKVList) -> Result<D::Ok, D::Err> {
        let head = RecordStatic { location: line.location(), tag: line.tag(), level: line.level() };
        let fields = FilledFields(line.kv(), values);
        self.0.log(&Record::new(&head, line.msg(), BorrowedKV(&fields)), &o!().into())
    }
}

impl KV for FilledFields<'_> {
    fn serialize(&self, line: &Record, serializer: &mut dyn Serializer) -> slog::Result {
        let mut serializer = SkipEmpty(serializer);
        self.0.serialize(line, &mut serializer)?;
        self.1.serialize(line, &mut serializer)
    }
}

impl Serializer for SkipEmpty<'_> {
    /// Values of all types arrive here, and `None` as empty text.
    fn emit_arguments(&mut self, key: Key, value: &fmt::Arguments) -> slog::Result {
        let text = value.to_string();
        if text.is_empty() { Ok(()) } else { self.0.emit_str(key, &text) }
    }
}

/// Escapes control characters in messages and values. They may quote a peer, which could otherwise
/// forge lines or control the terminal.
///
/// It also holds back an error of the output until the line ends, because the formatter of slog-term
/// panics if a write fails between two values.
struct Guarded<D>(D);

struct GuardedRecord<'a> {
    inner: &'a mut dyn RecordDecorator,
    is_escaping: bool,
    /// The first error in this line. After an error, the rest of the line is skipped.
    outcome: io::Result<()>,
}

impl GuardedRecord<'_> {
    fn attempt(&mut self, step: impl FnOnce(&mut dyn RecordDecorator) -> io::Result<()>) {
        if self.outcome.is_ok() {
            self.outcome = step(self.inner);
        }
    }
}

impl<D: Decorator> Decorator for Guarded<D> {
    fn with_record<F>(&self, record: &Record, values: &OwnedKVList, write: F) -> io::Result<()>
    where
        F: FnOnce(&mut dyn RecordDecorator) -> io::Result<()>,
    {
        self.0.with_record(record, values, |inner| {
            let mut line = GuardedRecord { inner, is_escaping: false, outcome: Ok(()) };
            write(&mut line).and(line.outcome)
        })
    }
}

impl Write for GuardedRecord<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut text = String::with_capacity(bytes.len());
        for character in String::from_utf8_lossy(bytes).chars() {
            if self.is_escaping && character.is_control() {
                text.extend(character.escape_default());
            } else {
                text.push(character);
            }
        }
        self.attempt(|inner| inner.write_all(text.as_bytes()));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.attempt(|inner| inner.flush());
        Ok(())
    }
}

/// Passes on the start of each part of a line, and notes whether the part is escaped.
macro_rules! parts {
    ($($start:ident: $is_escaping:literal,)*) => {$(
        fn $start(&mut self) -> io::Result<()> {
            self.is_escaping = $is_escaping;
            self.attempt(|inner| inner.$start());
            Ok(())
        }
    )*};
}

impl RecordDecorator for GuardedRecord<'_> {
    parts! {
        reset: false,
        start_level: false,
        start_key: false,
        start_msg: true,
        start_value: true,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use slog_term::PlainDecorator;

    use super::*;

    /// A file that cannot grow beyond `bytes_max`.
    #[derive(Clone, Default)]
    struct SmallFile {
        content: Arc<Mutex<Vec<u8>>>,
        bytes_max: Arc<Mutex<usize>>,
    }

    impl Write for SmallFile {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let mut content = self.content.lock();
            let fitting = bytes.len().min(*self.bytes_max.lock() - content.len());
            content.extend(&bytes[..fitting]);
            Ok(fitting)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Fills the file at each position within a line, and then frees space.
    fn survives_a_full_disk<D: Drain>(format: impl Fn(SmallFile) -> D) {
        static LOST: AtomicU64 = AtomicU64::new(0);
        for bytes_max in 0..60 {
            LOST.store(0, Ordering::Relaxed);
            let file = SmallFile::default();
            let drain = Reporting::new(format(file.clone()), &LOST);
            for bytes_max in [bytes_max, bytes_max, usize::MAX, usize::MAX] {
                *file.bytes_max.lock() = bytes_max;
                let message = format_args!("starting");
                let values = o!("node" => 1).into();
                let Ok(()) = drain.log(
                    &record!(slog::Level::Info, "", &message, b!("first" => 1, "second" => 2)),
                    &values,
                );
            }
            assert_eq!(LOST.load(Ordering::Relaxed), 2, "{bytes_max} bytes");
            let content = String::from_utf8_lossy(&file.content.lock()).into_owned();
            assert_eq!(content.matches("were lost").count(), 1, "{content}");
            assert_eq!(content.lines().count(), 3, "{content}");
        }
    }

    #[test]
    fn lines_that_fail_at_any_byte_are_counted_and_reported_once_in_both_formats() {
        survives_a_full_disk(|file| text(PlainDecorator::new(file)));
        survives_a_full_disk(slog_json::Json::default);
    }
}
