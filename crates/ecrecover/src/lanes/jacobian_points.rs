//! Points of the curve `y^2 = x^3 + 7`, one in each lane. The formulas are those of the
//! Explicit-Formulas Database for curves without a term of x, rearranged.

use super::field_arithmetic::SimdFieldElement;
use std::arch::x86_64::__m256i;

/// A point in Jacobian coordinates, `(x / z^2, y / (2 z^3))`; storing twice the usual y saves
/// scaling. If z is zero, an addition met two points with the same x, which the formulas cannot
/// add. Every later z is a multiple of it, so it stays zero.
#[derive(Clone, Copy, Debug)]
pub(super) struct JacobianPoints {
    pub(super) x: SimdFieldElement,
    pub(super) y: SimdFieldElement,
    pub(super) z: SimdFieldElement,
}

/// A running sum of curve points in each SIMD lane. It alternates between two buffers, to avoid
/// copying points.
#[derive(Clone, Debug)]
pub(super) struct CurvePointAccumulator {
    points: [JacobianPoints; 2],
    /// Index of the buffer that holds the current sum.
    current: bool,
    temporaries: [SimdFieldElement; 7],
}

impl CurvePointAccumulator {
    /// Creates an accumulator that starts at the point `(x, y / 2)`.
    pub(super) fn new(x: SimdFieldElement, y: SimdFieldElement, one: SimdFieldElement) -> Self {
        Self { points: [JacobianPoints { x, y, z: one }; 2], current: false, temporaries: [one; 7] }
    }

    pub(super) fn point(&self) -> &JacobianPoints {
        &self.points[usize::from(self.current)]
    }

    #[target_feature(enable = "avx2")]
    pub(super) fn double(&mut self) {
        let (from, to, [e, b, d, bb, ..]) = self.swap_buffers();
        e.set_triple_square(&from.x);
        b.set_square(&from.y);
        to.z.set_product(&from.y, &from.z);
        d.set_product(&from.x, b);
        bb.set_square(b);
        to.x.set_square_minus(e, &d.double());
        to.y.set_product_minus(&e.double(), &d.minus(&to.x), bb);
    }

    /// Adds the point `(x, y / 2)`, whose limbs may be of either sign.
    #[target_feature(enable = "avx2")]
    pub(super) fn add(&mut self, x: &SimdFieldElement, y: &SimdFieldElement) {
        let (from, to, [zz, zzz, h, r, i, j, v]) = self.swap_buffers();
        zz.set_square(&from.z);
        zzz.set_product(&from.z, zz);
        h.set_product_minus(x, zz, &from.x);
        r.set_product_minus(y, zzz, &from.y);
        let twice_h = h.double();
        i.set_square(&twice_h);
        to.z.set_product(&from.z, &twice_h);
        j.set_product(h, i);
        v.set_product(&from.x, i);
        to.x.set_square_minus(r, &j.plus(&v.double()));
        let yj = zz;
        yj.set_product(&from.y, &j.double());
        to.y.set_product_minus(&r.double(), &v.minus(&to.x), yj);
    }

    /// Undoes the last point addition or doubling in the SIMD lanes where `mask` is set.
    #[target_feature(enable = "avx2")]
    pub(super) fn undo_last_step(&mut self, mask: __m256i) {
        let [a, b] = &mut self.points;
        let (before, now) = if self.current { (a, b) } else { (b, a) };
        now.x = now.x.blend(&before.x, mask);
        now.y = now.y.blend(&before.y, mask);
        now.z = now.z.blend(&before.z, mask);
    }

    /// Swaps the accumulator's two point buffers. Returns the current sum, the destination for the
    /// next one, and the temporaries.
    fn swap_buffers(
        &mut self,
    ) -> (&JacobianPoints, &mut JacobianPoints, &mut [SimdFieldElement; 7]) {
        let [a, b] = &mut self.points;
        self.current = !self.current;
        let (from, to) = if self.current { (a, b) } else { (b, a) };
        (from, to, &mut self.temporaries)
    }
}
