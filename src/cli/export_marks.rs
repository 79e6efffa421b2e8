//! Start and end marks in the output of `export --format jsonl`, to detect truncation.
//!
//! A truncated stream of lines looks like a complete, shorter one. So the first line of an export
//! begins with a mark, its last line ends with one, and an import refuses a beginning without an
//! end:
//!
//! ```text
//! \t \t{"key":"a",...}
//! {"key":"b",...}\t \t
//! ```
//!
//! JSON ignores white space, so other programs read a marked export like any other. They
//! would refuse or misread an extra line or field. Their own files have no marks.

use crate::format::Format;

/// The start and end mark: white space that nobody uses to indent or pad a line.
const MARK: &[u8] = b"\t \t";

/// Adds the marks to the lines of one export. It holds back each newline until it knows what follows.
pub enum Marker {
    /// The format has no marks.
    Off,
    BeforeFirstLine,
    AfterLine,
}

/// The marks of one input. It may consist of several exports.
#[derive(Default)]
pub struct Marks {
    begun: u64,
    ended: u64,
    lines: u64,
}

impl Marker {
    pub fn of(format: Format) -> Marker {
        if format == Format::Jsonl { Marker::BeforeFirstLine } else { Marker::Off }
    }

    /// Takes whole lines, and returns the bytes to write for them.
    pub fn mark(&mut self, lines: Vec<u8>) -> Vec<u8> {
        let Some(unfinished) = lines.strip_suffix(b"\n") else { return lines };
        let before = match self {
            Marker::Off => return lines,
            Marker::BeforeFirstLine => MARK,
            Marker::AfterLine => b"\n",
        };
        *self = Marker::AfterLine;
        [before, unfinished].concat()
    }

    /// Returns the bytes to write after the last line.
    pub fn end(self) -> Vec<u8> {
        match self {
            Marker::Off => Vec::new(),
            Marker::BeforeFirstLine => [MARK, MARK, b"\n"].concat(),
            Marker::AfterLine => [MARK, b"\n"].concat(),
        }
    }
}

impl Marks {
    pub fn count(&mut self, line: &[u8]) {
        self.lines += 1;
        let is_cut_mark = self.lines == 1 && !line.is_empty() && MARK.starts_with(line);
        let after_mark = line.strip_prefix(MARK);
        if is_cut_mark || after_mark.is_some() {
            self.begun += 1;
        }
        // A single mark is only a beginning.
        if after_mark.unwrap_or(line).ends_with(MARK) {
            self.ended += 1;
        }
    }

    pub fn are_present(&self) -> bool {
        self.begun > 0
    }

    pub fn are_paired(&self) -> bool {
        self.begun == self.ended
    }
}
