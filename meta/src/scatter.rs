//! How unevenly a pool's slices fill, even if each has its exact share of the PGs.
//!
//! A hash decides which PG a stripe of 4 MiB belongs to. So a slice that expects n stripes gets about √n more or fewer. That is a tenth on a
//! slice of 400 MiB, and a thousandth on one of 4 TB. Estimates of what fits allow for it, because the fullest slice decides.

use placement::{PG_STRIPE_OBJECTS, Pool};
use wire::OBJECT_BYTES;

const STRIPE_BYTES: f64 = (PG_STRIPE_OBJECTS * OBJECT_BYTES as u64) as f64;

/// By how many standard deviations an estimate takes a slice to be fuller than expected.
#[derive(Clone, Copy)]
pub(crate) enum Caution {
    /// The fullest of a few dozen slices typically is.
    Likely = 2,
    /// Hardly any slice is.
    Safe = 3,
}

/// What a pool holds, and how its PGs differ in size. The default is an empty pool.
#[derive(Clone, Copy, Debug, Default)]
pub struct PgSizes {
    /// In bytes of images.
    pub total_bytes: u64,
    /// The sum of the squares of the PGs' bytes.
    pub squared_bytes: f64,
}

impl PgSizes {
    /// The sum of the variances of the PGs' sizes, if the pool held this much. What it holds already counts as it has fallen.
    fn variance_at(self, pool: &Pool, bytes: f64) -> f64 {
        let held_bytes = self.total_bytes as f64;
        let measured = (self.squared_bytes - held_bytes * held_bytes / f64::from(pool.pg_count)).max(0.0);

        if bytes < held_bytes {
            measured * bytes / held_bytes
        } else {
            measured + (bytes - held_bytes) * STRIPE_BYTES
        }
    }

    /// What a pool holds when a slice reaches a limit that, with equal PGs, it would reach at `even_bytes`. `share` is the part of the
    /// pool's PGs that the slice has.
    pub(crate) fn discount(self, pool: &Pool, even_bytes: f64, share: f64, caution: Caution) -> u64 {
        if even_bytes <= 0.0 {
            return 0;
        }

        // A slice that has every PG gets exactly what is expected.
        let variance = self.variance_at(pool, even_bytes) * share * (1.0 - share).max(0.0);
        let relative_deviation = variance.sqrt() / (even_bytes * share);
        (even_bytes / (1.0 + f64::from(caution as u8) * relative_deviation)) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{Cluster, POOL, THREE_COPIES};
    use wire::{ImageId, ObjectId};

    const SLICES: usize = 24;
    const SLICE_STRIPES: u64 = 116;
    const IMAGES: u64 = 101;

    /// The stripes of an image that fit before one slice is full, if each has an equal part of the PGs.
    fn stripes_that_fit(pool: &Pool, image: ImageId) -> u64 {
        let mut stripes = [0; SLICES];
        let fits = |stripe: &u64| {
            let object = ObjectId { pool: pool.id, image, index: stripe * PG_STRIPE_OBJECTS };
            let on_slice = &mut stripes[placement::pg_of(object, pool.pg_count).index as usize % SLICES];
            *on_slice += 1;
            *on_slice <= SLICE_STRIPES
        };
        (0..).take_while(fits).count() as u64
    }

    #[test]
    fn the_estimates_match_where_the_stripes_of_images_really_fall() {
        let cluster = Cluster::new(3, 1, THREE_COPIES);
        let pool = Pool { pg_count: 8 * SLICES as u32, ..cluster.view.pools()[&POOL].clone() };
        let mut fitted = Vec::from_iter((1..=IMAGES).map(|image| stripes_that_fit(&pool, ImageId(image))));
        fitted.sort_unstable();

        let even_bytes = (SLICE_STRIPES * SLICES as u64) as f64 * STRIPE_BYTES;
        let estimate = |caution| {
            PgSizes::default().discount(&pool, even_bytes, 1.0 / SLICES as f64, caution) / STRIPE_BYTES as u64
        };

        let median = fitted[fitted.len() / 2];
        assert!(estimate(Caution::Likely).abs_diff(median) < median / 40, "{median}");
        assert!(estimate(Caution::Safe) < fitted[fitted.len() / 10], "{fitted:?}");
    }
}
