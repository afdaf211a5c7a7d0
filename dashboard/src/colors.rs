//! Shows the colors that programs write for terminals. All other control characters stay visible as text.

use std::borrow::Cow;
use std::sync::LazyLock;

use maud::{Html, html};
use regex::Regex;
use skep_common::terminal::escape_lines;

static STYLE: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\x1b\[([0-9;]*)m").expect("the pattern is valid"));

/// Returns a line as a terminal shows it, without its colors.
pub(crate) fn plain(line: &str) -> Cow<'_, str> {
    STYLE.replace_all(line, "")
}

/// Returns the parts of a line, each with one of the eight basic colors, if any.
pub(crate) fn parts(line: &str) -> Vec<(Option<u8>, String)> {
    let line = line.trim_end_matches('\r');
    let after = |color: &mut Option<u8>, style: regex::Captures<'_>| {
        // The codes after 38 and 48 are the numbers of other colors.
        for code in
            style[1].split(';').map(|code| code.parse::<u8>().unwrap_or(0)).take_while(|it| ![38, 48].contains(it))
        {
            match code {
                0 | 39 => *color = None,
                30..=37 | 90..=97 => *color = Some(code % 10),
                _ => {}
            }
        }
        Some(*color)
    };
    let colors = [None].into_iter().chain(STYLE.captures_iter(line).scan(None, after));
    colors
        .zip(STYLE.split(line))
        .filter(|(_, text)| !text.is_empty())
        .map(|(color, text)| (color, escape_lines(text)))
        .collect()
}

pub(crate) fn line(line: &str) -> Html {
    html! { @for (color, text) in parts(line) { @if let Some(color) = color { i class={ "color" (color) } { (text) } } @else { (text) } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colors_become_markup_and_text_stays_text() {
        let text = "a \x1b[1;31m<b>\x1b[38;5;32mc\x1b[0m d\r";
        assert_eq!(line(text).into_string(), r#"a <i class="color1">&lt;b&gt;</i><i class="color1">c</i> d"#);
        assert_eq!(plain(text), "a <b>c d\r");
    }
}
