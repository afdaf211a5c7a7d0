//! Collects the warnings about a Dockerfile. The rules have the names of Docker's build checks.
//!
//! `style.rs` has the rules that need only the text. `plan/checks.rs` has those that need variables or
//! base images.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::{Checked, LineRange, parse_bool, quoted};
use crate::pattern::PathFilter;

/// Further warnings are dropped.
const WARNINGS_MAX: usize = 1000;

/// The rule that runs only if `experimental=` names it.
pub(super) const DESCRIPTION_RULE: &str = "InvalidDefinitionDescription";

/// An instruction that breaks a rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckWarning {
    /// The place.
    pub lines: LineRange,
    /// The name of the rule.
    pub rule: &'static str,
    /// The mistake and its cure, on one line.
    pub text: String,
}

impl fmt::Display for CheckWarning {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {} (line {})", self.rule, self.text, self.lines.start)
    }
}

/// The value of `# check=`, such as `skip=A,B;error=true`.
#[derive(Default)]
pub(super) struct CheckSettings {
    skipped: BTreeSet<String>,
    experimental: BTreeSet<String>,
    is_error: bool,
}

impl CheckSettings {
    pub(super) fn parse(text: &str) -> Checked<Self> {
        let mut settings = Self::default();
        let names = |list: &str| list.split(',').map(|name| name.trim().to_owned()).collect();
        for option in text.split(';').filter(|option| !option.trim().is_empty()) {
            match option.split_once('=').map(|(key, value)| (key.trim(), value.trim())) {
                Some(("skip", list)) => settings.skipped = names(list),
                Some(("experimental", list)) => settings.experimental = names(list),
                Some(("error", value)) => settings.is_error = parse_bool("the check option error", value)?,
                _ => {
                    return Err(format!(
                        "the check option {} is unknown; write skip=RULE,RULE;error=true",
                        quoted(option)
                    ));
                }
            }
        }
        Ok(settings)
    }
}

/// The checks of one Dockerfile, and their results.
#[derive(Default)]
#[expect(missing_debug_implementations, reason = "its patterns have none")]
pub struct Checks {
    pub(super) settings: CheckSettings,
    /// The settings in the comments above instructions, by the first line of the instruction.
    pub(super) local: BTreeMap<usize, CheckSettings>,
    /// Whether the stages that the target does not need are planned too. Such a plan must not run.
    pub(crate) covers_all_stages: bool,
    /// The patterns of `.dockerignore`, if they are known.
    pub(crate) ignored: Option<PathFilter>,
    pub(crate) warnings: RefCell<BTreeSet<CheckWarning>>,
    /// Warnings that belong to no rule, and never fail a build.
    pub(crate) notices: RefCell<BTreeSet<String>>,
}

impl Checks {
    /// Returns whether a warning fails the build.
    pub(crate) fn is_error(&self) -> bool {
        self.settings.is_error
    }

    /// Adds a warning, unless its rule is turned off.
    pub(crate) fn warn(&self, lines: LineRange, rule: &'static str, text: impl Into<String>) {
        let has_rule = |names: &BTreeSet<String>| names.contains(rule) || names.contains("all");
        let mut settings = self.local.get(&lines.start).into_iter().chain([&self.settings]);
        let is_on = if rule == DESCRIPTION_RULE {
            settings.any(|it| has_rule(&it.experimental))
        } else {
            !settings.any(|it| has_rule(&it.skipped))
        };
        let mut warnings = self.warnings.borrow_mut();
        if is_on && warnings.len() < WARNINGS_MAX {
            warnings.insert(CheckWarning { lines, rule, text: text.into() });
        }
    }

    /// Adds a warning that belongs to no rule.
    pub(crate) fn notice(&self, text: String) {
        let mut notices = self.notices.borrow_mut();
        if notices.len() < WARNINGS_MAX {
            notices.insert(text);
        }
    }
}
