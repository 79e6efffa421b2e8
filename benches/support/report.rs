//! The output of benchmarks: progress on stderr, a table on stdout, and the same results as JSON.
//!
//! Other files of the benchmarks do not print.
#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::path::Path;
use std::process::ExitCode;

use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

use super::Failed;

/// The results of several runs. The median is used because a single disturbed run hardly changes it.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Spread {
    /// None if there are no runs.
    pub fn of(figures: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut sorted: Vec<f64> = figures.into_iter().collect();
        sorted.sort_by(f64::total_cmp);
        let min = *sorted.first()?;
        let max = *sorted.last()?;
        let middle = sorted.len() / 2;
        let median = if sorted.len() % 2 == 1 {
            sorted[middle]
        } else {
            (sorted[middle - 1] + sorted[middle]) / 2.0
        };
        Some(Spread { median, min, max })
    }

    /// `median (min..max)`, or only the median if all runs are equal.
    pub fn shown(&self) -> String {
        if self.min == self.max {
            return digits(self.median);
        }
        let min = digits(self.min);
        let max = digits(self.max);
        format!("{} ({min}..{max})", digits(self.median))
    }
}

/// Formats a number with about three significant digits.
pub fn digits(figure: f64) -> String {
    match figure.abs() {
        size if size >= 100.0 => format!("{figure:.0}"),
        size if size >= 10.0 => format!("{figure:.1}"),
        _ => format!("{figure:.2}"),
    }
}

/// A table cell; `-` if there is no result.
pub fn shown(figure: Option<Spread>) -> String {
    figure.map_or_else(|| "-".to_owned(), |spread| spread.shown())
}

/// Prints a line of progress.
pub fn progress(text: impl AsRef<str>) {
    eprintln!("{}", text.as_ref());
}

/// Prints the result: the lines of `head`, the table, and notes.
pub fn result(head: &[String], columns: &[&str], rows: Vec<Vec<String>>, notes: &[String]) {
    let mut table = Table::new();
    table.load_style(presets::UTF8_HORIZONTAL_ONLY);
    table.set_header(columns).add_rows(rows);
    for column in table.column_iter_mut().skip(2) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    head.iter().for_each(|line| println!("{line}"));
    println!("{table}");
    notes.iter().for_each(|note| println!("{note}"));
}

/// Replaces the member `name` of the JSON object in the file `path`, so that one file can contain the results
/// of all benchmarks. Creates the file if it does not exist.
pub fn write_json(path: &Path, name: &str, document: &impl Serialize) -> Result<(), Failed> {
    let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
    let mut all: serde_json::Map<String, serde_json::Value> = match std::fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| failed(&error))?,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => serde_json::Map::new(),
        Err(error) => return Err(failed(&error).into()),
    };
    all.insert(name.to_owned(), serde_json::to_value(document)?);
    let text = serde_json::to_string_pretty(&all)? + "\n";
    std::fs::write(path, text).map_err(|error| failed(&error))?;
    Ok(())
}

/// Runs a benchmark and prints its error. Ctrl-C cancels it.
pub async fn finish(work: impl Future<Output = Result<(), Failed>>) -> ExitCode {
    let result = tokio::select! {
        result = work => result,
        // Returning drops `work`, which kills its processes and deletes its files.
        interrupted = tokio::signal::ctrl_c() => {
            interrupted.map_err(Failed::from).and(Err("interrupted".into()))
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}
