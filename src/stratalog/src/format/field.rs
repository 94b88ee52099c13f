//! Fields of a fixed header: one name, one type and one place, for encode and decode alike.

use std::marker::PhantomData;

use crate::ids::LogId;

/// A value of a fixed number of bytes, little-endian.
pub(crate) trait Value: Copy {
    const BYTES: usize;
    /// `bytes` are exactly [`BYTES`](Self::BYTES).
    fn load(bytes: &[u8]) -> Self;
    fn store(self, bytes: &mut [u8]);
}

macro_rules! numbers {
    ($($number:ty),*) => {$(
        impl Value for $number {
            const BYTES: usize = size_of::<$number>();

            #[inline(always)]
            fn load(bytes: &[u8]) -> Self {
                bytes.first_chunk().map_or(0, |bytes| <$number>::from_le_bytes(*bytes))
            }

            #[inline(always)]
            fn store(self, bytes: &mut [u8]) {
                bytes.copy_from_slice(&self.to_le_bytes());
            }
        }
    )*};
}

numbers!(u8, u16, u32, u64, i64);

impl Value for LogId {
    const BYTES: usize = 16;

    #[inline(always)]
    fn load(bytes: &[u8]) -> Self {
        LogId(Value::load(bytes))
    }

    #[inline(always)]
    fn store(self, bytes: &mut [u8]) {
        self.0.store(bytes);
    }
}

impl<const N: usize> Value for [u8; N] {
    const BYTES: usize = N;

    #[inline(always)]
    fn load(bytes: &[u8]) -> Self {
        bytes.first_chunk().copied().unwrap_or([0; N])
    }

    #[inline(always)]
    fn store(self, bytes: &mut [u8]) {
        bytes.copy_from_slice(&self);
    }
}

/// A field that begins `AT` bytes after the start of its header. Name the next field by the end of this one:
/// `type Next = Field<u32, { Previous::END }>`.
pub(crate) struct Field<T, const AT: usize>(PhantomData<T>);

impl<T: Value, const AT: usize> Field<T, AT> {
    pub(crate) const AT: usize = AT;
    pub(crate) const END: usize = AT + T::BYTES;

    /// The value in a header of `N` bytes. Does not compile if the field is not within them.
    #[inline(always)]
    pub(crate) fn get<const N: usize>(header: &[u8; N]) -> T {
        const { assert!(AT + T::BYTES <= N, "the field is within the header") };
        T::load(&header[AT..AT + T::BYTES])
    }

    /// Puts the value into a header of `N` bytes. Does not compile if the field is not within them.
    #[inline(always)]
    pub(crate) fn set<const N: usize>(header: &mut [u8; N], value: T) {
        const { assert!(AT + T::BYTES <= N, "the field is within the header") };
        value.store(&mut header[AT..AT + T::BYTES]);
    }

    /// The value in bytes that may be too few.
    pub(crate) fn find(bytes: &[u8]) -> Option<T> {
        bytes.get(AT..AT + T::BYTES).map(T::load)
    }
}
