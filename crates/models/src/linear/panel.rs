//! A buffer of dense rows whose outer products are added together, one tile of a triangle at a time. A tile stays in
//! registers while all rows are added to it in order, so the sums are bitwise identical to those of
//! [`add_outer_products`](crate::linear::pass::add_outer_products).

use crate::linear::cholesky::row_start;
use crate::linear::pass::{ROW_BATCH, add_scaled};
use dunlin_math::isa::{self, Kernel};

/// The number of features from which a [`Panel`] is faster.
pub(super) const MIN_PANEL_SIZE: usize = 24;
const MAX_ROWS: usize = 16 * ROW_BATCH;
const TILE_HEIGHT: usize = 4;
const TILE_WIDTH: usize = 8;

type Tile = [[f64; TILE_WIDTH]; TILE_HEIGHT];

/// [`TILE_WIDTH`] columns of all rows, with one cache line per row. The spare row keeps the same row of different
/// strips from competing for one cache set.
#[derive(Clone)]
#[repr(align(64))]
struct Strip([[f64; TILE_WIDTH]; MAX_ROWS + 1]);

pub(crate) struct Panel {
    size: usize,
    rows: usize,
    /// The last strip is padded with zeros.
    strips: Vec<Strip>,
    /// The curvatures of the rows, for each output.
    curvatures: Vec<[f64; MAX_ROWS]>,
}

impl Panel {
    pub(crate) fn new(size: usize, outputs: usize) -> Panel {
        let strips = vec![Strip([[0.0; TILE_WIDTH]; MAX_ROWS + 1]); size.div_ceil(TILE_WIDTH)];
        Panel { size, rows: 0, strips, curvatures: vec![[0.0; MAX_ROWS]; outputs] }
    }

    /// Appends a `row` with a `curvature` for each output. A full panel must be drained first.
    #[inline(always)]
    pub(crate) fn push(&mut self, row: &[f64], curvature: impl Fn(usize) -> f64) {
        for (output, curvatures) in self.curvatures.iter_mut().enumerate() {
            curvatures[self.rows] = curvature(output);
        }
        for (strip, values) in self.strips.iter_mut().zip(row.chunks(TILE_WIDTH)) {
            copy_prefix(&mut strip.0[self.rows], values);
        }
        self.rows += 1;
    }

    pub(crate) fn is_full(&self) -> bool {
        self.rows == MAX_ROWS
    }

    /// Removes all rows and adds them to the triangle of each output, which `triangle_of` finds in `sums`.
    #[inline(always)]
    pub(crate) fn drain<S: ?Sized>(
        &mut self,
        sums: &mut S,
        triangle_of: impl Fn(&mut S, usize) -> &mut [f64],
    ) {
        let rows = std::mem::take(&mut self.rows);
        for (output, curvatures) in self.curvatures.iter().enumerate().take_while(|_| rows > 0) {
            isa::run(AddTiles {
                panel: self,
                curvatures: &curvatures[..rows],
                triangle: triangle_of(sums, output),
            });
        }
    }
}

/// The kernel of [`Panel::drain`] for one output.
struct AddTiles<'a> {
    panel: &'a Panel,
    curvatures: &'a [f64],
    triangle: &'a mut [f64],
}

impl Kernel for AddTiles<'_> {
    type Out = ();

    #[inline(always)]
    fn run(self) {
        let AddTiles { panel: &Panel { size, ref strips, .. }, curvatures, triangle } = self;
        let scaled = &mut [[0.0; TILE_HEIGHT]; MAX_ROWS][..curvatures.len()];
        for top in (0..size).step_by(TILE_HEIGHT) {
            for ((scaled, curvature), row) in
                scaled.iter_mut().zip(curvatures).zip(&strips[top / TILE_WIDTH].0)
            {
                let values = row.as_chunks::<TILE_HEIGHT>().0[top % TILE_WIDTH / TILE_HEIGHT];
                *scaled = values.map(|value| curvature * value);
            }
            for (strip, left) in strips.iter().zip((0..top + 1).step_by(TILE_WIDTH)) {
                let ranges = (top..size).map(|row| row_start(row) + left..row_start(row + 1));
                let mut tile = Tile::default();
                for (sums, range) in tile.iter_mut().zip(ranges.clone()) {
                    copy_prefix(sums, &triangle[range]);
                }
                for (sums, range) in add_to_tile(tile, scaled, strip).iter().zip(ranges) {
                    copy_prefix(&mut triangle[range], sums);
                }
            }
        }
    }
}

/// Adds the outer product of each row of `scaled` with the same row of `strip`.
#[inline(always)]
fn add_to_tile([mut a, mut b, mut c, mut d]: Tile, scaled: &[[f64; TILE_HEIGHT]], strip: &Strip) -> Tile {
    for (scaled, values) in scaled.iter().zip(&strip.0) {
        add_scaled(&mut a, scaled[0], values);
        add_scaled(&mut b, scaled[1], values);
        add_scaled(&mut c, scaled[2], values);
        add_scaled(&mut d, scaled[3], values);
    }
    [a, b, c, d]
}

/// Copies [`TILE_WIDTH`] values, or fewer if one of the slices is shorter.
#[inline(always)]
fn copy_prefix(to: &mut [f64], from: &[f64]) {
    match (to.first_chunk_mut::<TILE_WIDTH>(), from.first_chunk()) {
        (Some(to), Some(from)) => *to = *from,
        _ => to.iter_mut().zip(from).for_each(|(to, from)| *to = *from),
    }
}
