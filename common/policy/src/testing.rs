//! Policies and seeded random numbers for tests.

use crate::Policy;

/// Parses a policy that has these JSON fields besides its kind and name.
pub fn policy(settings: &str) -> Policy {
    Policy::from_json(&format!(r#"{{"kind":"Policy","name":"p",{settings}}}"#)).unwrap()
}

/// `SplitMix64` (Steele, Lea and Flood, 2014).
pub struct Rng(u64);

impl Rng {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.bits() % bound
    }
}
