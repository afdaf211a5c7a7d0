//! Generates the ids of containers and networks, and the names of anonymous volumes.

use ring::rand::{SecureRandom, SystemRandom};

/// Returns random bytes.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel has random numbers");
    bytes
}

/// Length of the result of [`random_id`].
const RANDOM_ID_DIGITS: usize = 64;

/// Returns 64 random hex digits.
pub(crate) fn random_id() -> String {
    hex::encode(random::<{ RANDOM_ID_DIGITS / 2 }>())
}

/// Returns whether [`random_id`] can have generated `id`. The id of a task's container is shorter,
/// or its two halves end with the same digits.
pub(crate) fn is_random_id(id: &str) -> bool {
    let (first, second) = id.as_bytes().split_at(id.len() / 2);
    id.len() == RANDOM_ID_DIGITS && first[2..] != second[2..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_of_the_containers_of_tasks_are_not_random() {
        let half = "0123456789abcdef".repeat(2);
        let ids = [random_id(), half.repeat(2), format!("03{}{half}", &half[2..]), half];
        assert_eq!(ids.map(|id| is_random_id(&id)), [true, false, false, false]);
    }
}
