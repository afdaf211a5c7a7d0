//! Draws the samples of the history, over a range with clock times.

use std::collections::BTreeMap;

use maud::{Html, html};
use skep_proto::model::history::{LATENCY_BOUNDS_MS, MINUTE_MS};
use skep_proto::pb::{self, SamplePoint};

use crate::chart::ReleaseMark;
use crate::html::{clock, duration, size};

const WIDTH: u64 = 1_000;

/// A click on one of these columns shows its time, and as much before and after it.
const COLUMNS: u64 = 24;

/// Up to so many services have a curve each. More are added up.
const CURVES_MAX: usize = 6;

/// What all charts of a page share.
pub(crate) struct ChartRange<'a> {
    pub since: u64,
    pub until: u64,
    pub marks: &'a [ReleaseMark],
    /// Returns the address of the timeline for another range.
    pub link: &'a (dyn Fn(u64, u64) -> String + Sync),
}

/// One quantity of the samples.
struct ChartMeasure {
    name: String,
    /// The least top of the scale. It keeps noise flat.
    top_min: u64,
    unit: fn(u64) -> String,
    /// Whether each value above 0 gets a bar. One step of a long range is too short for the eye.
    has_bars: bool,
    /// The value of a point, if it has one, and its limit or 0.
    value: fn(&SamplePoint) -> Option<(u64, u64)>,
}

fn sum(all: &[&pb::SampleSeries]) -> pb::SampleSeries {
    let mut points = BTreeMap::<u64, SamplePoint>::new();
    all.iter()
        .flat_map(|series| &series.points)
        .for_each(|point| points.entry(point.at).or_default().add_beside(point));
    let step_ms = all.first().map_or(MINUTE_MS, |series| series.step_ms);
    pb::SampleSeries { step_ms, points: points.into_values().collect(), ..Default::default() }
}

/// Returns a count of a point that has requests. Another point may only lack the node at which they entered.
fn counted(point: &SamplePoint, count: u64) -> Option<(u64, u64)> {
    (point.requests() > 0).then_some((count, 0))
}

/// Returns the time within which nine of ten responses began. Times above the last bound count as twice that.
fn latency_ms(point: &SamplePoint) -> Option<(u64, u64)> {
    let bound = LATENCY_BOUNDS_MS.into_iter().find(|ms| !point.has_tenth_above(*ms));
    counted(point, bound.unwrap_or(2 * LATENCY_BOUNDS_MS[6]))
}

fn latency_text(ms: u64) -> String {
    if ms > LATENCY_BOUNDS_MS[6] { "above 5 s".to_owned() } else { format!("up to {ms} ms") }
}

fn cpu(name: &str) -> ChartMeasure {
    let value =
        |point: &SamplePoint| (point.peak_memory_bytes > 0).then_some((point.peak_nano_cpus, point.limit_nano_cpus));
    ChartMeasure {
        name: name.to_owned(),
        top_min: 50_000_000,
        has_bars: false,
        unit: |nanos| format!("{:.1}%", nanos as f64 / 1e7),
        value,
    }
}

fn memory(name: &str) -> ChartMeasure {
    let value = |point: &SamplePoint| {
        (point.peak_memory_bytes > 0).then_some((point.peak_memory_bytes, point.limit_memory_bytes))
    };
    ChartMeasure { name: name.to_owned(), top_min: 10 << 20, has_bars: false, unit: size, value }
}

impl ChartRange<'_> {
    /// Shows the requests and the use of services.
    pub(crate) fn services(&self, all: &[&pb::SampleSeries]) -> Html {
        let total = sum(all);
        let per = if total.step_ms == MINUTE_MS { "minute".to_owned() } else { exact_duration(total.step_ms) };
        let count = |name: &str, value| ChartMeasure {
            name: format!("{name} per {per}"),
            top_min: 10,
            has_bars: false,
            unit: |count| count.to_string(),
            value,
        };
        let errors =
            ChartMeasure { has_bars: true, ..count("Errors (5xx)", |point| counted(point, point.server_errors)) };
        let latency = ChartMeasure {
            name: "Latency, 90th percentile".into(),
            top_min: 100,
            has_bars: false,
            unit: latency_text,
            value: latency_ms,
        };
        let curves = if all.len() <= CURVES_MAX { all } else { &[&total] };
        html! {
            @if total.points.iter().any(|point| point.requests() > 0) {
                .grid {
                    (self.chart(&count("Requests", |point| counted(point, point.requests())), &[&total]))
                    (self.chart(&errors, &[&total]))
                    (self.chart(&latency, &[&total]))
                }
            }
            .grid { (self.chart(&cpu("CPU"), curves)) (self.chart(&memory("Memory"), curves)) }
        }
    }

    /// Shows the use of a machine.
    pub(crate) fn machine(&self, series: Option<&pb::SampleSeries>) -> Html {
        let disk = ChartMeasure {
            value: |point| Some((point.disk_used_bytes, point.disk_total_bytes)),
            ..memory("Disk of the node")
        };
        let all = [cpu("CPU of the node"), memory("Memory of the node"), disk];
        html! { .grid { @for measure in &all { (self.chart(measure, series.as_slice())) } } }
    }

    fn x(&self, at: u64) -> u64 {
        let part = u128::from(at.clamp(self.since, self.until) - self.since) * u128::from(WIDTH);
        u64::try_from(part / u128::from(self.until - self.since).max(1)).unwrap_or(WIDTH)
    }

    /// Returns the path of steps with these times and values. It has a gap where steps are missing.
    fn path(&self, points: &[(u64, u64)], step_ms: u64, top: u64) -> String {
        let mut path = String::new();
        for run in points.chunk_by(|a, b| b.0 - a.0 <= step_ms) {
            for (place, (at, value)) in run.iter().enumerate() {
                let y = 100.0 - *value as f64 * 100.0 / top as f64;
                path += &if place == 0 { format!("M{} {y:.1}", self.x(*at)) } else { format!("V{y:.1}") };
                path += &format!("H{}", self.x(at.saturating_add(step_ms)));
            }
        }
        path
    }

    fn bars(&self, points: &[(u64, u64)], step_ms: u64, top: u64) -> String {
        let bar =
            |(at, value): &(u64, u64)| format!("M{} 100v-{}", self.x(at + step_ms / 2), (value * 100 / top).max(4));
        points.iter().filter(|(_, value)| *value > 0).map(bar).collect()
    }

    fn chart(&self, measure: &ChartMeasure, all: &[&pb::SampleSeries]) -> Html {
        let values = |series: &pb::SampleSeries, pick: fn((u64, u64)) -> Option<u64>| {
            Vec::from_iter(series.points.iter().filter_map(|point| Some((point.at, pick((measure.value)(point)?)?))))
        };
        let mut curves = Vec::from_iter(
            all.iter()
                .map(|it| (*it, values(it, |it| Some(it.0)), values(it, |it| Some(it.1).filter(|limit| *limit > 0)))),
        );
        let peak = curves.iter().flat_map(|(_, points, _)| points).map(|point| point.1).max();
        // A release has the limits of its old and new tasks together, which would flatten the curves.
        let limits = curves.iter().filter_map(|(_, _, limits)| limits.last()).map(|point| point.1);
        let top = limits.chain(peak).fold(measure.top_min, u64::max);
        curves.iter_mut().for_each(|(_, _, limits)| limits.retain(|point| point.1 <= top));
        let span = self.until - self.since;
        let column_ms = span / COLUMNS;
        let peaks_at = |start: u64| {
            let lines = curves.iter().filter_map(|(series, points, _)| {
                let inside = points.iter().filter(|(at, _)| *at < start + column_ms && at + series.step_ms > start);
                Some(format!("{} {}", series.service, (measure.unit)(inside.map(|point| point.1).max()?)))
            });
            Vec::from_iter(lines).join("\n").trim().to_owned()
        };
        html! {
            figure.card.padded.chart.past {
                figcaption.row {
                    h3.muted { (measure.name) }
                    small { @if let Some(peak) = peak { "peak " ((measure.unit)(peak)) } @else { "no measurements" } }
                }
                small.scale { ((measure.unit)(top)) }
                svg viewBox={ "0 0 " (WIDTH) " 100" } preserveAspectRatio="none" aria-label=(measure.name) {
                    path d={ "M0 0H" (WIDTH) "M0 50H" (WIDTH) "M0 100H" (WIDTH) } {}
                    @for (place, (series, points, limits)) in curves.iter().enumerate() {
                        g class={ "series" (place) } {
                            path.curve d=(self.path(points, series.step_ms, top)) {}
                            @if measure.has_bars { path.bars.bad d=(self.bars(points, series.step_ms, top)) {} }
                            @if !limits.is_empty() { path.limit d=(self.path(limits, series.step_ms, top)) {} }
                        }
                    }
                    @for column in 0..COLUMNS {
                        @let middle = self.since + column * column_ms + column_ms / 2;
                        @let reach = (3 * column_ms / 2).max(2 * MINUTE_MS);
                        a href=[(span > 5 * MINUTE_MS).then(|| (self.link)(middle.saturating_sub(reach), middle.saturating_add(reach)))] tabindex="-1" aria-label="Narrow the range" {
                            rect x=(column * WIDTH / COLUMNS) width=(WIDTH / COLUMNS + 1) height="100" { title { (peaks_at(middle - column_ms / 2)) } }
                        }
                    }
                    @for (at, release) in self.marks.iter().filter(|(at, _)| (self.since..=self.until).contains(at)) {
                        path.release d={ "M" (self.x(*at)) " 0V100" } { title { (release) } }
                    }
                }
                small.row { (clock(self.since, false)) (clock(self.since + span / 2, false)) (clock(self.until, false)) }
                small.legend { @for (place, (series, points, limits)) in curves.iter().enumerate() {
                    @if !points.is_empty() && (!series.service.is_empty() || !limits.is_empty()) {
                        span class={ "series" (place) } {
                            @if series.service.is_empty() { "in use" } @else { (series.service) }
                            @if let Some(limit) = lasting_limit(limits) { " (dashed: limit " ((measure.unit)(limit)) ")" }
                        }
                    }
                } }
            }
        }
    }
}

/// Returns the newest limit that has lasted. The step of a release has that of its old and new tasks together.
fn lasting_limit(limits: &[(u64, u64)]) -> Option<u64> {
    limits.windows(2).rfind(|pair| pair[0].1 == pair[1].1).map(|pair| pair[1].1)
}

fn exact_duration(ms: u64) -> String {
    if ms <= 180 * MINUTE_MS { format!("{} minutes", ms / MINUTE_MS) } else { duration(ms) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_steps_are_a_gap_and_no_zero() {
        let range = ChartRange { since: 0, until: 100, marks: &[], link: &|_, _| String::new() };
        assert_eq!(range.path(&[(0, 5), (10, 10), (50, 0)], 10, 10), "M0 50.0H100V0.0H200M500 100.0H600");
    }
}
