//! The trace of a run: a hash over all events, and their text on request.
//!
//! Two runs of one seed must have equal hashes; otherwise some code has used a real clock or
//! another source of randomness. Log messages of raft-rs are neither hashed nor printed.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use ratoon_model::types::NodeId;

/// Maximum number of lines in a tail.
pub const TAIL_LINES: usize = 60;

/// Destination of the trace's text.
#[derive(Clone, Default)]
pub enum Listener {
    /// Discards the text: the fastest.
    #[default]
    Nobody,
    /// Prints the text to stderr immediately.
    Stderr,
    /// Keeps the last lines.
    Tail(Arc<Mutex<VecDeque<String>>>),
}

impl Listener {
    /// Keeps the last lines.
    pub fn tail() -> Self {
        Listener::Tail(Arc::default())
    }

    /// A logger that writes to the same destination.
    pub fn logger(&self) -> slog::Logger {
        match self {
            Listener::Nobody => slog::Logger::root(slog::Discard, slog::o!()),
            _ => slog::Logger::root(Lines(self.clone()), slog::o!()),
        }
    }

    /// The kept lines, oldest first.
    pub fn lines(&self) -> Vec<String> {
        match self {
            Listener::Tail(lines) => {
                let lines = lines.lock().unwrap_or_else(PoisonError::into_inner);
                lines.iter().cloned().collect()
            }
            Listener::Nobody | Listener::Stderr => Vec::new(),
        }
    }

    fn is_there(&self) -> bool {
        !matches!(self, Listener::Nobody)
    }

    #[allow(clippy::print_stderr)]
    fn write_line(&self, line: String) {
        match self {
            Listener::Nobody => {}
            Listener::Stderr => eprintln!("{line}"),
            Listener::Tail(lines) => {
                // The trace is still needed after a panic.
                let mut lines = lines.lock().unwrap_or_else(PoisonError::into_inner);
                if lines.len() == TAIL_LINES {
                    lines.pop_front();
                }
                lines.push_back(line);
            }
        }
    }
}

pub struct Trace {
    hash: u64,
    listener: Listener,
    /// The letter of the site, shown before the id of a node.
    site: char,
}

impl Trace {
    /// An empty trace.
    pub fn new(listener: Listener) -> Self {
        Trace { hash: 0xcbf2_9ce4_8422_2325, listener, site: 'a' }
    }

    pub fn of_site(self, site: usize) -> Self {
        Trace { site: char::from(b'a' + site as u8), ..self }
    }

    pub fn listener(&self) -> &Listener {
        &self.listener
    }

    /// Records an event at a node (0: no node) with numbers that describe it.
    pub fn note<const N: usize>(
        &mut self,
        at_us: u64,
        node: NodeId,
        what: &str,
        numbers: [u64; N],
    ) {
        self.mix(at_us);
        self.mix(node.0);
        for chunk in what.as_bytes().chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.mix(u64::from_le_bytes(word));
        }
        numbers.iter().for_each(|number| self.mix(*number));
        self.describe(at_us, node, || format!("{what} {numbers:?}"));
    }

    /// Text for people; not part of the hash.
    pub fn describe(&self, at_us: u64, node: NodeId, text: impl FnOnce() -> String) {
        if self.listener.is_there() {
            let at_ms = at_us as f64 / 1000.0;
            self.listener.write_line(format!(
                "{at_ms:>12.3} {}{:<3} {}",
                self.site,
                node.0,
                text()
            ));
        }
    }

    /// The hash so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    fn mix(&mut self, word: u64) {
        let mixed = (self.hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.hash = mixed ^ (mixed >> 29);
    }
}

/// Adds the log messages of the nodes, except the messages of raft-rs.
struct Lines(Listener);

impl slog::Drain for Lines {
    type Ok = ();
    type Err = slog::Never;

    fn log(
        &self,
        record: &slog::Record<'_>,
        context: &slog::OwnedKVList,
    ) -> Result<(), slog::Never> {
        if is_of_raft_rs(record.module()) {
            return Ok(());
        }
        let mut text = LogLine(format!("{:>16} {}", "", record.msg()));
        // Writing to a string cannot fail.
        slog::KV::serialize(&record.kv(), record, &mut text).unwrap_or_default();
        slog::KV::serialize(context, record, &mut text).unwrap_or_default();
        self.0.write_line(text.0);
        Ok(())
    }
}

/// Whether a module path is in the crate `raft`. The module paths of this project start with
/// `ratoon`.
fn is_of_raft_rs(module: &str) -> bool {
    module == "raft" || module.starts_with("raft::")
}

struct LogLine(String);

impl slog::Serializer for LogLine {
    fn emit_arguments(&mut self, key: slog::Key, value: &std::fmt::Arguments<'_>) -> slog::Result {
        self.0.push_str(&format!(" {key}={value}"));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_messages_of_raft_rs_are_left_out() {
        assert!(is_of_raft_rs("raft::raft"));
        assert!(!is_of_raft_rs("ratoon_raft::core"));
        let listener = Listener::tail();
        // This module is not part of raft-rs.
        slog::info!(listener.logger(), "offered"; "receiver" => 3);
        assert_eq!(listener.lines().len(), 1);
    }

    #[test]
    fn a_tail_keeps_the_last_lines_and_text_does_not_change_the_hash() {
        let listener = Listener::tail();
        let mut trace = Trace::new(listener.clone());
        let before = trace.hash();
        for line in 0..=TAIL_LINES {
            trace.describe(line as u64, NodeId(1), || format!("line {line}"));
        }
        assert_eq!(trace.hash(), before);
        assert_eq!(listener.lines().len(), TAIL_LINES);
        assert!(listener.lines()[0].ends_with("line 1"));
        trace.note(1, NodeId(1), "boot", [1]);
        assert_ne!(trace.hash(), before);
    }
}
