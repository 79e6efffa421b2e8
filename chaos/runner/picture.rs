//! Draws a run as SVG: the bytes of snapshots above, the latency of clients below, and the faults
//! across both.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::ops::Range;

use super::course::{Course, Latency};
use super::html::escaped;
use super::timeline::{Fault, seconds};

const WIDTH: f64 = 880.0;
const HEIGHT: f64 = 470.0;
/// Pixels of the two plots. The y axis of SVG points down.
const PLOT_X: Range<f64> = 70.0..860.0;
const BYTES_Y: Range<f64> = 270.0..76.0;
const LATENCY_Y: Range<f64> = 430.0..315.0;
/// The latency axis is logarithmic: from 0.1 ms to 10 s.
const LATENCY_EXPONENTS: Range<f64> = -1.0..4.0;
const MIB: f64 = (1 << 20) as f64;
const STYLE: &str = "text { font: 12px sans-serif; fill: #333 } .title { font-size: 15px; font-weight: bold } \
    .grid { stroke: #ddd } .fault { fill: #d1495b; opacity: .15 } .fault-name { fill: #b02e42 } \
    polyline { fill: none; stroke-width: 2; stroke-linejoin: round }";
const GREEN: &str = "#2a7f4f";
const PURPLE: &str = "#7b4fb5";
const BLUE: &str = "#1f6fb2";
const ORANGE: &str = "#d98200";

/// Maps values to pixels.
struct Axis {
    values: Range<f64>,
    pixels: Range<f64>,
}

impl Axis {
    fn pixel(&self, value: f64) -> f64 {
        let share = (value - self.values.start) / (self.values.end - self.values.start);
        self.pixels.start + share.clamp(0.0, 1.0) * (self.pixels.end - self.pixels.start)
    }

    /// Up to eight round values on the axis.
    fn ticks(&self) -> impl Iterator<Item = f64> + use<> {
        let Range { start, end } = self.values;
        let length = end - start;
        let power = 10f64.powf((length / 8.0).log10().floor());
        let steps = [1.0, 2.0, 5.0].map(|factor| factor * power);
        let step = steps.into_iter().find(|step| length / step < 8.0).unwrap_or(10.0 * power);
        // Labels are whole numbers.
        let step = step.max(1.0);
        let first = (start / step).ceil() as u32;
        (first..).map(move |number| f64::from(number) * step).take_while(move |tick| *tick <= end)
    }
}

struct Picture {
    svg: String,
    time: Axis,
}

pub fn draw(title: &str, course: &Course, faults: &[Fault]) -> String {
    let first = course.latencies.first().map_or(0.0, |latency| latency.seconds);
    let last = course.latencies.last().map_or(0.0, |latency| latency.seconds);
    let time = Axis { values: first..last.max(first + 1.0), pixels: PLOT_X };
    let mut picture = Picture { svg: String::new(), time };
    picture.write(title, course, faults).expect("writing to a string cannot fail");
    picture.svg
}

impl Picture {
    fn write(&mut self, title: &str, course: &Course, faults: &[Fault]) -> fmt::Result {
        writeln!(
            self.svg,
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" viewBox="0 0 {WIDTH} {HEIGHT}">"#
        )?;
        writeln!(
            self.svg,
            r#"<style>{STYLE}</style><rect width="100%" height="100%" fill="white"/>"#
        )?;
        self.text((PLOT_X.start, 24.0), r#"class="title""#, title)?;
        faults.iter().try_for_each(|fault| self.fault(fault))?;
        self.bytes(course)?;
        self.latencies(&course.latencies)?;
        for tick in self.time.ticks() {
            let at = (self.time.pixel(tick), LATENCY_Y.start + 20.0);
            self.text(at, r#"text-anchor="middle""#, &format!("{tick} s"))?;
        }
        writeln!(self.svg, "</svg>")
    }

    fn fault(&mut self, fault: &Fault) -> fmt::Result {
        let left = self.time.pixel(seconds(fault.began_us));
        let right = self.time.pixel(fault.ended_us.map_or(f64::MAX, seconds));
        let top = BYTES_Y.end - 6.0;
        let width = (right - left).max(2.0);
        let height = LATENCY_Y.start - top;
        writeln!(
            self.svg,
            r#"<rect class="fault" x="{left:.1}" y="{top}" width="{width:.1}" height="{height}"/>"#
        )?;
        let style = r#"class="fault-name" text-anchor="middle""#;
        self.text((left + width / 2.0, top - 5.0), style, &fault.kind)
    }

    fn bytes(&mut self, course: &Course) -> fmt::Result {
        let most = course.progress.iter().map(|sample| sample.done_bytes).max().unwrap_or(0);
        let axis = Axis { values: 0.0..(most as f64 / MIB).max(1.0), pixels: BYTES_Y };
        for tick in axis.ticks() {
            self.grid_line(axis.pixel(tick), &format!("{tick:.0} MiB"))?;
        }

        let mut pulls: BTreeMap<_, Vec<(f64, f64)>> = BTreeMap::new();
        for sample in &course.progress {
            let colour = if sample.is_by_ranges { PURPLE } else { GREEN };
            let y = axis.pixel(sample.done_bytes as f64 / MIB);
            let pull = (colour, sample.receiver, sample.index);
            pulls.entry(pull).or_default().push((sample.seconds, y));
        }
        pulls.into_iter().try_for_each(|((colour, ..), points)| self.line(colour, points))?;

        self.legend((PLOT_X.start, 46.0), GREEN, "pulled as the chunks of a snapshot")?;
        self.legend((PLOT_X.start + 270.0, 46.0), PURPLE, "pulled as key ranges")
    }

    fn latencies(&mut self, latencies: &[Latency]) -> fmt::Result {
        let axis = Axis { values: LATENCY_EXPONENTS, pixels: LATENCY_Y };
        for (exponent, label) in (0..).zip(["1 ms", "10 ms", "100 ms", "1 s", "10 s"]) {
            self.grid_line(axis.pixel(f64::from(exponent)), label)?;
        }
        let points = |ms: fn(&Latency) -> f64| {
            latencies.iter().map(|of| (of.seconds, axis.pixel(ms(of).log10()))).collect()
        };
        self.line(ORANGE, points(|latency| latency.max_ms))?;
        self.line(BLUE, points(|latency| latency.median_ms))?;
        let y = LATENCY_Y.end - 12.0;
        self.legend((PLOT_X.start, y), BLUE, "latency of clients: the median request")?;
        self.legend((PLOT_X.start + 270.0, y), ORANGE, "the slowest in each half second")
    }

    /// Draws a line. Each point has a time in seconds, and a y in pixels.
    fn line(&mut self, colour: &str, points: Vec<(f64, f64)>) -> fmt::Result {
        write!(self.svg, r#"<polyline stroke="{colour}" points=""#)?;
        for (seconds, y) in points {
            write!(self.svg, "{:.1},{y:.1} ", self.time.pixel(seconds))?;
        }
        writeln!(self.svg, r#""/>"#)
    }

    fn grid_line(&mut self, y: f64, label: &str) -> fmt::Result {
        let Range { start, end } = PLOT_X;
        writeln!(
            self.svg,
            r#"<line class="grid" x1="{start}" x2="{end}" y1="{y:.1}" y2="{y:.1}"/>"#
        )?;
        self.text((start - 8.0, y + 4.0), r#"text-anchor="end""#, label)
    }

    fn legend(&mut self, (x, y): (f64, f64), colour: &str, label: &str) -> fmt::Result {
        let top = y - 6.0;
        writeln!(self.svg, r#"<rect x="{x}" y="{top}" width="14" height="3" fill="{colour}"/>"#)?;
        self.text((x + 20.0, y), "", label)
    }

    fn text(&mut self, (x, y): (f64, f64), attributes: &str, text: &str) -> fmt::Result {
        let text = escaped(text);
        writeln!(self.svg, r#"<text x="{x:.1}" y="{y:.1}" {attributes}>{text}</text>"#)
    }
}

#[cfg(test)]
mod tests {
    use super::super::course::Progress;
    use super::*;

    #[test]
    fn ticks_are_round_and_few() {
        let ticks = |length: f64| {
            Axis { values: 3.0..3.0 + length, pixels: PLOT_X }.ticks().collect::<Vec<_>>()
        };
        assert_eq!(ticks(128.4), [20.0, 40.0, 60.0, 80.0, 100.0, 120.0]);
        assert_eq!(ticks(45.0), [10.0, 20.0, 30.0, 40.0]);
    }

    #[test]
    fn a_transfer_spans_its_plot_from_corner_to_corner() {
        let latency = |seconds| Latency { seconds, median_ms: 1.0, max_ms: 2.0 };
        let progress = |seconds, done_bytes| Progress {
            seconds,
            receiver: 4,
            index: 1,
            is_by_ranges: false,
            done_bytes,
        };
        let course = Course {
            progress: vec![progress(5.0, 0), progress(25.0, 64 << 20)],
            latencies: vec![latency(5.0), latency(25.0)],
        };
        let svg = draw("a < b", &course, &[]);
        assert!(svg.contains(r#"points="70.0,270.0 860.0,76.0 ""#), "{svg}");
        assert!(svg.contains("a &lt; b"));
        // The axis has the times of the timeline, although the clients started later.
        assert!(svg.contains(r#"<text x="70.0" y="450.0" text-anchor="middle">5 s<"#), "{svg}");
    }

    #[test]
    fn a_run_without_samples_has_a_valid_picture() {
        let svg = draw("", &Course::default(), &[]);
        assert!(svg.ends_with("</svg>\n") && !svg.contains("NaN"), "{svg}");
    }
}
