//! The random numbers of a simulation run. The seed of the run determines all of them.

use skep_proto::model::Seed;

use super::time::Micros;

/// The random number generator of a simulation.
#[derive(Debug)]
pub(crate) struct SimRng {
    seed: Seed,
}

impl SimRng {
    /// Creates the generator for a seed. Consecutive seeds give unrelated numbers.
    pub(crate) fn new(seed: u64) -> Self {
        let mut first = Seed::new(u128::from(seed) ^ (u128::from(seed) << 64));
        Self { seed: Seed::new(first.draw()) }
    }

    pub(crate) fn bits(&mut self) -> u128 {
        self.seed.draw()
    }

    /// Returns a seed for the product's own random decisions.
    pub(crate) fn seed(&mut self) -> Seed {
        Seed::new(self.seed.draw())
    }

    /// Returns a random number in `0..bound`, or 0 if this range is empty.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        let drawn = self.bits().checked_rem(u128::from(bound));
        drawn.and_then(|drawn| u64::try_from(drawn).ok()).unwrap_or(0)
    }

    /// Returns a random number in `low..=high`.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// Returns true with a probability of `permille` / 1000.
    pub(crate) fn chance(&mut self, permille: u64) -> bool {
        permille > 0 && self.below(1_000) < permille
    }

    /// Returns one of the values, or `None` if there are none.
    pub(crate) fn pick<T: Copy>(&mut self, values: &[T]) -> Option<T> {
        let index = usize::try_from(self.below(u64::try_from(values.len()).unwrap_or(0))).unwrap_or(0);
        values.get(index).copied()
    }

    /// Returns a random delay of at most `usual`. To simulate a busy machine, the limit is
    /// sometimes `worst` instead.
    pub(crate) fn delay(&mut self, usual: Micros, worst: Micros) -> Micros {
        if self.chance(20) { self.between(usual, worst) } else { self.between(usual / 4, usual) }
    }
}
