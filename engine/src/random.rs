//! Generates the ids of containers and networks, and the names of anonymous volumes.

use ring::rand::{SecureRandom, SystemRandom};

/// Returns random bytes.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel has random numbers");
    bytes
}

/// Length of the result of [`random_id`].
pub(crate) const RANDOM_ID_DIGITS: usize = 64;

/// Returns 64 random hex digits.
pub(crate) fn random_id() -> String {
    random::<{ RANDOM_ID_DIGITS / 2 }>().iter().map(|byte| format!("{byte:02x}")).collect()
}
