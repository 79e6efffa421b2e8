//! Time series of a run: how much of a snapshot had arrived, and the latency of clients.

use std::collections::BTreeMap;

use ratoon_history::History;
use serde::{Deserialize, Serialize};

use super::timeline::seconds;

/// Operations are grouped by the interval of this length in which they began.
const INTERVAL_US: u64 = 500_000;

/// All times are seconds since the start of the run.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Course {
    pub progress: Vec<Progress>,
    pub latencies: Vec<Latency>,
}

/// What a receiver has reported of its pull.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Progress {
    pub seconds: f64,
    pub receiver: u64,
    /// The log index of the snapshot, which tells the pulls of one receiver apart.
    #[serde(default)]
    pub index: u64,
    #[serde(default)]
    pub is_by_ranges: bool,
    /// Without what the receiver had already.
    pub done_bytes: u64,
}

/// The operations that began in one interval, with or without a response.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Latency {
    /// The middle of the interval.
    pub seconds: f64,
    pub median_ms: f64,
    pub max_ms: f64,
}

/// One item for each interval in which operations began, in order.
pub fn latencies_over_time(history: &History) -> Vec<Latency> {
    let mut intervals: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for operation in &history.operations {
        let Some((ended_us, _)) = &operation.ended else { continue };
        let interval = intervals.entry(operation.called_us / INTERVAL_US).or_default();
        interval.push(ended_us - operation.called_us);
    }
    let summarize = |(number, mut took_us): (u64, Vec<u64>)| {
        took_us.sort_unstable();
        Latency {
            seconds: seconds(number * INTERVAL_US + INTERVAL_US / 2),
            median_ms: took_us[took_us.len() / 2] as f64 / 1e3,
            max_ms: took_us[took_us.len() - 1] as f64 / 1e3,
        }
    };
    intervals.into_iter().map(summarize).collect()
}

#[cfg(test)]
mod tests {
    use ratoon_history::{Effect, Outcome};

    use super::*;

    #[test]
    fn an_operation_counts_for_the_interval_in_which_it_began() {
        let mut history = History::default();
        for (called_us, took_us) in [(0, 1_000), (10, 3_000), (20, 2_000_000), (1_100_000, 5_000)] {
            let id = history.begin(called_us, Effect::Get(b"k".to_vec()));
            history.end(id, called_us + took_us, Outcome::NotDone);
        }
        let expected = [
            Latency { seconds: 0.25, median_ms: 3.0, max_ms: 2_000.0 },
            Latency { seconds: 1.25, median_ms: 5.0, max_ms: 5.0 },
        ];
        assert_eq!(latencies_over_time(&history), expected);
    }
}
