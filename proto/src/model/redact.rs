//! Removes secrets from the output of a user's command, before it becomes part of an error.
//!
//! Viewers, logs and chats get such an error. Only the node knows the variables with which the command
//! has run, and the whole output before it is shortened.

use std::ops::Range;

use skep_common::mask::{HIDDEN, passwords};

/// A shorter value stays, because it is part of most texts.
const VALUE_BYTES_MIN: usize = 4;

/// A shorter value is hidden only as a whole word.
const INNER_BYTES_MIN: usize = 8;

/// The variables that every task gets. Their values are public.
const OWN_VARIABLES: [&str; 4] = ["SKEP_SERVICE", "SKEP_TASK", "SKEP_SLOT", "SKEP_NODE"];

/// Hides the passwords in URLs, and the values in `variables`, which have the form `NAME=VALUE`.
#[must_use]
pub fn without_secrets(output: &str, variables: &[String]) -> String {
    let mut secrets: Vec<Range<usize>> = passwords(output.as_bytes()).collect();
    let pairs = variables.iter().filter_map(|it| it.split_once('=')).filter(|(name, _)| !OWN_VARIABLES.contains(name));
    for line in pairs.flat_map(|(_, value)| value.lines()) {
        let values = passwords(line.as_bytes()).map(|place| &line[place]).chain([line.trim()]);
        secrets.extend(values.filter(|it| it.len() >= VALUE_BYTES_MIN).flat_map(|value| places(output, value)));
    }
    secrets.sort_by_key(|place| place.start);
    let mut shown = String::new();
    let mut end = 0;
    for place in secrets {
        if place.start >= end {
            shown.extend([&output[end..place.start], HIDDEN]);
        }
        end = end.max(place.end);
    }
    shown + &output[end..]
}

fn places<'a>(text: &'a str, value: &'a str) -> impl Iterator<Item = Range<usize>> + 'a {
    text.match_indices(value).map(|(start, value)| start..start + value.len()).filter(move |place| {
        let is_inner = text[..place.start].ends_with(char::is_alphanumeric)
            || text[place.end..].starts_with(char::is_alphanumeric);
        !is_inner || place.len() >= INNER_BYTES_MIN
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn values_and_passwords_are_hidden_and_the_rest_stays() {
        let variables = [
            "DB_URL=postgres://u:hunter2@db/x",
            "PIN=port",
            "DEBUG=1",
            "TOKEN=abcdefgh",
            "KEY=first line\nsecond line",
            "SKEP_SERVICE=shop_db",
        ];
        for (output, expected) in [
            ("cannot connect to postgres://u:hunter2@db/x.", "cannot connect to <hidden>."),
            ("wrong password \"hunter2\"", "wrong password \"<hidden>\""),
            ("redis://:p@s/s@cache:6379 is down", "redis://:<hidden>@cache:6379 is down"),
            ("a://u:1@h,b://v:2@h", "a://u:<hidden>@h,b://v:<hidden>@h"),
            ("http://host:8080/a@b and ssh://git@host", "http://host:8080/a@b and ssh://git@host"),
            ("export of port 1 in shop_db", "export of <hidden> 1 in shop_db"),
            ("Bearerabcdefgh", "Bearer<hidden>"),
            ("bad key: second line", "bad key: <hidden>"),
        ] {
            assert_eq!(without_secrets(output, &variables.map(String::from)), expected);
        }
    }

    proptest! {
        #[test]
        fn long_value_never_stays(before in "[aé:/@ ]{0,20}", value in "[aé:/@]{8,20}", after in "[aé:/@ ]{0,20}") {
            let shown = without_secrets(&format!("{before}{value}{after}"), &[format!("A={value}")]);
            prop_assert!(!shown.contains(&value), "{shown}");
        }
    }
}
