//! Creates recovery keys.

use ring::rand::{SecureRandom, SystemRandom};

/// Returns a new password with 160 random bits, in groups that a person can copy.
///
/// # Panics
/// If the kernel has no random numbers.
pub fn new_recovery_key() -> String {
    let mut bytes = [0_u8; 32];
    SystemRandom::new().fill(&mut bytes).expect("the kernel provides random numbers");
    let letters = bytes.map(|byte| char::from(b"0123456789abcdefghjkmnpqrstvwxyz"[usize::from(byte % 32)]));
    letters.chunks(4).map(String::from_iter).collect::<Vec<_>>().join("-")
}
