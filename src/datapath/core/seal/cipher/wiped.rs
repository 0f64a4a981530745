//! Zeroizes a value on drop, for keys of libraries that do not do so themselves.
//!
//! Moving a value leaves a copy at its old place, which no library can overwrite. A key is
//! therefore put into a box at once, and stays there. The only copies are on the stack, until later
//! calls overwrite them.

use std::mem::{self, MaybeUninit};
use std::slice;

use zeroize::{Zeroize, ZeroizeOnDrop};

/// A value that owns no other memory.
pub(super) struct Wiped<T>(MaybeUninit<T>);

impl<T> Wiped<T> {
    pub(super) fn new(value: T) -> Self {
        // A value that owns other memory would have to be dropped first.
        const { assert!(!mem::needs_drop::<T>()) }
        Wiped(MaybeUninit::new(value))
    }

    pub(super) fn get(&self) -> &T {
        // SAFETY: `new` always initializes the value. Only `drop` overwrites it, and there can
        // be no reference then.
        unsafe { self.0.assume_init_ref() }
    }
}

impl<T> Drop for Wiped<T> {
    fn drop(&mut self) {
        // As a slice, the value is overwritten byte by byte, including the padding.
        slice::from_mut(&mut self.0).zeroize();
    }
}

impl<T> ZeroizeOnDrop for Wiped<T> {}

#[cfg(test)]
pub(super) mod tests {
    use std::mem::ManuallyDrop;

    use super::*;

    /// The bytes that a value leaves behind when it is dropped in place.
    pub(in super::super) fn left_of<T>(value: Wiped<T>) -> Vec<u8> {
        let mut place = ManuallyDrop::new(value);
        // SAFETY: the value is dropped once, here, and not used after that. Its memory lives
        // on, and `drop` has initialized every byte, padding included.
        unsafe {
            ManuallyDrop::drop(&mut place);
            let bytes: *const u8 = (&raw const place).cast();
            slice::from_raw_parts(bytes, size_of::<Wiped<T>>()).to_vec()
        }
    }

    /// A key of 32 bytes with a flag, and therefore with padding.
    #[repr(C)]
    struct Flat {
        flag: u8,
        key: [u64; 4],
    }

    #[test]
    fn what_is_dropped_is_overwritten() {
        let flat = Wiped::new(Flat { flag: 1, key: [u64::MAX; 4] });
        assert_eq!((flat.get().flag, flat.get().key), (1, [u64::MAX; 4]));
        assert_eq!(left_of(flat), [0; 40]);
    }
}
