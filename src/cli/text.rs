//! Formats values as text: bytes, sizes, times, tables. Bytes that are not UTF-8 are escaped, never
//! replaced.

use std::time::Duration;

use comfy_table::{CellAlignment, Table};
use ratoon_api::types::{ShownDuration, ShownSize, ShownTime};

pub use ratoon_api::types::{escape, printable};

/// Invalid files or lines that one error message lists. The message gives the number of the others.
const IMPORT_LISTED_MAX: usize = 100;

/// The value of a record on one line, or a description if it is a file.
pub fn value(record: &ratoon_api::types::Record, show: fn(&[u8]) -> String) -> String {
    let Some(file) = record.file() else { return show(&record.value) };
    format!("(file of {} with the ETag {})", size(file.size), show(file.entity_tag().as_bytes()))
}

/// Formats a size: `12.3 MiB`.
pub fn size(bytes: u64) -> String {
    ShownSize(bytes).to_string()
}

/// Formats a rate: `12.3 MiB/s`.
pub fn rate(bytes_per_second: u64) -> String {
    format!("{}/s", size(bytes_per_second))
}

/// Formats a duration in whole seconds: `1h2m3s`.
pub fn seconds(milliseconds: u64) -> String {
    duration(milliseconds.div_ceil(1000).saturating_mul(1000))
}

/// Formats a duration as flags accept it: `7d`.
pub fn duration(milliseconds: u64) -> String {
    ShownDuration(Duration::from_millis(milliseconds)).to_string()
}

/// Formats a time as addresses accept it: RFC 3339 in UTC.
pub fn time(unix_ms: u64) -> String {
    ShownTime(unix_ms).to_string()
}

/// Formats a count with its noun: `1 line`, `2 lines`. `one` is the singular.
pub fn counted(count: u64, one: &str) -> String {
    match count {
        1 => format!("1 {one}"),
        _ => format!("{count} {one}s"),
    }
}

/// The first names of a list that may be long.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    /// Number of all names, not only of those in `names`.
    pub count: u64,
    /// The first names, at most `IMPORT_LISTED_MAX`.
    pub names: Vec<String>,
}

impl Listing {
    pub fn push(&mut self, name: impl FnOnce() -> String) {
        self.count += 1;
        if self.names.len() < IMPORT_LISTED_MAX {
            self.names.push(name());
        }
    }

    /// The same list with fewer names.
    pub fn first(&self, names_max: usize) -> Listing {
        Listing { count: self.count, names: self.names.iter().take(names_max).cloned().collect() }
    }

    /// The names, one per line, and the number of further ones.
    pub fn text(&self) -> String {
        let mut lines: Vec<String> = self.names.iter().map(|name| format!("  {name}")).collect();
        let more = self.count - self.names.len() as u64;
        if more > 0 {
            lines.push(format!("  and {more} more"));
        }
        lines.join("\n")
    }
}

/// `done / total` in percent.
pub fn percent(done: u64, total: u64) -> String {
    match total {
        0 => "-".to_owned(),
        _ => format!("{:.1} %", done as f64 * 100.0 / total as f64),
    }
}

/// A table without lines; the columns named in `numbers` are right-aligned.
pub fn table(header: &[&str], numbers: &[usize], rows: Vec<Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(comfy_table::presets::NOTHING);
    table.set_header(header.to_vec());
    for row in rows {
        table.add_row(row);
    }
    for (at, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        if numbers.contains(&at) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    let lines: Vec<String> =
        table.to_string().lines().map(|line| line.trim_end().to_owned()).collect();
    lines.join("\n")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{address, parse};

    #[test]
    fn a_table_aligns_numbers_without_trailing_spaces() {
        let rows = vec![vec!["a".into(), "1".into()], vec!["bb".into(), "100".into()]];
        let text = table(&["NAME", "SIZE"], &[1], rows);
        assert_eq!(text, "NAME  SIZE\na        1\nbb     100");
    }

    #[test]
    fn shown_times_and_durations_can_be_typed() {
        for ms in [1, 1_797_559_210_144, 951_782_400_000] {
            assert_eq!(address::time(&time(ms)), Ok(ms));
            assert_eq!(parse::duration(&duration(ms)), Ok(Duration::from_millis(ms)));
        }
    }
}
