//! Reads the version of the kernel, and explains its errors for missing features.

use std::io;

/// The oldest tested Linux version. This is the Debian 12 kernel, which the tests in `tests/vm` use.
const OLDEST: (u32, u32) = (6, 1);

/// The kernel is older than the oldest tested one. It may still have all that Skep needs.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("Linux {release} is not tested; if a feature fails, use Linux {}.{} or newer", OLDEST.0, OLDEST.1)]
pub struct OldKernel {
    release: String,
}

/// The end of an error message whose cause is a feature that the kernel lacks.
pub const MISSING_MODULE_ADVICE: &str = "; `skep system check` on that machine names the missing kernel module";

/// Adds [`MISSING_MODULE_ADVICE`] to an error that has one of the codes in `if_missing`.
#[must_use]
pub fn explain(error: io::Error, if_missing: &[i32]) -> io::Error {
    match error.raw_os_error() {
        Some(code) if if_missing.contains(&code) => io::Error::other(format!("{error}{MISSING_MODULE_ADVICE}")),
        _ => error,
    }
}

/// Returns the release of the running kernel, as `uname -r` prints it.
#[must_use]
pub fn release() -> String {
    nix::sys::utsname::uname().map(|name| name.release().to_string_lossy().into_owned()).unwrap_or_default()
}

/// Returns the first two numbers of a release such as `6.1.0-56-amd64`. A missing number is 0.
pub fn version(release: &str) -> (u32, u32) {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|n| n.parse::<u32>().ok());
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// Checks that the tests cover kernels of this age. `release` is the output of `uname -r`.
///
/// # Errors
/// If the kernel is older.
pub fn check_release(release: &str) -> Result<(), OldKernel> {
    if version(release) >= OLDEST { Ok(()) } else { Err(OldKernel { release: release.to_owned() }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_kernel_is_called_untested() {
        for release in ["6.1.0-56-cloud-amd64", "6.1", "6.12.3+rpt-rpi-v8", "7.0.0-rc1", "10.0.1"] {
            assert_eq!(check_release(release), Ok(()), "{release}");
        }
        for release in ["6.0.19", "5.15.0-91-generic", "4.19.325", ""] {
            let error = check_release(release).unwrap_err().to_string();
            assert!(error.contains(release) && error.contains("use Linux 6.1 or newer"), "{error}");
        }
    }
}
