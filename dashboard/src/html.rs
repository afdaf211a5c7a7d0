//! The parts from which pages are built. The macro `html!` escapes every text.

use easy_ext::ext;
use jiff::Timestamp;
use maud::{Html, ToHtml, html};
pub(crate) use skep_problems::words::{Badge, Tone, duration, encode, now_ms, quote, sentence, shorten, size, url};
use tonic::Status;

use crate::client::{explain, is_outage};
use crate::view::PageQuery;

/// Number of rows of a table on one page.
pub(crate) const ROWS_MAX: u32 = 100;

/// Number of items of a list within one cell. Further items are only counted.
const ITEMS_MAX: usize = 8;

pub(crate) fn tone_icon(tone: Tone) -> Html {
    icon(match tone {
        Tone::Bad => "M5 2h6l3 3v6l-3 3H5l-3-3V5zM6 6l4 4m0-4-4 4",
        Tone::Warning => "M8 2l6.5 11.5h-13zM8 6.5V9m0 2.3v.1",
        Tone::Busy => "M14 8A6 6 0 1 1 8 2M8 5v3l2 2",
        Tone::Good => "M3 9l3 3 7-8",
        Tone::Idle => "M4 8h8",
    })
}

pub(crate) fn badge(Badge(tone, name): Badge) -> Html {
    html! { span.badge.(tone.class()) { (tone_icon(tone)) (name) } }
}

pub(crate) fn icon(path: &str) -> Html {
    html! { svg.icon viewBox="0 0 16 16" aria-hidden="true" { path d=(path) {} } }
}

pub(crate) fn is_empty(html: &Html) -> bool {
    html.clone().into_string().is_empty()
}

pub(crate) fn link(section: &str, name: &str) -> Html {
    html! { @if !name.is_empty() { a href=(url(section, name)) { (name) } } }
}

/// Shows a message of the API, which has commands between backticks.
pub(crate) fn prose(message: &str) -> Html {
    html! {
        @if !message.is_empty() {
            p { @for (place, part) in shorten(&sentence(message)).split('`').enumerate() {
                @if place % 2 == 1 { code { (part) } } @else { (part) }
            } }
        }
    }
}

/// Shows a time relative to now. The time 0 means "never", and shows nothing.
pub(crate) fn time(at_ms: u64) -> Html {
    let exact = Timestamp::from_second((at_ms / 1_000).cast_signed()).unwrap_or_default();
    let distance = duration(now_ms().abs_diff(at_ms));
    html! {
        @if at_ms != 0 {
            time title=(exact) { @if at_ms > now_ms() { "in " (distance) } @else { (distance) " ago" } }
        }
    }
}

/// Shows a date and a clock time. The script turns it into the local time of the browser.
pub(crate) fn clock(at_ms: u64, has_seconds: bool) -> Html {
    let exact = Timestamp::from_second((at_ms / 1_000).cast_signed()).unwrap_or_default();
    html! { time datetime=(exact) data-clock=(if has_seconds { "seconds" } else { "minutes" }) { (exact) } }
}

pub(crate) fn bar(tone: Tone, value: u64, max: u64) -> Html {
    html! { progress.(tone.class()) value=(value) max=(max.max(1)) aria-hidden="true" {} }
}

pub(crate) fn commas(items: impl IntoIterator<Item = impl ToHtml>) -> Html {
    let mut items = items.into_iter();
    html! {
        @for (place, item) in items.by_ref().take(ITEMS_MAX).enumerate() { @if place > 0 { ", " } (item) }
        @if let more @ 1.. = items.count() { " and " (more) " more" }
    }
}

pub(crate) fn labels<'a>(labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> Html {
    html! { @for (name, value) in labels.into_iter().take(ROWS_MAX as usize) { pre { (shorten(&format!("{name}={value}"))) } } }
}

/// Shows named values, except the empty ones.
pub(crate) fn facts(facts: &[(&str, Html)]) -> Html {
    html! {
        dl.card.padded.facts { @for (name, value) in facts { @if !is_empty(value) { div { dt { (name) } dd { (value) } } } } }
    }
}

pub(crate) fn empty(text: &str) -> Html {
    html! { .card.empty { (prose(text)) } }
}

/// Stands for a part of a page whose data is missing.
pub(crate) fn missing(status: &Status) -> Html {
    if is_outage(status) { empty("This appears when the managers answer again") } else { empty(&explain(status)) }
}

/// Shows a table without its empty columns. On a phone, each cell shows the name of its column.
pub(crate) fn table<const N: usize>(columns: [&str; N], rows: impl IntoIterator<Item = [Html; N]>) -> Html {
    let rows: Vec<_> = rows.into_iter().collect();
    if rows.is_empty() {
        return empty("There are none");
    }
    let used: Vec<usize> = (0..N).filter(|column| rows.iter().any(|row| !is_empty(&row[*column]))).collect();
    html! {
        .card.table { table {
            thead { tr { @for &column in &used { th scope="col" { (columns[column]) } } } }
            tbody { @for row in &rows { tr { @for &column in &used { td data-name=(columns[column]) { (row[column]) } } } } }
        } }
    }
}

#[ext(Paging)]
pub(crate) impl PageQuery {
    /// Returns whether the search matches one of some texts.
    fn matches(&self, texts: &[&str]) -> bool {
        let wanted = self.q.trim().to_lowercase();
        texts.iter().any(|text| text.to_lowercase().contains(&wanted))
    }

    /// Shows one page of a table, below a search field.
    fn listing<T, const N: usize>(
        &self,
        columns: [&str; N],
        items: impl Iterator<Item = T>,
        row: impl Fn(T) -> [Html; N],
    ) -> Html {
        let items: Vec<T> = items.collect();
        let total = items.len();
        html! {
            form.row.toolbar role="search" {
                input type="search" name="q" value=(self.q) placeholder="Search" aria-label="Search";
                small.end { (total) " in total" }
            }
            (table(columns, items.into_iter().skip(self.skip as usize).take(ROWS_MAX as usize).map(row)))
            (self.pager(total > self.skip as usize + ROWS_MAX as usize))
        }
    }

    fn pager(&self, has_more: bool) -> Html {
        let page = |skip| format!("?q={}&skip={skip}", encode(&self.q));
        html! {
            .row {
                @if self.skip > 0 { a.button href=(page(self.skip.saturating_sub(ROWS_MAX))) { "Previous" } }
                @if has_more { a.button.end href=(page(self.skip.saturating_add(ROWS_MAX))) { "Next" } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_text_in_pages_links_and_commands() {
        assert_eq!(prose("run `<b>`").into_string(), "<p>Run <code>&lt;b&gt;</code>.</p>");
        assert_eq!(url("stacks", "../a?\""), "/ui/stacks/..%2Fa%3F%22");
        assert_eq!(["shop_web", "a';$(id)"].map(quote), ["shop_web", r"'a'\'';$(id)'"]);
    }
}
