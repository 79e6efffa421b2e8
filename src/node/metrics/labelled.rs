//! The metrics with labels: health conditions, requests, and the mirrors of this cluster.
//!
//! The values of labels come from fixed tables in the code, or are names of mirrors and clients, so
//! no request can add a series. For a caller who may not see the names, these labels are empty, and
//! one series has the largest value.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use ratoon_model::proto::v1;
use ratoon_model::types::ConditionCode;

use super::{Sources, shortened};
use crate::meters::trace::Stage;
use crate::meters::{Histogram, MethodCounts, Protocol};

#[derive(Default)]
pub struct Timings {
    pub requests: Vec<((Protocol, Cow<'static, str>), MethodCounts)>,
    pub stages: Vec<(Stage, Histogram)>,
    pub log_writes: Histogram,
}

type Labels = Vec<(&'static str, String)>;

#[derive(Debug)]
enum Series {
    Gauges(Vec<(Labels, f64)>),
    Counters(Vec<(Labels, u64)>),
    Histograms(Vec<(Labels, Histogram)>),
}

/// Each metric with its full name and its description.
#[derive(Debug)]
pub(super) struct Labelled(Vec<(&'static str, &'static str, Series)>);

impl Labelled {
    pub fn of(sources: &Sources) -> Labelled {
        let Timings { requests, stages, log_writes } = &sources.timings;
        let of_method = |(protocol, method): &(Protocol, Cow<'_, str>)| {
            vec![("protocol", protocol.name().to_owned()), ("method", method.to_string())]
        };
        let durations =
            requests.iter().map(|(method, counts)| (of_method(method), counts.durations.clone()));
        let results = requests.iter().flat_map(|(method, counts)| {
            counts.results.iter().map(move |(code, count)| {
                ([of_method(method), vec![("code", (*code).to_owned())]].concat(), *count)
            })
        });

        let stages = stages
            .iter()
            .map(|(stage, waits)| (vec![("stage", stage.name().to_owned())], waits.clone()));
        let conditions = &sources.status.conditions;

        Labelled(vec![
            (
                "ratoon_conditions",
                "Health conditions that this node reports. Labels: code, severity.",
                by_code(conditions, |ages| ages.len() as f64),
            ),
            (
                "ratoon_condition_age_seconds",
                "Age of the oldest health condition with these labels: code, severity.",
                by_code(conditions, |ages| seconds(ages.iter().copied().max())),
            ),
            (
                "ratoon_mirror_lag_seconds",
                "Replication lag of a mirror that this cluster has or pushes. Alert above what you can \
             afford to lose. Labels: scope, and client (that pushes it here, or empty).",
                mirrors(sources),
            ),
            (
                "ratoon_remote_mirror_lag_seconds",
                "At a source, the largest replication lag of the mirrors in other clusters. \
             Label: client.",
                remote_mirrors(sources),
            ),
            (
                "ratoon_requests_total",
                "Completed requests. Labels: protocol (grpc, http or s3), method, and code (ok, \
             cancelled, or an error code).",
                Series::Counters(results.collect()),
            ),
            (
                "ratoon_request_duration_seconds",
                "Latency until the response begins. Labels: protocol, method.",
                Series::Histograms(durations.collect()),
            ),
            (
                "ratoon_request_stage_duration_seconds",
                "Time that writes and linearizable reads have waited in a stage. Label: stage.",
                Series::Histograms(stages.collect()),
            ),
            (
                "ratoon_raft_log_write_duration_seconds",
                "Latency of a write to the Raft log, with its fsync.",
                Series::Histograms(vec![(Vec::new(), log_writes.clone())]),
            ),
        ])
    }
}

fn seconds(ms: Option<u64>) -> f64 {
    ms.unwrap_or(0) as f64 / 1_000.0
}

/// Builds one gauge for each health condition. Every code has a series, so that an alert can tell a
/// healthy node from a missing node.
fn by_code(conditions: &[v1::HealthCondition], of_ages: fn(&[u64]) -> f64) -> Series {
    let gauge = |code: &ConditionCode| {
        let ages: Vec<u64> = conditions
            .iter()
            .filter(|found| found.code == code.as_str())
            .map(|found| found.age_ms)
            .collect();
        (
            vec![
                ("code", code.as_str().to_owned()),
                ("severity", code.severity().name().to_owned()),
            ],
            of_ages(&ages),
        )
    };
    Series::Gauges(ConditionCode::ALL.iter().map(gauge).collect())
}

fn label_of(name: &str, sources: &Sources) -> String {
    if sources.shows_names { name.to_owned() } else { String::new() }
}

/// A mirror without content lags by the time for which its source has been silent.
fn mirrors(sources: &Sources) -> Series {
    let mut lags = BTreeMap::<Labels, Option<u64>>::new();
    for mirror in sources.replications.iter().filter(|replication| replication.is_mirror) {
        let labels = vec![
            ("scope", label_of(&mirror.scope, sources)),
            ("client", label_of(&mirror.pushed_by, sources)),
        ];
        let largest = lags.entry(labels).or_default();
        *largest = mirror.lag_ms.or(Some(mirror.silence_ms)).max(*largest);
    }
    Series::Gauges(lags.into_iter().map(|(labels, lag_ms)| (labels, seconds(lag_ms))).collect())
}

fn remote_mirrors(sources: &Sources) -> Series {
    let mut lags = BTreeMap::<String, Option<u64>>::new();
    for (slot, mirror) in sources.slots.iter().filter_map(|slot| Some((slot, slot.mirror?))) {
        let largest = lags.entry(label_of(&slot.client, sources)).or_default();
        *largest = mirror.lag_ms.or(Some(mirror.progress_age_ms)).max(*largest);
    }
    Series::Gauges(
        lags.into_iter()
            .map(|(client, lag_ms)| (vec![("client", client)], seconds(lag_ms)))
            .collect(),
    )
}

impl Collector for Labelled {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (name, help, series) in &self.0 {
            // The library adds `_total` to a counter itself.
            let name = shortened(name, help).0.trim_end_matches("_total");
            match series {
                Series::Gauges(all) => {
                    let mut metric =
                        encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
                    all.iter().try_for_each(|(labels, value)| {
                        metric.encode_family(labels)?.encode_gauge(value)
                    })?;
                }
                Series::Counters(all) => {
                    let mut metric =
                        encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
                    all.iter().try_for_each(|(labels, count)| {
                        metric
                            .encode_family(labels)?
                            .encode_counter::<NoLabelSet, _, u64>(count, None)
                    })?;
                }
                Series::Histograms(all) => {
                    let mut metric =
                        encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
                    for (labels, histogram) in all {
                        let sum = histogram.sum().as_secs_f64();
                        let count = histogram.count();
                        let buckets = histogram.buckets();
                        if labels.is_empty() {
                            metric.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
                        } else {
                            metric
                                .encode_family(labels)?
                                .encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
                        }
                    }
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::render;
    use super::*;

    #[test]
    fn every_code_has_a_series_that_counts_its_conditions() {
        for code in ConditionCode::ALL {
            let labels =
                format!(r#"{{code="{}",severity="{}"}}"#, code.as_str(), code.severity().name());
            let mut sources = Sources::default();
            assert!(render(&sources).contains(&format!("\nratoon_conditions{labels} 0.0\n")));
            let condition = |age_ms| v1::HealthCondition {
                code: code.as_str().to_owned(),
                age_ms,
                ..Default::default()
            };
            sources.status.conditions = vec![condition(1_500), condition(7)];
            let text = render(&sources);
            assert!(text.contains(&format!("\nratoon_conditions{labels} 2.0\n")), "{text}");
            assert!(
                text.contains(&format!("\nratoon_condition_age_seconds{labels} 1.5\n")),
                "{text}"
            );
        }
    }

    #[test]
    fn the_lag_of_a_pushed_mirror_names_its_site_only_to_a_caller_who_may_see_it() {
        let of = |site: &str, lag_ms| v1::Replication {
            scope: format!("{site}/sales"),
            pushed_by: site.into(),
            is_mirror: true,
            lag_ms,
            silence_ms: 7_000,
            ..Default::default()
        };
        let replications = vec![of("lyon", Some(45_000)), of("oslo", None)];
        let mut sources = Sources { replications, ..Default::default() };
        let anonymous = render(&sources);
        assert!(anonymous.contains(r#"_lag_seconds{scope="",client=""} 45.0"#));
        assert!(!anonymous.contains("lyon") && !anonymous.contains("oslo"));

        sources.shows_names = true;
        let rendered = render(&sources);
        assert!(rendered.contains(r#"_lag_seconds{scope="lyon/sales",client="lyon"} 45.0"#));
        assert!(rendered.contains(r#"_lag_seconds{scope="oslo/sales",client="oslo"} 7.0"#));
    }

    #[test]
    fn a_mirror_without_content_lags_by_the_time_since_it_began() {
        let mirror =
            Some(v1::MirrorProgress { lag_ms: None, progress_age_ms: 90_000, report_age_ms: 0 });
        let slots = vec![v1::NamedWatch { client: "shop".into(), mirror, ..Default::default() }];
        assert!(
            render(&Sources { slots, shows_names: true, ..Default::default() })
                .contains(r#"ratoon_remote_mirror_lag_seconds{client="shop"} 90.0"#)
        );
    }
}
