//! Counts the requests of all protocols, and logs the slow ones.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, Name};
use ratoon_net::LogLimit;
use slog::{Logger, warn};

use super::Histogram;
use super::recent::Recent;
use super::trace::{CURRENT, Stage, Trace};

/// The maximum number of slow requests that are logged per minute.
const SLOW_LINES_MAX: u64 = 20;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Protocol {
    Grpc,
    Http,
    S3,
}

impl Protocol {
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Grpc => "grpc",
            Protocol::Http => "http",
            Protocol::S3 => "s3",
        }
    }
}

#[derive(Clone, Default)]
pub struct MethodCounts {
    /// The latencies, measured until the response begins.
    pub durations: Histogram,
    /// The number of requests by result: `ok`, `cancelled`, or the code of the failure.
    pub results: BTreeMap<&'static str, u64>,
}

pub struct Requests {
    started: Instant,
    /// The duration from which a request is logged as slow; `None` if no request is logged.
    slow: Option<Duration>,
    slow_log: LogLimit,
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    by_method: BTreeMap<(Protocol, Cow<'static, str>), MethodCounts>,
    recent: Recent,
}

/// A guard that counts its request when it is dropped, and so also if the client has given up.
struct Running<'a> {
    requests: &'a Requests,
    protocol: Protocol,
    began: Instant,
    trace: Arc<Mutex<Trace>>,
    is_answered: bool,
}

impl Requests {
    /// Creates the counters. A request that takes `slow` or longer is logged.
    pub fn new(slow: Option<Duration>, logger: Logger) -> Self {
        Requests {
            started: Instant::now(),
            slow,
            slow_log: LogLimit::new(logger, SLOW_LINES_MAX),
            counts: Mutex::default(),
        }
    }

    /// Serves one request. `serving` describes it with the functions of `trace`.
    pub async fn measure<T>(&self, protocol: Protocol, serving: impl Future<Output = T>) -> T {
        let mut running = Running {
            requests: self,
            protocol,
            began: Instant::now(),
            trace: Arc::default(),
            is_answered: false,
        };
        let answer = CURRENT.scope(running.trace.clone(), serving).await;
        running.is_answered = true;
        answer
    }

    /// Returns the counts per method since the start.
    pub fn by_method(&self) -> BTreeMap<(Protocol, Cow<'static, str>), MethodCounts> {
        self.counts.lock().by_method.clone()
    }

    pub fn recent(&self) -> (Vec<v1::RequestSample>, Vec<v1::ClientLoad>) {
        let counts = self.counts.lock();
        let uptime = self.started.elapsed();
        (counts.recent.samples(uptime), counts.recent.clients(uptime))
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        let requests = self.requests;
        let trace = self.trace.lock();
        let took = now - self.began;
        let method = trace.method.clone().unwrap_or(Cow::Borrowed("unknown"));
        let result =
            trace.failure.map_or(if self.is_answered { "ok" } else { "cancelled" }, Code::as_str);
        if requests.slow.is_some_and(|slow| trace.attributed(took) >= slow)
            // The runtime may be gone when the process exits.
            && tokio::runtime::Handle::try_current().is_ok()
            && let Some(logger) = requests.slow_log.admit("slow requests")
        {
            warn!(logger, "a slow request"; "protocol" => self.protocol.name(), "method" => &*method,
                "client" => trace.client.as_ref().map(Name::as_str), "result" => result,
                "took_ms" => took.as_millis() as u64, "stages_ms" => stages_text(&trace, took));
        }
        let mut counts = requests.counts.lock();
        counts.recent.add(now - requests.started, &trace, took);
        let of_method = counts.by_method.entry((self.protocol, method)).or_default();
        of_method.durations.observe(took);
        *of_method.results.entry(result).or_default() += 1;
    }
}

/// Formats the time spent in each stage, like `queue=3 sync=502 other=1`.
fn stages_text(trace: &Trace, took: Duration) -> String {
    let other = took.saturating_sub(trace.waited.iter().sum());
    let stages =
        Stage::ALL.map(Stage::name).into_iter().zip(trace.waited).chain([("other", other)]);
    let stages = stages.filter(|(_, waited)| waited.as_millis() > 0);
    stages
        .map(|(name, waited)| format!("{name}={}", waited.as_millis()))
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::super::trace::{self, Pace};
    use super::*;

    #[test]
    fn every_request_counts_once_even_if_its_client_has_given_up() {
        let requests = Requests::new(None, Logger::root(slog::Discard, slog::o!()));
        for (failure, ends) in [(None, true), (Some(Code::DiskFull), true), (None, false)] {
            let serving = async {
                trace::note_method("Put", Pace::Prompt);
                trace::note_failure(failure);
                if !ends {
                    std::future::pending::<()>().await;
                }
            };
            requests.measure(Protocol::Http, serving).now_or_never();
        }
        let counts = &requests.by_method()[&(Protocol::Http, "Put".into())];
        assert_eq!(counts.results, [("cancelled", 1), ("disk_full", 1), ("ok", 1)].into());
        assert_eq!(counts.durations.count(), 3);
    }

    #[test]
    fn the_stages_of_a_slow_request_add_up() {
        let mut trace = Trace::default();
        trace.waited[Stage::Sync as usize] = Duration::from_millis(502);
        assert_eq!(stages_text(&trace, Duration::from_millis(510)), "sync=502 other=8");
    }
}
