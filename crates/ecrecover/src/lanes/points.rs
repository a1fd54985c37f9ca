//! Points of the curve `y^2 = x^3 + 7`, one in each lane. The formulas are those of the
//! Explicit-Formulas Database for curves without a term of x, rearranged.

use super::field::Element;
use std::arch::x86_64::__m256i;

/// A point in Jacobian coordinates, `(x / z^2, y / (2 z^3))`; storing twice the usual y saves
/// scaling. If z is zero, an addition met two points with the same x, which the formulas cannot
/// add. Every later z is a multiple of it, so it stays zero.
#[derive(Clone, Copy, Debug)]
pub(super) struct Point {
    pub(super) x: Element,
    pub(super) y: Element,
    pub(super) z: Element,
}

/// A point accumulator. It alternates between two buffers, to avoid copying points.
#[derive(Clone, Debug)]
pub(super) struct Sum {
    points: [Point; 2],
    /// Index of the buffer that holds the current sum.
    current: bool,
    temporaries: [Element; 7],
}

impl Sum {
    /// Creates an accumulator that starts at the point `(x, y / 2)`.
    pub(super) fn new(x: Element, y: Element, one: Element) -> Self {
        Self { points: [Point { x, y, z: one }; 2], current: false, temporaries: [one; 7] }
    }

    pub(super) fn point(&self) -> &Point {
        &self.points[usize::from(self.current)]
    }

    #[target_feature(enable = "avx2")]
    pub(super) fn double(&mut self) {
        let (from, to, [e, b, d, bb, ..]) = self.step();
        e.set_thrice_square(&from.x);
        b.set_square(&from.y);
        to.z.set_times(&from.y, &from.z);
        d.set_times(&from.x, b);
        bb.set_square(b);
        to.x.set_square_minus(e, &d.double());
        to.y.set_times_minus(&e.double(), &d.minus(&to.x), bb);
    }

    /// Adds the point `(x, y / 2)`, whose limbs may be of either sign.
    #[target_feature(enable = "avx2")]
    pub(super) fn add(&mut self, x: &Element, y: &Element) {
        let (from, to, [zz, zzz, h, r, i, j, v]) = self.step();
        zz.set_square(&from.z);
        zzz.set_times(&from.z, zz);
        h.set_times_minus(x, zz, &from.x);
        r.set_times_minus(y, zzz, &from.y);
        let twice_h = h.double();
        i.set_square(&twice_h);
        to.z.set_times(&from.z, &twice_h);
        j.set_times(h, i);
        v.set_times(&from.x, i);
        to.x.set_square_minus(r, &j.plus(&v.double()));
        let yj = zz;
        yj.set_times(&from.y, &j.double());
        to.y.set_times_minus(&r.double(), &v.minus(&to.x), yj);
    }

    /// Undoes the last step in the lanes where `mask` is set.
    #[target_feature(enable = "avx2")]
    pub(super) fn restore(&mut self, mask: __m256i) {
        let [a, b] = &mut self.points;
        let (before, now) = if self.current { (a, b) } else { (b, a) };
        now.x = now.x.or(&before.x, mask);
        now.y = now.y.or(&before.y, mask);
        now.z = now.z.or(&before.z, mask);
    }

    /// Swaps the buffers. Returns the current sum, the destination for the next one, and the
    /// temporaries.
    fn step(&mut self) -> (&Point, &mut Point, &mut [Element; 7]) {
        let [a, b] = &mut self.points;
        self.current = !self.current;
        let (from, to) = if self.current { (a, b) } else { (b, a) };
        (from, to, &mut self.temporaries)
    }
}
