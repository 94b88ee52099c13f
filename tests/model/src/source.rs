//! The source of choices for program generation.

/// A stream of bytes from which a program is generated.
#[derive(Debug)]
pub(crate) enum Source<'a> {
    /// An endless pseudorandom stream.
    Seed(fastrand::Rng),
    /// Fuzzer input, followed by zeros once it is exhausted.
    Bytes(&'a [u8]),
}

impl Source<'_> {
    fn byte(&mut self) -> u8 {
        match self {
            Source::Seed(rng) => rng.u8(..),
            Source::Bytes(bytes) => bytes.split_off_first().copied().unwrap_or(0),
        }
    }

    /// Returns a number in `0..n`. `n` must not exceed 65,536.
    pub(crate) fn below(&mut self, n: u64) -> u64 {
        let number = match n {
            0..=1 => return 0,
            2..=256 => u64::from(self.byte()),
            _ => u64::from(self.byte()) << 8 | u64::from(self.byte()),
        };
        number % n
    }

    /// Returns independent numbers in `0..n` and `0..m`, from one byte. `n * m` must not exceed 256.
    pub(crate) fn pair_below(&mut self, n: u64, m: u64) -> (u64, u64) {
        let number = self.below(n * m);
        (number % n, number / n)
    }

    /// Returns `true` with probability `1 / n`.
    pub(crate) fn one_in(&mut self, n: u64) -> bool {
        // Exhausted input yields zeros, which must map to `false`.
        self.below(n) == n - 1
    }

    /// Returns whether the fuzzer input is exhausted.
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Source::Bytes([]))
    }
}
