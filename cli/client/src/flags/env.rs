//! Reads the environment variables of a container.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::usage;

/// A function that returns the value of a variable in the client's own environment.
pub(crate) type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Parses `NAME=value` pairs. For a name without `=`, the value is copied from the client's
/// environment. If the variable is not set there, the name is ignored. If a name occurs several
/// times, the last value wins.
///
/// # Errors
/// If a variable has no name.
pub(crate) fn variables(texts: &[String], lookup: Lookup<'_>) -> anyhow::Result<Vec<String>> {
    let mut given = Vec::new();
    for text in texts {
        let name = name(text);
        if name.is_empty() {
            return Err(usage(format!("failed to use {text:?} as a variable: write NAME=VALUE")));
        }
        let value = if text.contains('=') { Some(text.clone()) } else { lookup(name).map(|v| format!("{name}={v}")) };
        given.extend(value);
    }
    let mut all = Vec::new();
    put(&mut all, given);
    Ok(all)
}

/// Returns the variable definitions of an env file, one for each line. A line that begins with `#`
/// is a comment.
///
/// # Errors
/// If a name contains a space, as in `export A=1`. Such a file was written for a shell.
pub(crate) fn file_lines(text: &str) -> anyhow::Result<Vec<String>> {
    let lines = text.lines().map(str::trim_start);
    let named = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let checked = named.map(|line| match name(line) {
        name if name.contains(char::is_whitespace) => Err(usage(format!(
            "failed to use {line:?} of an env file: the name {name:?} contains a space; write only NAME=VALUE"
        ))),
        _ => Ok(line.to_owned()),
    });
    checked.collect()
}

/// Removes the variables named in the list `remove`, then sets the variables in the list `add`.
///
/// # Errors
/// If a variable has no name.
pub(crate) fn edit_variables(
    current: &mut Vec<String>,
    remove: &[String],
    add: &[String],
    lookup: Lookup<'_>,
) -> anyhow::Result<()> {
    let gone: BTreeSet<&str> = remove.iter().map(String::as_str).collect();
    current.retain(|variable| !gone.contains(name(variable)));
    put(current, variables(add, lookup)?);
    Ok(())
}

/// Returns whether one of the variables has this name.
pub(crate) fn has_variable(all: &[String], wanted: &str) -> bool {
    all.iter().any(|variable| name(variable) == wanted)
}

/// Sets variables. An existing variable keeps its position, because users see this order in
/// `inspect`.
fn put(all: &mut Vec<String>, given: Vec<String>) {
    let places = all.iter().enumerate().rev().map(|(place, variable)| (name(variable).to_owned(), place));
    let mut places: BTreeMap<String, usize> = places.collect();
    for variable in given {
        let place = *places.entry(name(&variable).to_owned()).or_insert(all.len());
        match all.get_mut(place) {
            Some(other) => *other = variable,
            None => all.push(variable),
        }
    }
}

fn name(variable: &str) -> &str {
    variable.split_once('=').map_or(variable, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use super::*;

    fn texts(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    fn home(name: &str) -> Option<String> {
        (name == "HOME").then(|| "/root".to_owned())
    }

    #[test]
    fn variable_without_a_value_is_copied_from_the_client_environment() {
        let read = variables(&texts(&["A=1", "HOME", "GONE", "B=", "A=x=y"]), &home).unwrap();
        assert_eq!(read, ["A=x=y", "HOME=/root", "B="]);
        assert!(variables(&texts(&["=1"]), &home).is_err());
    }

    #[test]
    fn comments_and_empty_lines_in_an_env_file_are_ignored() {
        let read = file_lines("A=1\n\n # not this\r\n  B=2 # kept\nHOME\n").unwrap();
        assert_eq!(read, ["A=1", "B=2 # kept", "HOME"]);
        assert!(file_lines("A=1\nexport B=2\n").is_err());
    }

    #[test]
    fn long_env_file_is_read_in_linear_time() {
        // The input is so large that a quadratic algorithm would take many minutes.
        let lines: Vec<String> = (0..100_000).map(|number| format!("V{number}=1")).collect();
        let text = lines.join("\n") + "\nV0=2";
        let (sender, result) = mpsc::channel();
        thread::spawn(move || sender.send(variables(&file_lines(&text).unwrap(), &home).unwrap()));
        let read = result.recv_timeout(Duration::from_secs(60)).unwrap();
        assert_eq!(read[0], "V0=2");
        assert!(read[1..].iter().eq(&lines[1..]), "the other variables must keep their order");
    }

    #[test]
    fn environment_variables_keep_their_order_after_a_change() {
        let mut current = texts(&["A=1", "B=2", "C=3"]);
        edit_variables(&mut current, &texts(&["A"]), &texts(&["B=9", "D=4"]), &home).unwrap();
        assert_eq!(current, ["B=9", "C=3", "D=4"]);
    }
}
