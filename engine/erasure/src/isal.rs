//! The calls into ISA-L. It picks the code for this processor at the first call.

use crate::xor::xor;
use isal_sys as _;
use std::ffi::c_int;
use std::ptr;

/// Room that ISA-L may need for one coefficient. What it puts there depends on the processor, so tables are never stored.
const TABLE_BYTES: usize = 32;

unsafe extern "C" {
    fn ec_init_tables(sources: c_int, outputs: c_int, coefficients: *const u8, tables: *mut u8);
    fn ec_encode_data(
        len: c_int,
        sources: c_int,
        outputs: c_int,
        tables: *const u8,
        from: *const *const u8,
        to: *const *mut u8,
    );
    fn gf_invert_matrix(matrix: *mut u8, inverse: *mut u8, size: c_int) -> c_int;
    /// The product in GF(2^8), modulo 0x11d.
    pub safe fn gf_mul(a: u8, b: u8) -> u8;
    /// 1 / a.
    pub safe fn gf_inv(a: u8) -> u8;
}

/// Inverts the first `size` x `size` bytes, row after row.
pub fn invert<const ROOM: usize>(mut matrix: [u8; ROOM], size: usize) -> Option<[u8; ROOM]> {
    assert!(size * size <= ROOM);
    let mut inverse = [0; ROOM];
    // SAFETY: both have room for `size` x `size` bytes.
    (unsafe { gf_invert_matrix(matrix.as_mut_ptr(), inverse.as_mut_ptr(), size as c_int) } == 0)
        .then_some(inverse)
}

/// A matrix of at most `FROM` columns and `TO` rows, ready to multiply buffers with.
#[derive(Clone, Debug)]
#[repr(C, align(64))]
pub struct Tables<const FROM: usize, const TO: usize> {
    bytes: [[[u8; TABLE_BYTES]; FROM]; TO],
    sources: usize,
    outputs: usize,
    /// It is one row of ones.
    is_xor: bool,
}

impl<const FROM: usize, const TO: usize> Tables<FROM, TO> {
    /// From rows of `sources` coefficients each.
    pub fn new(sources: usize, coefficients: &[u8]) -> Self {
        let outputs = coefficients.len() / sources;
        assert!(sources <= FROM && (1..=TO).contains(&outputs));
        let mut bytes = [[[0; TABLE_BYTES]; FROM]; TO];
        // SAFETY: there are `sources` x `outputs` coefficients, and room for as many tables.
        unsafe {
            ec_init_tables(
                sources as c_int,
                outputs as c_int,
                coefficients.as_ptr(),
                bytes.as_mut_ptr().cast(),
            )
        };
        Self {
            bytes,
            sources,
            outputs,
            is_xor: outputs == 1 && coefficients.iter().all(|&weight| weight == 1),
        }
    }

    /// Overwrites each output with the sources, weighted by its row. False, and nothing is done, unless there is a source for
    /// each column and an output for each row, all of one length.
    #[inline]
    #[must_use]
    pub fn apply<'a>(
        &self,
        sources: impl ExactSizeIterator<Item = &'a [u8]>,
        outputs: &mut [&mut [u8]],
    ) -> bool {
        if outputs.len() != self.outputs || sources.len() != self.sources {
            return false;
        }
        let len = outputs[0].len();
        let (mut from, mut to, mut fitting) = ([ptr::null(); FROM], [ptr::null_mut(); TO], 0);
        let mut slices = [&[][..]; FROM];
        for ((pointer, slice), source) in from.iter_mut().zip(&mut slices).zip(sources) {
            (*pointer, *slice) = (source.as_ptr(), source);
            fitting += usize::from(source.len() == len);
        }
        for (pointer, output) in to.iter_mut().zip(outputs.iter_mut()) {
            *pointer = output.as_mut_ptr();
            fitting += usize::from(output.len() == len);
        }
        let fits = fitting == self.sources + self.outputs && len <= c_int::MAX as usize;
        if fits && self.is_xor {
            xor(&slices[..self.sources], outputs[0]);
        } else if fits && len > 0 {
            let (sources, outputs, tables) =
                (self.sources as c_int, self.outputs as c_int, self.bytes.as_ptr().cast());
            // SAFETY: the tables were made for these counts; each pointer is of `len` bytes that are borrowed for this call,
            // the outputs exclusively. ISA-L needs no alignment, and writes to the outputs only.
            unsafe { ec_encode_data(len as c_int, sources, outputs, tables, from.as_ptr(), to.as_ptr()) };
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    unsafe extern "C" {
        fn ec_encode_data_base(
            len: c_int,
            k: c_int,
            rows: c_int,
            tables: *const u8,
            from: *const *const u8,
            to: *const *mut u8,
        );
    }

    /// The fallback in C takes the coefficient from byte 1 of a table and looks at nothing else; vector code uses the whole table.
    /// So with a table that has only that byte set to 1, the fallback alone copies the source.
    #[test]
    fn vector_code_is_in_use() {
        let mut tables = Tables::<1, 1>::new(1, &[0]);
        tables.bytes[0][0][1] = 1;
        let source: [u8; 4096] = std::array::from_fn(|at| at as u8);
        let mut out = [0; 4096];
        // SAFETY: one table, and one source and one output of this length.
        unsafe {
            ec_encode_data_base(4096, 1, 1, tables.bytes.as_ptr().cast(), &source.as_ptr(), &out.as_mut_ptr())
        };
        assert!(out == source, "the fallback has changed: this test cannot tell it from vector code");
        assert!(tables.apply([&source[..]].into_iter(), &mut [&mut out]));
        assert!(out != source, "ISA-L runs its fallback in C");
    }
}
