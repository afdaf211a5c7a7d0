//! The checks that need only the text of a Dockerfile.

use std::collections::BTreeSet;

use super::checks::{CheckSettings, DESCRIPTION_RULE};
use super::lines::{LogicalLine, LogicalLines, directive};
use super::words::first_word;
use super::{Checks, DockerfileError, LineRange, decode, quoted};

impl Checks {
    /// Reads the settings of the checks, and checks the text. `argument` replaces the directive `check`.
    pub(crate) fn of_text(bytes: &[u8], argument: Option<&str>) -> Result<Self, DockerfileError> {
        let text = decode(bytes);
        let mut reader = LogicalLines::new(&text)?;
        let settings = match (argument, reader.check) {
            (Some(text), _) => CheckSettings::parse(text).map_err(DockerfileError::of_file)?,
            // A remark may follow the settings.
            (None, Some((lines, text))) => {
                CheckSettings::parse(text.split('#').next().unwrap_or(text)).map_err(|reason| lines.error(reason))?
            }
            (None, None) => CheckSettings::default(),
        };
        let mut checks = Self { settings, ..Self::default() };
        let mut keywords = Vec::new();
        let mut stages = BTreeSet::new();
        while let Some(line) = reader.read()? {
            let mut description = None;
            for comment in &reader.comments {
                match directive(comment) {
                    Some(("check", text)) => {
                        checks.local.extend(CheckSettings::parse(first_word(text).0).map(|it| (line.lines.start, it)))
                    }
                    _ => description = comment.trim_start()[1..].split_whitespace().next(),
                }
            }
            if reader.last_empty > line.lines.start {
                checks.warn(line.lines, "NoEmptyContinuation", "an empty line continues the instruction; remove it");
            }
            checks.instruction(&line, description, &mut stages);
            keywords.push((line.lines, first_word(&line.text).0.to_owned()));
        }
        checks.casing(&keywords);
        Ok(checks)
    }

    /// `description` is the first word of the comment above the line. `stages` has the earlier names.
    fn instruction(&self, line: &LogicalLine, description: Option<&str>, stages: &mut BTreeSet<String>) {
        let lines = line.lines;
        let (keyword, rest) = first_word(&line.text);
        let words: Vec<_> = rest.split_whitespace().collect();
        let mut defined = Vec::new();
        match (keyword.to_ascii_uppercase().as_str(), &words[..]) {
            ("MAINTAINER", _) => self.warn(lines, "MaintainerDeprecated", "MAINTAINER is outdated; write a LABEL"),
            ("ARG", _) => defined.extend(words.iter().filter_map(|word| word.split('=').next())),
            ("FROM", &[.., _, word, name]) if word.eq_ignore_ascii_case("as") => {
                defined.push(name);
                if (is_lower(keyword) && !is_lower(word)) || (is_upper(keyword) && !is_upper(word)) {
                    self.warn(lines, "FromAsCasing", format!("write {keyword} and {word} in the same case"));
                }
                if !is_lower(name) {
                    self.warn(lines, "StageNameCasing", format!("write the name {} in lower case", quoted(name)));
                }
                let name = name.to_ascii_lowercase();
                if name == "scratch" || name == "context" {
                    self.warn(lines, "ReservedStageName", format!("the name {name} is reserved; choose another one"));
                }
                if !stages.insert(name) {
                    self.warn(lines, "DuplicateStageName", "an earlier stage has this name; choose another one");
                }
            }
            _ => {}
        }
        if let Some(name) = defined.first()
            && description.is_some_and(|word| !defined.contains(&word))
        {
            self.warn(
                lines,
                DESCRIPTION_RULE,
                format!("begin the comment with {}, or put an empty line below it", quoted(name)),
            );
        }
    }

    fn casing(&self, keywords: &[(LineRange, String)]) {
        let count = |has_case: fn(&str) -> bool| keywords.iter().filter(|(_, word)| has_case(word)).count();
        let prefers_lower = count(is_lower) > count(is_upper);
        for (lines, word) in keywords {
            let wanted = if prefers_lower { word.to_ascii_lowercase() } else { word.to_ascii_uppercase() };
            if *word != wanted {
                self.warn(
                    *lines,
                    "ConsistentInstructionCasing",
                    format!("write {wanted}, in the case of most instructions"),
                );
            }
        }
    }
}

fn is_lower(word: &str) -> bool {
    !word.contains(char::is_uppercase)
}

fn is_upper(word: &str) -> bool {
    !word.contains(char::is_lowercase)
}
