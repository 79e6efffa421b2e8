//! Recent request statistics: a time series of the last minutes, and the load per client in the
//! last seconds.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ratoon_api::parse::milliseconds;
use ratoon_client::status::http_status;
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, Name};

use super::Histogram;
use super::trace::{Pace, Trace};

const SAMPLE_MS: u64 = 5_000;
const SAMPLES: u64 = 60;
/// The length of a window for the load per client. Requests are counted in the current window and
/// in the previous window.
const CLIENT_WINDOW_MS: u64 = 15_000;
const BUSIEST_CLIENTS: usize = 8;

/// The recent request statistics. Times are milliseconds since the start.
#[derive(Default)]
pub(super) struct Recent {
    /// The samples that have requests, the oldest first.
    samples: VecDeque<Sample>,
    /// The load of each client, by the number of the window.
    clients: BTreeMap<u64, BTreeMap<Name, Load>>,
}

#[derive(Default)]
struct Sample {
    number: u64,
    requests: u64,
    failures: u64,
    durations: Histogram,
}

#[derive(Clone, Copy, Default)]
struct Load {
    requests: u64,
    busy: Duration,
    overloaded: u64,
}

impl Recent {
    pub fn add(&mut self, uptime: Duration, trace: &Trace, took: Duration) {
        let now_ms = milliseconds(uptime);
        let number = now_ms / SAMPLE_MS;
        if self.samples.back().is_none_or(|last| last.number < number) {
            self.samples.retain(|sample| sample.number + SAMPLES >= number);
            self.samples.push_back(Sample { number, ..Sample::default() });
            self.clients.retain(|window, _| window + 1 >= now_ms / CLIENT_WINDOW_MS);
        }
        let sample = self.samples.back_mut().expect("there is a sample for now");
        sample.requests += 1;
        if trace.failure.is_some_and(is_fault_of_node) {
            sample.failures += 1;
        }
        if trace.pace == Pace::Prompt {
            sample.durations.observe(took);
        }
        let Some(client) = &trace.client else { return };
        let load = self
            .clients
            .entry(now_ms / CLIENT_WINDOW_MS)
            .or_default()
            .entry(client.clone())
            .or_default();
        load.requests += 1;
        load.busy += trace.attributed(took);
        if trace.failure == Some(Code::Overloaded) {
            load.overloaded += 1;
        }
    }

    /// All complete samples, including empty samples.
    pub fn samples(&self, uptime: Duration) -> Vec<v1::RequestSample> {
        let now_ms = milliseconds(uptime);
        let running = now_ms / SAMPLE_MS;
        let empty = Sample::default();
        let per_second = |count: u64| count as f64 * 1_000.0 / SAMPLE_MS as f64;
        let describe = |number: u64| {
            let sample =
                self.samples.iter().find(|sample| sample.number == number).unwrap_or(&empty);
            v1::RequestSample {
                age_ms: now_ms - (number + 1) * SAMPLE_MS,
                requests_per_second: per_second(sample.requests),
                failures_per_second: per_second(sample.failures),
                median_us: sample.durations.quantile_us(0.5),
                p99_us: sample.durations.quantile_us(0.99),
            }
        };
        (running.saturating_sub(SAMPLES)..running).map(describe).collect()
    }

    /// Returns the load per client: first the clients with refused requests, then the busiest.
    pub fn clients(&self, uptime: Duration) -> Vec<v1::ClientLoad> {
        let now_ms = milliseconds(uptime);
        let first_window = (now_ms / CLIENT_WINDOW_MS).saturating_sub(1);
        let seconds = (now_ms - first_window * CLIENT_WINDOW_MS).max(1_000) as f64 / 1_000.0;
        let mut sums = BTreeMap::<&Name, v1::ClientLoad>::new();
        for (client, load) in self.clients.range(first_window..).flat_map(|(_, window)| window) {
            let sum = sums.entry(client).or_insert_with(|| v1::ClientLoad {
                client: client.to_string(),
                ..Default::default()
            });
            sum.requests_per_second += load.requests as f64 / seconds;
            sum.in_progress += load.busy.as_secs_f64() / seconds;
            sum.overloaded += load.overloaded;
        }
        let mut clients: Vec<_> = sums.into_values().collect();
        clients.sort_by(|one, other| {
            other
                .overloaded
                .cmp(&one.overloaded)
                .then(other.in_progress.total_cmp(&one.in_progress))
        });
        clients.truncate(BUSIEST_CLIENTS);
        clients
    }
}

impl Trace {
    /// The part of the duration for which the node is responsible.
    pub(super) fn attributed(&self, took: Duration) -> Duration {
        match self.pace {
            Pace::Prompt => took,
            Pace::Open => self.waited.iter().sum(),
        }
    }
}

fn is_fault_of_node(code: Code) -> bool {
    code == Code::Overloaded || (http_status(code) >= 500 && code != Code::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trace(client: &str, failure: Option<Code>) -> Trace {
        Trace {
            client: Name::parse("client", client).ok(),
            failure,
            pace: Pace::Prompt,
            ..Trace::default()
        }
    }

    #[test]
    fn idle_seconds_are_samples_too_and_a_missing_record_is_no_failure() {
        let mut recent = Recent::default();
        recent.add(Duration::from_secs(1), &trace("a", Some(Code::RecordNotFound)), Duration::ZERO);
        recent.add(Duration::from_secs(11), &trace("a", Some(Code::NoQuorum)), Duration::ZERO);
        let rates = |now_ms| {
            Vec::from_iter(
                recent
                    .samples(now_ms)
                    .iter()
                    .map(|sample| (sample.requests_per_second, sample.failures_per_second)),
            )
        };
        assert_eq!(rates(Duration::from_secs(16)), [(0.2, 0.0), (0.0, 0.0), (0.2, 0.2)]);
        assert_eq!(rates(Duration::from_hours(1)), [(0.0, 0.0); 60]);
    }

    #[test]
    fn a_refused_client_comes_first_and_is_forgotten_within_two_windows() {
        let mut recent = Recent::default();
        recent.add(Duration::from_secs(1), &trace("busy", None), Duration::from_secs(20));
        recent.add(
            Duration::from_secs(1),
            &trace("refused", Some(Code::Overloaded)),
            Duration::ZERO,
        );
        let clients = recent.clients(Duration::from_secs(20));
        assert_eq!(
            (&*clients[0].client, &*clients[1].client, clients[1].in_progress),
            ("refused", "busy", 1.0)
        );
        assert!(recent.clients(Duration::from_secs(30)).is_empty());
    }
}
