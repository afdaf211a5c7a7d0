//! Draws the CPU and memory use of the last hour.

use std::collections::BTreeMap;

use maud::{Markup, html};
use skep_proto::pb;

use crate::html::{now_ms, size};

const MINUTE_MS: u64 = 60_000;

/// Shows the sum of these services.
pub(crate) fn usage(services: &[pb::ServiceUsageReply]) -> Markup {
    let step_ms = services.first().map_or(0, |usage| usage.step_ms);
    let sum = |value: fn(&pb::UsagePoint) -> u64| {
        let mut sums = BTreeMap::<u64, u64>::new();
        for point in services.iter().flat_map(|usage| &usage.points) {
            let sum = sums.entry(point.at).or_default();
            *sum = sum.saturating_add(value(point));
        }
        sums.into_iter().collect::<Vec<_>>()
    };
    html! {
        .grid {
            (chart("CPU", &sum(|point| point.nano_cpus), step_ms, |nanos| format!("{:.1}%", nanos as f64 / 1e7)))
            (chart("Memory", &sum(|point| point.memory_bytes), step_ms, size))
        }
    }
}

/// Draws pairs of a time and a value. The line has a gap where steps are missing.
fn chart(name: &str, points: &[(u64, u64)], step_ms: u64, unit: fn(u64) -> String) -> Markup {
    let (now, peak) = (now_ms(), points.iter().map(|point| point.1).max());
    // The lower bound keeps the noise of an idle service flat: 1% of a core, or 10 MB.
    let top = peak.unwrap_or_default().max(10_000_000);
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
            svg viewBox="0 0 360 100" preserveAspectRatio="none" role="img" aria-label={ (name) " in the last hour" } {
                path d="M0 0H360M0 50H360M0 100H360" {}
                @for run in points.chunk_by(|a, b| b.0 - a.0 <= step_ms) {
                    @let line: String = run.iter().map(|(at, value)| format!("{} {} ", x(*at), 100 - value / (top / 100))).collect();
                    path.area d={ "M" (line) "V100H" (x(run[0].0)) } {}
                    path.curve d={ "M" (line) "h0" } {}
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
        let page = usage(&[service.clone(), service]).0;
        assert!(page.contains("peak 50.0%") && page.contains("peak 10 MiB"), "{page}");
        assert_eq!(page.matches("curve").count(), 4);
    }
}
