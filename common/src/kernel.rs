//! Checks whether the kernel is new enough to run containers.

/// The oldest supported Linux version. This is the Debian 12 kernel, which the tests in `tests/vm`
/// use.
///
/// Skep might work on Linux 5.12, which has all needed system calls (the newest is
/// `mount_setattr`). Kernels before 6.1 are still refused, because Skep is not tested on them. A
/// missing kernel feature could silently weaken the container isolation.
const OLDEST: (u32, u32) = (6, 1);

/// The kernel is older than the oldest supported one.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("run containers on Linux {release}: Skep needs Linux {}.{} or newer; install a newer kernel", OLDEST.0, OLDEST.1)]
pub struct OldKernel {
    release: String,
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

/// Checks that the kernel is new enough. `release` is the output of `uname -r`.
///
/// # Errors
/// If the kernel is too old.
pub fn check_release(release: &str) -> Result<(), OldKernel> {
    if version(release) >= OLDEST { Ok(()) } else { Err(OldKernel { release: release.to_owned() }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_kernel_is_refused() {
        for release in ["6.1.0-56-cloud-amd64", "6.1", "6.12.3+rpt-rpi-v8", "7.0.0-rc1", "10.0.1"] {
            assert_eq!(check_release(release), Ok(()), "{release}");
        }
        for release in ["6.0.19", "5.15.0-91-generic", "4.19.325", ""] {
            let error = check_release(release).unwrap_err().to_string();
            assert!(error.contains(release) && error.contains("needs Linux 6.1 or newer"), "{error}");
        }
    }
}
