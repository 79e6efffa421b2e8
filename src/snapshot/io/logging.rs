//! Logging that ties an application to no logging library.

use std::fmt::{self, Display};
use std::sync::Arc;

use log::Level;

type Fields<'a> = [(&'static str, &'a dyn Display)];
type Sink = dyn Fn(Level, &str, &Fields<'_>) + Send + Sync;

/// Where messages go. By default, that is the crate `log`, with the target `ratoon_snapshot`. With the
/// feature `slog`, a logger of slog converts into one.
#[derive(Clone)]
pub struct Logger(Arc<Sink>);

impl Logger {
    pub(crate) fn log(&self, level: Level, message: &str, fields: &Fields<'_>) {
        (self.0)(level, message, fields);
    }
}

impl Default for Logger {
    fn default() -> Logger {
        Logger(Arc::new(|level, message, fields| {
            let fields = fields.iter().map(|(name, value)| format!(", {name}: {value}"));
            log::log!(target: "ratoon_snapshot", level, "{message}{}", String::from_iter(fields));
        }))
    }
}

impl fmt::Debug for Logger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Logger")
    }
}

/// Logs a message with fields: `emit!(logger, Warn, "it broke", "part" => name)`.
macro_rules! emit {
    ($logger:expr, $level:ident, $message:literal $(, $name:literal => $value:expr)* $(,)?) => {
        $logger.log(::log::Level::$level, $message, &[$(($name, &$value)),*])
    };
}
pub(crate) use emit;

#[cfg(feature = "slog")]
mod to_slog {
    use super::{Arc, Fields, Level, Logger};

    struct Pairs<'a>(&'a Fields<'a>);

    impl slog::KV for Pairs<'_> {
        fn serialize(&self, _: &slog::Record<'_>, out: &mut dyn slog::Serializer) -> slog::Result {
            // slog expects the last pair first.
            let mut pairs = self.0.iter().rev();
            pairs.try_for_each(|(name, value)| out.emit_arguments(name, &format_args!("{value}")))
        }
    }

    impl From<slog::Logger> for Logger {
        fn from(logger: slog::Logger) -> Logger {
            Logger(Arc::new(move |level, message, fields| match level {
                Level::Error => slog::error!(logger, "{message}"; Pairs(fields)),
                Level::Warn => slog::warn!(logger, "{message}"; Pairs(fields)),
                Level::Info => slog::info!(logger, "{message}"; Pairs(fields)),
                Level::Debug | Level::Trace => slog::debug!(logger, "{message}"; Pairs(fields)),
            }))
        }
    }
}
