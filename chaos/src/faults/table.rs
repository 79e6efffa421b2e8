//! The results of all failpoints, as a human-readable table.

use std::fmt;
use std::time::Duration;

use anyhow::Result;

use super::{CrashScenario, name_of};

pub struct Row {
    pub scenario: CrashScenario,
    /// The failpoint, as `POINT[:NTH][=ACTION]`.
    pub failpoint: String,
    /// How the node recovered, or what went wrong.
    pub outcome: Result<String>,
    /// How long it took, including the checks.
    pub took: Duration,
}

impl Row {
    pub(super) fn new(
        scenario: CrashScenario,
        failpoint: &str,
        outcome: Result<String>,
        took: Duration,
    ) -> Row {
        Row { scenario, failpoint: failpoint.to_owned(), outcome, took }
    }

    pub fn name(&self) -> &str {
        name_of(&self.failpoint)
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scenario = format!("{:?}", self.scenario).to_lowercase();
        let seconds = self.took.as_secs_f64();
        match &self.outcome {
            Ok(how) => {
                write!(f, "ok      {:40} {scenario:10} {seconds:5.1} s  {how}", self.failpoint)
            }
            Err(error) => {
                write!(f, "FAILED  {:40} {scenario:10} {seconds:5.1} s  {error:#}", self.failpoint)
            }
        }
    }
}

#[derive(Default)]
pub struct Table {
    /// The results, in the order in which the failpoints ran.
    pub rows: Vec<Row>,
    /// Failpoints that no scenario triggers.
    pub unreached: Vec<String>,
}

impl Table {
    /// Whether every failpoint was reached and every node recovered.
    pub fn is_ok(&self) -> bool {
        self.unreached.is_empty()
            && !self.rows.is_empty()
            && self.rows.iter().all(|row| row.outcome.is_ok())
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failed = self.rows.iter().filter(|row| row.outcome.is_err()).count();
        for name in &self.unreached {
            writeln!(f, "FAILED  {name:40} no scenario reaches it")?;
        }
        let seconds: f64 = self.rows.iter().map(|row| row.took.as_secs_f64()).sum();
        let names: std::collections::BTreeSet<&str> = self.rows.iter().map(Row::name).collect();
        write!(
            f,
            "{} failpoints, {} faults, {failed} failed, {} failpoints not reached, {seconds:.0} s",
            names.len(),
            self.rows.len(),
            self.unreached.len()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(outcome: Result<String>) -> Row {
        Row::new(CrashScenario::Pull, "install.begun:2", outcome, Duration::from_secs(1))
    }

    #[test]
    fn a_run_passes_only_if_every_failpoint_was_reached_and_every_node_recovered() {
        let good = || Table { rows: vec![row(Ok("restarted".into()))], unreached: Vec::new() };
        assert!(good().is_ok());
        assert!(!Table::default().is_ok(), "nothing was triggered");
        let mut unreached = good();
        unreached.unreached.push("log.append.begun".into());
        assert!(!unreached.is_ok() && unreached.to_string().contains("log.append.begun"));
        let mut failed = good();
        failed.rows.push(row(Err(anyhow::anyhow!("a write is lost"))));
        assert!(!failed.is_ok());
        assert!(failed.rows[1].to_string().starts_with("FAILED"));
        assert_eq!(failed.rows[1].name(), "install.begun");
    }
}
