//! Collects the measurements, and formats them as table rows, comparisons and JSON.

use std::collections::BTreeMap;

use serde::Serialize;

use super::baseline::Appends;
use super::load::Measured;
use super::support::machine::Machine;
use super::support::report::{Spread, digits, shown};
use super::workload::Load;

pub const COLUMNS: &[&str] = &[
    "load",
    "store",
    "operations/s",
    "p50 ms",
    "p99 ms",
    "CPU us/op, nodes",
    "CPU us/op, clients",
    "log syncs/op",
];

const BASELINE: &str = "append and fdatasync, 1 writer";

/// Measurements by load and store. `order` lists the pairs of load and store in the order of their
/// first measurement.
#[derive(Default)]
pub struct Figures {
    baseline: Vec<Appends>,
    order: Vec<(Load, String)>,
    measured: BTreeMap<String, Vec<Measured>>,
    /// For each store, what one node wrote to its disk per put, on average over all loads and runs.
    disk_bytes_per_put: BTreeMap<String, u64>,
}

#[derive(Serialize)]
struct Row {
    load: String,
    store: String,
    operations_per_second: Option<Spread>,
    p50_milliseconds: Option<Spread>,
    p99_milliseconds: Option<Spread>,
    nodes_cpu_microseconds_per_operation: Option<Spread>,
    clients_cpu_microseconds_per_operation: Option<Spread>,
    leader_log_syncs_per_operation: Option<Spread>,
}

fn row_key(load: &Load, store: &str) -> String {
    format!("{load}; {store}")
}

/// The geometric mean of the ratios, with two standard errors if there are several.
fn mean_ratio(ratios: impl Iterator<Item = f64>) -> String {
    let logs: Vec<f64> = ratios.map(f64::ln).collect();
    let count = logs.len() as f64;
    let mean = logs.iter().sum::<f64>() / count;
    if logs.len() < 2 {
        return format!("{}x", digits(mean.exp()));
    }
    let variance = logs.iter().map(|log| (log - mean).powi(2)).sum::<f64>() / (count - 1.0);
    format!("{}x (±{:.1} %)", digits(mean.exp()), 200.0 * (variance / count).sqrt())
}

impl Figures {
    pub fn add_baseline(&mut self, appends: Appends) {
        self.baseline.push(appends);
    }

    pub fn add(&mut self, store: &str, load: &Load, measured: Measured) {
        let key = (*load, store.to_owned());
        if !self.order.contains(&key) {
            self.order.push(key);
        }
        self.measured.entry(row_key(load, store)).or_default().push(measured);
    }

    /// Divides what one node has written by all puts of its store. Returns a note with the result, if
    /// there were puts.
    pub fn add_disk_bytes(&mut self, store: &str, bytes: u64) -> Option<String> {
        let loads = self.order.iter().filter(|(_, name)| name == store);
        let runs = loads.flat_map(|(load, _)| &self.measured[&row_key(load, store)]);
        let puts: u64 = runs.map(|measured| measured.puts).sum();
        let per_put = bytes.checked_div(puts)?;
        self.disk_bytes_per_put.insert(store.to_owned(), per_put);
        Some(format!(
            "{store}: each node wrote {per_put} bytes to its disk per put, in {puts} puts"
        ))
    }

    fn spread(
        &self,
        load: &Load,
        store: &str,
        figure: impl Fn(&Measured) -> f64,
    ) -> Option<Spread> {
        Spread::of(
            self.measured.get(&row_key(load, store))?.iter().map(figure).filter(|it| !it.is_nan()),
        )
    }

    fn row(&self, load: &Load, store: &str) -> Row {
        let spread = |figure: fn(&Measured) -> f64| self.spread(load, store, figure);
        Row {
            load: load.to_string(),
            store: store.to_owned(),
            operations_per_second: spread(|measured| measured.rate),
            p50_milliseconds: spread(|measured| measured.milliseconds(0.5)),
            p99_milliseconds: spread(|measured| measured.milliseconds(0.99)),
            nodes_cpu_microseconds_per_operation: spread(|m| m.servers_cpu_microseconds),
            clients_cpu_microseconds_per_operation: spread(|m| m.client_cpu_microseconds),
            leader_log_syncs_per_operation: spread(|measured| measured.syncs),
        }
    }

    fn all(&self) -> Vec<Row> {
        let baseline = |figure: fn(&Appends) -> f64| Spread::of(self.baseline.iter().map(figure));
        let quantile = |appends: &Appends, quantile| {
            appends.latencies.value_at_quantile(quantile) as f64 / 1000.0
        };
        let mut rows = vec![Row {
            load: BASELINE.to_owned(),
            store: "the disk".to_owned(),
            operations_per_second: baseline(|appends| appends.rate),
            p50_milliseconds: Spread::of(self.baseline.iter().map(|run| quantile(run, 0.5))),
            p99_milliseconds: Spread::of(self.baseline.iter().map(|run| quantile(run, 0.99))),
            nodes_cpu_microseconds_per_operation: None,
            clients_cpu_microseconds_per_operation: None,
            leader_log_syncs_per_operation: None,
        }];
        rows.extend(self.order.iter().map(|(load, store)| self.row(load, store)));
        rows
    }

    pub fn rows(&self) -> Vec<Vec<String>> {
        let cells = |row: Row| {
            let mut cells = vec![row.load, row.store];
            cells.extend(
                [
                    row.operations_per_second,
                    row.p50_milliseconds,
                    row.p99_milliseconds,
                    row.nodes_cpu_microseconds_per_operation,
                    row.clients_cpu_microseconds_per_operation,
                    row.leader_log_syncs_per_operation,
                ]
                .map(shown),
            );
            cells
        };
        self.all().into_iter().map(cells).collect()
    }

    /// Compares a store with others, for each load that both have run. The speed of a shared machine
    /// drifts, so only measurements of the same run are compared.
    pub fn comparisons(&self, own: &str, is_peer: impl Fn(&str) -> bool) -> Vec<String> {
        let has_run = |load| self.measured.contains_key(&row_key(load, own));
        let others = self
            .order
            .iter()
            .filter(|(load, store)| store != own && is_peer(store) && has_run(load));
        let compare = |(load, other): &(Load, String)| {
            let ratio = |figure: fn(&Measured) -> f64| {
                let runs = |store| self.measured[&row_key(load, store)].iter().map(figure);
                mean_ratio(runs(own).zip(runs(other)).map(|(own, other)| own / other))
            };
            format!(
                "{load}: {own} has {} the rate of {other}, {} its p50, {} its p99, {} its CPU time",
                ratio(|measured| measured.rate),
                ratio(|measured| measured.milliseconds(0.5)),
                ratio(|measured| measured.milliseconds(0.99)),
                ratio(|measured| measured.servers_cpu_microseconds),
            )
        };
        others.map(compare).collect()
    }

    pub fn document(&self, machine: &Machine, notes: &[String]) -> impl Serialize {
        serde_json::json!({
            "machine": machine, "rows": self.all(), "disk_bytes_per_put": self.disk_bytes_per_put,
            "notes": notes,
        })
    }
}
