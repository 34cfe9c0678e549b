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
    /// The multiplicative inverse in the same field.
    pub safe fn gf_inv(a: u8) -> u8;
}

/// Inverts the matrix in the first `size` x `size` bytes, which is stored row by row. Returns `None` if it is singular.
pub fn invert<const CAPACITY: usize>(mut matrix: [u8; CAPACITY], size: usize) -> Option<[u8; CAPACITY]> {
    assert!(size * size <= CAPACITY);

    let mut inverse = [0; CAPACITY];
    // SAFETY: both arrays have room for `size` x `size` bytes.
    let status = unsafe { gf_invert_matrix(matrix.as_mut_ptr(), inverse.as_mut_ptr(), size as c_int) };
    if status == 0 { Some(inverse) } else { None }
}

/// The buffers do not fit a matrix in number or in length.
pub struct ShapeMismatch;

/// A matrix of at most `COLUMNS` columns and `ROWS` rows, ready to multiply buffers with.
#[derive(Clone, Debug)]
#[repr(C, align(64))]
pub struct Tables<const COLUMNS: usize, const ROWS: usize> {
    bytes: [[[u8; TABLE_BYTES]; COLUMNS]; ROWS],
    sources: usize,
    outputs: usize,
    /// The matrix is a single row of ones.
    is_xor: bool,
}

impl<const COLUMNS: usize, const ROWS: usize> Tables<COLUMNS, ROWS> {
    /// Expands a matrix that is given as rows of `sources` coefficients each.
    pub fn new(sources: usize, coefficients: &[u8]) -> Self {
        let outputs = coefficients.len() / sources;
        assert!(sources <= COLUMNS && (1..=ROWS).contains(&outputs));

        let mut bytes = [[[0; TABLE_BYTES]; COLUMNS]; ROWS];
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

    /// Overwrites each output with the sum of the sources, weighted by its row. Fails, and writes nothing, unless there is a source
    /// for each column and an output for each row, all of one length.
    #[inline]
    pub fn apply<'a>(
        &self,
        sources: impl ExactSizeIterator<Item = &'a [u8]>,
        outputs: &mut [&mut [u8]],
    ) -> Result<(), ShapeMismatch> {
        if outputs.len() != self.outputs || sources.len() != self.sources {
            return Err(ShapeMismatch);
        }

        // The buffers are counted, because memory safety must not rest on the length that an iterator reports.
        let len = outputs[0].len();
        let mut fitting = 0;

        let mut source_pointers = [ptr::null(); COLUMNS];
        let mut source_slices = [&[][..]; COLUMNS];
        for ((pointer, slice), source) in source_pointers.iter_mut().zip(&mut source_slices).zip(sources) {
            *pointer = source.as_ptr();
            *slice = source;
            fitting += usize::from(source.len() == len);
        }

        let mut output_pointers = [ptr::null_mut(); ROWS];
        for (pointer, output) in output_pointers.iter_mut().zip(outputs.iter_mut()) {
            *pointer = output.as_mut_ptr();
            fitting += usize::from(output.len() == len);
        }

        if fitting != self.sources + self.outputs || len > c_int::MAX as usize {
            return Err(ShapeMismatch);
        }

        if self.is_xor {
            xor(&source_slices[..self.sources], outputs[0]);
        } else if len > 0 {
            // SAFETY: the tables were made for these counts; each pointer is of `len` bytes that are borrowed for this call,
            // the outputs exclusively. ISA-L needs no alignment, and writes to the outputs only.
            unsafe {
                ec_encode_data(
                    len as c_int,
                    self.sources as c_int,
                    self.outputs as c_int,
                    self.bytes.as_ptr().cast(),
                    source_pointers.as_ptr(),
                    output_pointers.as_ptr(),
                );
            }
        }
        Ok(())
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

        assert!(tables.apply([&source[..]].into_iter(), &mut [&mut out]).is_ok());
        assert!(out != source, "ISA-L runs its fallback in C");
    }
}
