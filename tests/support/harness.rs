//! Runs the tests of a program that has its own main function. It understands the arguments that
//! `tests/run` gives to every test program.

use std::panic::AssertUnwindSafe;
use std::process::ExitCode;

/// Runs the tests whose names contain the first argument, one after the other. With `--list`, it
/// only prints their names. `prepare` returns what the machine lacks for these tests.
pub(crate) fn run<T>(tests: &[(&str, T)], prepare: impl FnOnce() -> Result<(), String>, call: impl Fn(&T)) -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let has_flag = |flag: &str| arguments.iter().any(|argument| argument == flag);
    let filter = arguments.iter().find(|argument| !argument.starts_with('-'));
    let is_wanted = |name: &str| !has_flag("--ignored") && filter.is_none_or(|part| name.contains(part));
    let tests: Vec<_> = tests.iter().filter(|(name, _)| is_wanted(name)).collect();
    if has_flag("--list") {
        tests.iter().for_each(|(name, _)| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }
    let prepared = prepare();
    let mut failed = 0;
    for (name, test) in &tests {
        let has_passed = match &prepared {
            Ok(()) => std::panic::catch_unwind(AssertUnwindSafe(|| call(test))).is_ok(),
            Err(missing) => {
                println!("SKIP: needs {missing}");
                std::env::var_os("SKEP_REQUIRE_ALL").is_none()
            }
        };
        println!("test {name} ... {}", if has_passed { "ok" } else { "FAILED" });
        failed += usize::from(!has_passed);
    }
    let verdict = if failed == 0 { "ok" } else { "FAILED" };
    println!("\ntest result: {verdict}. {} passed; {failed} failed", tests.len() - failed);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
