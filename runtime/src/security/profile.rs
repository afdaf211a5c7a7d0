//! Compiles custom system call filters, which are written in Docker's JSON format.
//!
//! The result has the same effect as in Docker:
//! - Rules with the default action are ignored. Unknown system call names are ignored, too.
//! - A rule without conditions overrides all other rules for the same call. If a call has no such
//!   rule, the first rule whose conditions are met applies.
//! - System calls that are newer than all calls in the profile fail with `ENOSYS`, which makes
//!   programs fall back to older calls. The exception is a profile that allows calls by default: it
//!   allows the newer calls too.
//!
//! *Source:* Docker's documentation of seccomp profiles, and the OCI runtime specification.

use std::collections::BTreeMap;

use serde::Deserialize;
use skep_common::kernel::version;

use super::CapabilitySet;
use super::arguments::{ARGUMENTS, ArgumentCondition, Comparison, case_code};
use super::call_numbers::call_numbers;
use super::compat;
use super::seccomp::{
    ALLOW, CallTable, ERRNO, FilterInstruction, RETURN, for_architectures, instruction, number_filter,
};

/// Maximum number of instructions of a filter. The kernel refuses longer filters.
const INSTRUCTIONS_MAX: usize = 4096;

const LOG: u32 = 0x7ffc_0000;
const ENOSYS: u32 = 38;

/// The two names that profiles use for this architecture. The first is used in `architectures` and
/// `archMap`, the second in `arches`.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURE: (&str, &str) = ("SCMP_ARCH_X86_64", "amd64");
/// The two names that profiles use for this architecture. The first is used in `architectures` and
/// `archMap`, the second in `arches`.
#[cfg(not(target_arch = "x86_64"))]
const ARCHITECTURE: (&str, &str) = ("SCMP_ARCH_AARCH64", "arm64");

/// The name that profiles use for the 32-bit architecture.
#[cfg(target_arch = "x86_64")]
const COMPAT_ARCHITECTURE: &str = "SCMP_ARCH_X86";
/// The name that profiles use for the 32-bit architecture.
#[cfg(not(target_arch = "x86_64"))]
const COMPAT_ARCHITECTURE: &str = "SCMP_ARCH_ARM";

/// The profile cannot be used. The string says why.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidProfile(String);

fn invalid(reason: impl Into<String>) -> InvalidProfile {
    InvalidProfile(reason.into())
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Profile {
    default_action: Option<String>,
    default_errno_ret: Option<u16>,
    architectures: Option<Vec<String>>,
    arch_map: Option<Vec<ArchitectureMap>>,
    listener_path: Option<String>,
    syscalls: Option<Vec<ProfileRule>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ArchitectureMap {
    architecture: String,
    sub_architectures: Option<Vec<String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ProfileRule {
    name: Option<String>,
    names: Option<Vec<String>>,
    action: Option<String>,
    errno_ret: Option<u16>,
    args: Option<Vec<ProfileArgument>>,
    includes: Option<Scope>,
    excludes: Option<Scope>,
}

/// Describes the containers and machines for which a rule applies (`includes`) or does not apply
/// (`excludes`).
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Scope {
    caps: Option<Vec<String>>,
    arches: Option<Vec<String>>,
    min_kernel: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ProfileArgument {
    index: u8,
    value: u64,
    value_two: u64,
    op: String,
}

/// Describes what the filter does with one system call. Each entry of `cases` pairs a list of
/// conditions with a result. The field `otherwise` is the result if no case matches.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Outcome {
    cases: Vec<(Vec<ArgumentCondition>, u32)>,
    otherwise: Option<u32>,
}

/// Compiles the profile in `text` for a container with these capabilities. `kernel` is the release
/// of the kernel, for example `6.1.0-56-amd64`.
///
/// # Errors
/// [`InvalidProfile`] if the text is not a profile, or if the filter would be too long.
pub fn compile(
    text: &str,
    capabilities: CapabilitySet,
    kernel: &str,
) -> Result<Vec<FilterInstruction>, InvalidProfile> {
    let profile: Profile = serde_json::from_str(text).map_err(|e| invalid(format!("it is not valid: {e}")))?;
    if profile.listener_path.as_ref().is_some_and(|path| !path.is_empty()) {
        return Err(invalid("it has a listener, which is not supported"));
    }
    let default = profile.default_action.as_deref().ok_or_else(|| invalid("it has no defaultAction"))?;
    let default = result_code(default, profile.default_errno_ret)?;
    let rules = profile.syscalls.as_deref().unwrap_or_default();
    let mut selected = Vec::new();
    for rule in rules.iter().filter(|rule| applies(rule, capabilities, kernel)) {
        let result = result_code(rule.action.as_deref().unwrap_or_default(), rule.errno_ret)?;
        selected.push((rule, result, conditions(rule.args.as_deref().unwrap_or_default())?));
    }
    selected.retain(|(_, result, _)| *result != default);
    let native = filter_for(&selected, default, &call_numbers());
    let program = for_architectures(&native, &compat_filter(&profile, &selected, default)?);
    if program.len() > INSTRUCTIONS_MAX {
        let length = program.len();
        return Err(invalid(format!("its filter has {length} instructions, and the kernel allows {INSTRUCTIONS_MAX}")));
    }
    Ok(program)
}

/// A rule with its result and its cases. A case is a list of conditions. The rule applies if all
/// conditions of at least one case are met.
type SelectedRule<'a> = (&'a ProfileRule, u32, Vec<Vec<ArgumentCondition>>);

/// Returns the part of the filter for one architecture. `numbers` contains the system call numbers
/// of this architecture.
fn filter_for(
    rules: &[SelectedRule<'_>],
    default: u32,
    numbers: &BTreeMap<&'static str, u32>,
) -> Vec<FilterInstruction> {
    let mut by_number: BTreeMap<u32, Outcome> = BTreeMap::new();
    for (rule, result, cases) in rules {
        for number in names(rule).filter_map(|name| numbers.get(name)) {
            let outcome = by_number.entry(*number).or_insert(Outcome { cases: Vec::new(), otherwise: None });
            match (outcome.otherwise, cases.is_empty()) {
                (Some(_), _) => {}
                (None, true) => *outcome = Outcome { cases: Vec::new(), otherwise: Some(*result) },
                (None, false) => outcome.cases.extend(cases.iter().map(|case| (case.clone(), *result))),
            }
        }
    }
    let is_permissive = matches!(default, ALLOW | LOG);
    let unknown = if is_permissive { default } else { ERRNO | ENOSYS };
    // Actions are stored as indexes into this list, so that `number_filter` can compare them
    // quickly.
    let mut outcomes = [default, unknown].map(|code| Outcome { cases: Vec::new(), otherwise: Some(code) }).to_vec();
    let newest = by_number.keys().copied().rfind(|number| !compat::is_private(*number)).unwrap_or(0);
    let actions = by_number.into_iter().map(|(number, outcome)| {
        let index = outcomes.iter().position(|known| *known == outcome).unwrap_or_else(|| {
            outcomes.push(outcome);
            outcomes.len() - 1
        });
        (number, index)
    });
    let table = CallTable { actions: actions.collect(), newest, refused: 0, unknown: 1 };
    number_filter(&table, &|index: usize| {
        let outcome = &outcomes[index];
        let mut code: Vec<_> = outcome.cases.iter().flat_map(|(case, result)| case_code(case, *result)).collect();
        code.push(instruction(RETURN, outcome.otherwise.unwrap_or(default)));
        code
    })
}

/// Returns the part of the filter for 32-bit programs, or an empty list if the profile does not
/// cover 32-bit programs.
fn compat_filter(
    profile: &Profile,
    rules: &[SelectedRule<'_>],
    default: u32,
) -> Result<Vec<FilterInstruction>, InvalidProfile> {
    let has_compat = architectures(profile)?.iter().any(|name| name == COMPAT_ARCHITECTURE);
    Ok(if has_compat { filter_for(rules, default, &compat::call_numbers()) } else { Vec::new() })
}

/// Returns the additional architectures that the profile lists. The filter always covers the native
/// architecture.
fn architectures(profile: &Profile) -> Result<&[String], InvalidProfile> {
    let list = profile.architectures.as_deref().unwrap_or_default();
    let map = profile.arch_map.as_deref().unwrap_or_default();
    if !list.is_empty() && !map.is_empty() {
        return Err(invalid("it has both architectures and archMap; use one of them"));
    }
    let native = map.iter().find(|entry| entry.architecture == ARCHITECTURE.0);
    Ok(native.map_or(list, |entry| entry.sub_architectures.as_deref().unwrap_or_default()))
}

fn names(rule: &ProfileRule) -> impl Iterator<Item = &str> {
    rule.names.iter().flatten().chain(&rule.name).map(String::as_str)
}

/// Returns whether the rule is for this container and this machine.
fn applies(rule: &ProfileRule, capabilities: CapabilitySet, kernel: &str) -> bool {
    let has = |capability: &String| capabilities.has(capability);
    let is_native = |name: &String| name == ARCHITECTURE.1;
    let is_included = rule.includes.as_ref().is_none_or(|scope| {
        let arches = scope.arches.as_deref().unwrap_or_default();
        scope.caps.iter().flatten().all(has)
            && (arches.is_empty() || arches.iter().any(is_native))
            && scope.min_kernel.as_ref().is_none_or(|wanted| version(kernel) >= version(wanted))
    });
    let is_excluded = rule.excludes.as_ref().is_some_and(|scope| {
        scope.caps.iter().flatten().any(has)
            || scope.arches.iter().flatten().any(is_native)
            || scope.min_kernel.as_ref().is_some_and(|wanted| version(kernel) >= version(wanted))
    });
    is_included && !is_excluded
}

/// Returns the value that the filter must return to the kernel for an action. *Source:* seccomp(2).
fn result_code(action: &str, value: Option<u16>) -> Result<u32, InvalidProfile> {
    const EPERM: u16 = 1;
    Ok(match action {
        "SCMP_ACT_KILL" | "SCMP_ACT_KILL_THREAD" => 0,
        "SCMP_ACT_KILL_PROCESS" => 0x8000_0000,
        "SCMP_ACT_TRAP" => 0x0003_0000,
        "SCMP_ACT_ERRNO" => ERRNO | u32::from(value.unwrap_or(EPERM)),
        "SCMP_ACT_TRACE" => 0x7ff0_0000 | u32::from(value.unwrap_or(EPERM)),
        "SCMP_ACT_LOG" => LOG,
        "SCMP_ACT_ALLOW" => ALLOW,
        "SCMP_ACT_NOTIFY" => return Err(invalid("it has the action SCMP_ACT_NOTIFY, which is not supported")),
        other => return Err(invalid(format!("it has the unknown action {other:?}"))),
    })
}

/// Converts a rule's argument conditions to lists. The rule matches if all conditions in at least
/// one list match. Normally, all conditions go into one list (AND). If two conditions test the same
/// argument, every condition gets its own list (OR), as in Docker.
fn conditions(arguments: &[ProfileArgument]) -> Result<Vec<Vec<ArgumentCondition>>, InvalidProfile> {
    let conditions: Vec<ArgumentCondition> = arguments.iter().map(condition).collect::<Result<_, _>>()?;
    let is_repeated = |c: &ArgumentCondition| conditions.iter().filter(|other| other.index == c.index).count() > 1;
    Ok(match conditions.is_empty() {
        true => Vec::new(),
        false if conditions.iter().any(is_repeated) => conditions.into_iter().map(|c| vec![c]).collect(),
        false => vec![conditions],
    })
}

fn condition(argument: &ProfileArgument) -> Result<ArgumentCondition, InvalidProfile> {
    let ProfileArgument { index, value, value_two, op } = argument;
    if *index >= ARGUMENTS {
        return Err(invalid(format!("it has a condition for argument {index}, and system calls have {ARGUMENTS}")));
    }
    let equal = Comparison::Equal { mask: u64::MAX, value: *value };
    // If `value` is `u64::MAX`, no argument can be greater. In that case, use a comparison that is
    // always false: `argument & 0 == 1`.
    let greater = value.checked_add(1).map_or(Comparison::Equal { mask: 0, value: 1 }, Comparison::AtLeast);
    let (comparison, is_negated) = match op.as_str() {
        "SCMP_CMP_EQ" => (equal, false),
        "SCMP_CMP_NE" => (equal, true),
        "SCMP_CMP_GE" => (Comparison::AtLeast(*value), false),
        "SCMP_CMP_LT" => (Comparison::AtLeast(*value), true),
        "SCMP_CMP_GT" => (greater, false),
        "SCMP_CMP_LE" => (greater, true),
        "SCMP_CMP_MASKED_EQ" => (Comparison::Equal { mask: *value, value: *value_two }, false),
        other => return Err(invalid(format!("it has the unknown comparison {other:?}"))),
    };
    Ok(ArgumentCondition { index: *index, comparison, is_negated })
}

#[cfg(test)]
mod tests;
