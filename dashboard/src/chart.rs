//! Draws the CPU and memory use and the requests of the last hour.

use std::collections::BTreeMap;

use maud::{Html, html};
use skep_proto::model::history::MINUTE_MS;
use skep_proto::pb;

use crate::html::{now_ms, size};

/// The least top of the scales keeps the noise of an idle service flat: 1% of a core, or 10 MB.
const USAGE_TOP_MIN: u64 = 10_000_000;

/// The time of a release, and its name.
pub(crate) type ReleaseMark = (u64, String);

/// The settings of one chart.
struct TimeChart<'a> {
    name: &'a str,
    step_ms: u64,
    /// The least top of the scale, at least 100.
    top_min: u64,
    unit: fn(u64) -> String,
    marks: &'a [ReleaseMark],
}

/// Shows the sum of these services.
pub(crate) fn usage(services: &[pb::ServiceUsageReply]) -> Html {
    let step_ms = services.first().map_or(0, |usage| usage.step_ms);
    let sum = |value: fn(&pb::UsagePoint) -> u64| {
        let mut sums = BTreeMap::<u64, u64>::new();
        for point in services.iter().flat_map(|usage| &usage.points) {
            let sum = sums.entry(point.at).or_default();
            *sum = sum.saturating_add(value(point));
        }
        sums.into_iter().collect::<Vec<_>>()
    };
    let memory = TimeChart { name: "Memory", step_ms, top_min: USAGE_TOP_MIN, unit: size, marks: &[] };
    let cpu = TimeChart { name: "CPU", unit: |nanos| format!("{:.1}%", nanos as f64 / 1e7), ..memory };
    html! {
        .grid {
            (chart(&cpu, &sum(|point| point.nano_cpus)))
            (chart(&memory, &sum(|point| point.memory_bytes)))
        }
    }
}

/// Shows the requests of these services together, with their errors and their mean latency.
pub(crate) fn traffic(services: &[&pb::TrafficSeries], marks: &[ReleaseMark]) -> Html {
    let step_ms = services.first().map_or(0, |series| series.step_ms).max(1_000);
    let mut sums = BTreeMap::<u64, [u64; 3]>::new();
    for point in services.iter().flat_map(|series| &series.points) {
        let parts = [point.requests, point.server_errors, point.latency_sum_us];
        sums.entry(point.at).or_default().iter_mut().zip(parts).for_each(|(sum, part)| *sum = sum.saturating_add(part));
    }
    // A step without requests has no point. The newest step may not be counted yet.
    let (now, first) = (now_ms(), sums.keys().next().copied().unwrap_or(u64::MAX));
    for at in (1..60 * MINUTE_MS / step_ms).map(|age| (now / step_ms - age) * step_ms).take_while(|at| *at > first) {
        sums.entry(at).or_default();
    }
    let per_minute = |place: usize| {
        Vec::from_iter(sums.iter().map(|(at, sum)| (*at, sum[place].saturating_mul(MINUTE_MS) / step_ms)))
    };
    let means = sums.iter().filter_map(|(at, [requests, _, sum_us])| Some((*at, sum_us.checked_div(*requests)?)));
    let requests = TimeChart { name: "Requests", step_ms, top_min: 100, unit: |count| format!("{count}/min"), marks };
    let errors = TimeChart { name: "Errors (5xx)", ..requests };
    let latency = TimeChart {
        name: "Mean latency",
        top_min: 10_000,
        unit: |us| format!("{:.1} ms", us as f64 / 1e3),
        ..requests
    };
    html! {
        .grid {
            (chart(&requests, &per_minute(0)))
            (chart(&errors, &per_minute(1)))
            (chart(&latency, &Vec::from_iter(means)))
        }
    }
}

/// Draws pairs of a time and a value. The line has a gap where steps are missing.
fn chart(settings: &TimeChart<'_>, points: &[(u64, u64)]) -> Html {
    let TimeChart { name, step_ms, top_min, unit, marks } = *settings;
    let (now, peak) = (now_ms(), points.iter().map(|point| point.1).max());
    let top = peak.unwrap_or_default().max(top_min);
    // A short history would be a dot on the scale of an hour.
    let age_ms = points.first().map_or(0, |(at, _)| now.saturating_sub(*at));
    let minutes = [10, 30].into_iter().find(|minutes| age_ms <= minutes * MINUTE_MS).unwrap_or(60);
    let x = |at: u64| 360_u64.saturating_sub(now.saturating_sub(at) * 360 / (minutes * MINUTE_MS));
    let current = points.last().filter(|(at, _)| now.saturating_sub(*at) <= 3 * step_ms);
    html! {
        figure.card.padded.chart {
            figcaption.row {
                h3 { span.muted { (name) " " } @if let Some((_, value)) = current { (unit(*value)) } }
                small { @if let Some(peak) = peak { "peak " (unit(peak)) } @else { "no measurements yet" } }
            }
            small.scale { (unit(top)) }
            svg viewBox="0 0 360 100" preserveAspectRatio="none" role="img" aria-label={ (name) " in the last hour" } {
                path d="M0 0H360M0 50H360M0 100H360" {}
                @for run in points.chunk_by(|a, b| b.0 - a.0 <= step_ms) {
                    @let line: String = run.iter().map(|(at, value)| format!("{} {} ", x(*at), 100 - value.saturating_mul(100) / top)).collect();
                    path.area d={ "M" (line) "V100H" (x(run[0].0)) } {}
                    path.curve d={ "M" (line) "h0" } {}
                }
                @for part in points.chunk_by(|a, b| x(a.0) / 15 == x(b.0) / 15) {
                    rect.value x=(x(part[0].0).min(359) / 15 * 15) width="15" height="100" { title { (unit(part.iter().map(|it| it.1).max().unwrap_or(0))) } }
                }
                @for (at, release) in marks.iter().filter(|(at, _)| now.saturating_sub(*at) <= minutes * MINUTE_MS) {
                    path.release d={ "M" (x(*at)) " 0V100" } { title { (release) } }
                }
            }
            small.row { span { (minutes) " minutes ago" } span { (minutes / 2) " minutes ago" } span { "now" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chart_adds_services_up_and_leaves_gaps_open() {
        let now = now_ms();
        let points = [5, 4, 0].map(|steps| pb::UsagePoint {
            at: now - steps * 30_000,
            nano_cpus: 250_000_000,
            memory_bytes: steps << 20,
        });
        let service = pb::ServiceUsageReply { points: points.into(), step_ms: 30_000 };
        let page = usage(&[service.clone(), service]).into_string();
        assert!(page.contains("peak 50.0%") && page.contains("peak 10 MiB"), "{page}");
        assert_eq!(page.matches("curve").count(), 4);
    }

    #[test]
    fn traffic_adds_services_up_and_marks_the_releases_that_it_covers() {
        let at = now_ms() / 10_000 * 10_000 - 60_000;
        let series =
            [(9, 0, 9_000), (1, 1, 31_000)].map(|(requests, server_errors, latency_sum_us)| pb::TrafficSeries {
                step_ms: 10_000,
                points: vec![pb::TrafficPoint { at, requests, server_errors, latency_sum_us }],
            });
        let page =
            traffic(&series.each_ref(), &[(1, "Revision 1".to_owned()), (at, "Revision 2".to_owned())]).into_string();
        for part in ["peak 60/min", "peak 6/min", "peak 4.0 ms", "Requests </span>0/min"] {
            assert!(page.contains(part), "{part} is not in {page}");
        }
        assert_eq!(["Revision 1", "Revision 2"].map(|name| page.matches(name).count()), [0, 3]);
    }
}
