//! The report as a self-contained HTML page.

use std::fmt::Write as _;

use ratoon_harness::measure::shown;

use super::report::{Quantiles, Report, Verdict};
use super::timeline::seconds;

const STYLE: &str = "
:root { color-scheme: light dark; --line: #8884; --ok: light-dark(#17693f, #6fd09a);
  --failed: light-dark(#b3261e, #ff958c); --incomplete: light-dark(#855200, #edb95c) }
body { max-width: 60rem; margin: 2rem auto; padding: 0 1rem; font: 15px/1.5 system-ui, sans-serif }
h1 { margin-bottom: 0 } h2 { margin: 2rem 0 .5rem; font-size: 1.1rem }
.verdict { padding: .75rem 1rem; border: 2px solid; border-radius: 8px; font-size: 1.2rem; font-weight: 600 }
.ok { color: var(--ok) } .failed { color: var(--failed) } .incomplete { color: var(--incomplete) }
svg { max-width: 100%; height: auto; border: 1px solid var(--line); border-radius: 8px }
.table { overflow-x: auto } table { width: 100%; border-collapse: collapse; font-variant-numeric: tabular-nums }
th, td { padding: .3rem .75rem .3rem 0; border-top: 1px solid var(--line); text-align: left; vertical-align: top }
td { white-space: pre-wrap } td:first-child { min-width: 5rem } td:last-child { overflow-wrap: anywhere; min-width: 6rem }";

impl Report {
    pub fn html(&self) -> String {
        let tone = match self.verdict {
            Verdict::Passed => "ok",
            Verdict::Failed => "failed",
            Verdict::Incomplete => "incomplete",
        };
        let totals = &self.totals;
        let name = escaped(&self.scenario);
        let mut page = format!(
            "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\">\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
             <title>{name}: {tone}</title><style>{STYLE}</style>\n\
             <h1>Chaos test: {name}</h1>\
             <p>Seed {}. In {:.0} s, the test clients sent {} operations, of which {} got no answer. \
             {} writes were acknowledged, and {} had an unknown outcome. Times count from the start of the \
             cluster.</p><p class=\"verdict {tone}\">{}</p>\n{}",
            self.seed,
            self.seconds,
            totals.operations,
            totals.unanswered,
            totals.acknowledged,
            totals.unknown,
            escaped(&self.verdict_text()),
            self.picture(),
        );
        self.write_checks_html(&mut page);
        self.write_course_html(&mut page);
        page + "</html>\n"
    }

    fn write_checks_html(&self, page: &mut String) {
        let checks = |ok| {
            let chosen = self.checks.iter().filter(move |check| check.ok == ok);
            chosen.map(|check| [check.name.clone(), check.detail.clone()])
        };
        table(page, "Failed checks", ["check", "evidence"], checks(false));
        let unchecked = self.unchecked.iter().map(|entry| [entry.what.clone(), entry.why.clone()]);
        table(page, "Not checked", ["what", "why"], unchecked);
        table(page, "Passed checks", ["check", "figures"], checks(true));
    }

    fn write_course_html(&self, page: &mut String) {
        let faults = self.faults.iter().map(|fault| {
            let lasted_us = fault.ended_us.unwrap_or(fault.began_us) - fault.began_us;
            let [began, lasted] =
                [fault.began_us, lasted_us].map(|us| format!("{:.1} s", seconds(us)));
            let effect = match fault.stopped {
                0 => format!("{} packets dropped", fault.dropped_datagrams),
                stopped => format!("processes stopped: {stopped}"),
            };
            [began, fault.kind.clone(), fault.detail.clone(), lasted, effect]
        });
        table(page, "Faults", ["at", "fault", "target", "lasted", "effect"], faults);
        let transfers = self.transfers.iter().map(|transfer| {
            [
                format!("{:.1} s", transfer.began_seconds),
                format!("node {}", transfer.receiver),
                if transfer.is_by_ranges { "key ranges" } else { "chunks" }.to_owned(),
                shown(transfer.message_bytes),
                shown(transfer.total_bytes),
                shown(transfer.received_bytes),
                transfer.resumes.to_string(),
                shown(transfer.resent_bytes + transfer.discarded_bytes),
                transfer.state.to_lowercase(),
            ]
        });
        let header =
            ["at", "to", "by", "MsgSnapshot", "size", "received", "resumes", "wasted", "result"];
        table(page, "Transfers", header, transfers);
        let figures = |of: &Quantiles| match of.count {
            0 => "none".to_owned(),
            _ => format!("{:.0} / {:.0} / {:.0}", of.p50_ms, of.p99_ms, of.max_ms),
        };
        let latencies = self.latencies.iter().map(|of| {
            [of.during.clone(), figures(&of.puts), figures(&of.gets), of.unanswered.to_string()]
        });
        let header = ["during", "writes", "reads", "unanswered"];
        table(
            page,
            "Latency of answered requests in ms: median / p99 / maximum",
            header,
            latencies,
        );
        let events = self
            .events
            .iter()
            .map(|event| [format!("{:.1} s", event.at_seconds), event.text.clone()]);
        table(page, "Timeline", ["at", "event"], events);
    }
}

/// Writes an HTML table, or nothing if there are no rows.
fn table<const N: usize>(
    page: &mut String,
    title: &str,
    header: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) {
    let row = |cells: [String; N]| {
        format!("<tr>{}\n", cells.map(|cell| format!("<td>{}", escaped(&cell))).concat())
    };
    let body: String = rows.map(row).collect();
    if !body.is_empty() {
        let header = header.map(|title| format!("<th>{title}")).concat();
        write!(
            page,
            "<h2>{title}</h2><div class=\"table\"><table><tr>{header}\n{body}</table></div>"
        )
        .expect("writing to a string cannot fail");
    }
}

/// Escapes text for use between tags.
pub(super) fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::super::checks::Check;
    use super::*;

    #[test]
    fn the_output_of_a_workload_cannot_become_markup() {
        let hostile = || "<script>alert(1)</script>".to_owned();
        let checks = vec![Check { name: hostile(), ok: false, detail: hostile() }];
        let page =
            Report { scenario: hostile(), about: hostile(), checks, ..Report::default() }.html();
        assert!(!page.contains("<script") && page.contains("Failed checks"), "{page}");
    }
}
