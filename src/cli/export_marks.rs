//! The first and the last line of `export --format jsonl`.
//!
//! A stream of lines that breaks off looks like a shorter one. So an export marks both of its ends, and an import
//! refuses a beginning without an end. Files from earlier releases and other programs have neither mark.

pub const BEGIN: &[u8] = b"{\"ratoon_export\":\"begin\"}\n";
pub const END: &[u8] = b"{\"ratoon_export\":\"end\"}\n";

/// The marks of one input. It may consist of several exports.
#[derive(Default)]
pub struct Marks {
    begun: u64,
    ended: u64,
}

impl Marks {
    /// Counts a line if it is a mark, and returns whether it is.
    pub fn count(&mut self, line: &[u8]) -> bool {
        if line == BEGIN.trim_ascii_end() {
            self.begun += 1;
        } else if line == END.trim_ascii_end() {
            self.ended += 1;
        } else {
            return false;
        }
        true
    }

    pub fn are_present(&self) -> bool {
        self.begun > 0
    }

    pub fn are_paired(&self) -> bool {
        self.begun == self.ended
    }
}
