//! The logger of a running node. A separate thread writes to stderr, as text or JSON.

use std::io::{self, Write};

use slog::{Drain, Logger, OwnedKVList, Record, o};
use slog_async::{Async, AsyncGuard, OverflowStrategy};
use slog_term::{Decorator, RecordDecorator};

use crate::config::{Log, LogFormat, LogLevel};
use ratoon_core::limits::LOG_LINES_WAITING_MAX;

/// A logger, and a guard that writes the remaining lines when it is dropped.
pub fn logger(log: &Log) -> (Logger, AsyncGuard) {
    match log.format {
        LogFormat::Text => {
            let decorator = slog_term::TermDecorator::new().stderr().build();
            let drain = slog_term::FullFormat::new(Escaping(decorator))
                .use_utc_timestamp()
                .use_original_order()
                .build();
            asynchronous(drain.ignore_res(), log.level)
        }
        LogFormat::Json => {
            let drain = slog_json::Json::default(io::stderr());
            asynchronous(std::sync::Mutex::new(drain).ignore_res(), log.level)
        }
    }
}

/// A slow terminal must not delay raft: when the queue is full, messages are dropped and counted.
fn asynchronous<D>(drain: D, level: LogLevel) -> (Logger, AsyncGuard)
where
    D: Drain<Err = slog::Never, Ok = ()> + Send + 'static,
{
    let (drain, guard) = Async::new(drain)
        .chan_size(LOG_LINES_WAITING_MAX)
        .overflow_strategy(OverflowStrategy::DropAndReport)
        .build_with_guard();
    let level = match level {
        LogLevel::Critical => slog::Level::Critical,
        LogLevel::Error => slog::Level::Error,
        LogLevel::Warning => slog::Level::Warning,
        LogLevel::Info => slog::Level::Info,
        LogLevel::Debug => slog::Level::Debug,
        LogLevel::Trace => slog::Level::Trace,
    };
    let drain = drain.ignore_res().filter_level(level).ignore_res();
    (Logger::root(drain, o!()), guard)
}

/// Escapes control characters in messages and values. They may quote a peer, which could otherwise
/// forge lines or control the terminal.
struct Escaping<D>(D);

struct EscapedRecord<'a> {
    inner: &'a mut dyn RecordDecorator,
    is_escaping: bool,
}

impl<D: Decorator> Decorator for Escaping<D> {
    fn with_record<F>(&self, record: &Record, values: &OwnedKVList, write: F) -> io::Result<()>
    where
        F: FnOnce(&mut dyn RecordDecorator) -> io::Result<()>,
    {
        self.0.with_record(record, values, |inner| {
            write(&mut EscapedRecord { inner, is_escaping: false })
        })
    }
}

impl Write for EscapedRecord<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut text = String::with_capacity(bytes.len());
        for character in String::from_utf8_lossy(bytes).chars() {
            match self.is_escaping && character.is_control() {
                true => text.extend(character.escape_default()),
                false => text.push(character),
            }
        }
        self.inner.write_all(text.as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Passes on the start of each part of a line, and notes whether the part is escaped.
macro_rules! parts {
    ($($start:ident: $is_escaping:literal,)*) => {$(
        fn $start(&mut self) -> io::Result<()> {
            self.is_escaping = $is_escaping;
            self.inner.$start()
        }
    )*};
}

impl RecordDecorator for EscapedRecord<'_> {
    parts! {
        reset: false,
        start_level: false,
        start_key: false,
        start_msg: true,
        start_value: true,
    }
}
