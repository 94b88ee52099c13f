//! Typed fields at fixed offsets, so that encoders and decoders share one definition of each layout.

use std::marker::PhantomData;

use byteorder::{ByteOrder, LittleEndian};

use crate::ids::{LogId, ProducerId, StreamId};

/// A value with a fixed-size, little-endian encoding. Both methods require exactly `BYTES` bytes.
pub(crate) trait Value: Copy {
    const BYTES: usize = size_of::<Self>();
    fn load(bytes: &[u8]) -> Self;
    fn store(self, bytes: &mut [u8]);
}

macro_rules! impl_value {
    (|$bytes:ident, $value:ident| $($type:ty => $load:expr, $store:expr;)*) => {$(
        impl Value for $type {
            #[inline(always)]
            fn load($bytes: &[u8]) -> Self {
                $load
            }

            #[inline(always)]
            fn store(self, $bytes: &mut [u8]) {
                let $value = self;
                $store;
            }
        }
    )*};
}

impl_value! { |bytes, value|
    u8 => bytes[0], bytes[0] = value;
    u16 => LittleEndian::read_u16(bytes), LittleEndian::write_u16(bytes, value);
    u32 => LittleEndian::read_u32(bytes), LittleEndian::write_u32(bytes, value);
    u64 => LittleEndian::read_u64(bytes), LittleEndian::write_u64(bytes, value);
    i64 => LittleEndian::read_i64(bytes), LittleEndian::write_i64(bytes, value);
    LogId => LogId(Value::load(bytes)), value.0.store(bytes);
    StreamId => StreamId(Value::load(bytes)), value.0.store(bytes);
    ProducerId => ProducerId(Value::load(bytes)), value.0.store(bytes);
}

impl<const N: usize> Value for [u8; N] {
    #[inline(always)]
    fn load(bytes: &[u8]) -> Self {
        let mut array = [0; N];
        array.copy_from_slice(bytes);
        array
    }

    #[inline(always)]
    fn store(self, bytes: &mut [u8]) {
        bytes.copy_from_slice(&self);
    }
}

/// A field of type `T` at byte offset `AT`. Define consecutive fields by chaining them:
/// `type Next = Field<u32, { Previous::END }>`.
pub(crate) struct Field<T, const AT: usize>(PhantomData<T>);

impl<T: Value, const AT: usize> Field<T, AT> {
    pub(crate) const AT: usize = AT;
    pub(crate) const END: usize = AT + T::BYTES;

    /// Reads the field. Fails to compile if it does not fit in `N` bytes.
    #[inline(always)]
    pub(crate) fn get<const N: usize>(header: &[u8; N]) -> T {
        const { assert!(AT + T::BYTES <= N, "field exceeds the header") };
        T::load(&header[AT..AT + T::BYTES])
    }

    /// Writes the field. Fails to compile if it does not fit in `N` bytes.
    #[inline(always)]
    pub(crate) fn set<const N: usize>(header: &mut [u8; N], value: T) {
        const { assert!(AT + T::BYTES <= N, "field exceeds the header") };
        value.store(&mut header[AT..AT + T::BYTES]);
    }

    /// Reads the field, or returns `None` if `bytes` is too short.
    pub(crate) fn try_get(bytes: &[u8]) -> Option<T> {
        bytes.get(AT..AT + T::BYTES).map(T::load)
    }
}
