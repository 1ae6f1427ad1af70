//! Starting from the parameters of a parent network.
//!
//! Known columns keep the parent's standardization, and new columns get weights of zero, so the network initially
//! computes the parent's outputs. New classes get the usual random weights. The optimizer's state starts empty.

use super::layers::{Layer, named_shapes};
use super::{INPUT_SCALE, PARAMETERS};
use dunlin::Params;
use dunlin::algorithm::warm_start::WarmStart;

/// Returns why a network of these `layers` on this number of `columns` cannot start from the parent, if it cannot.
pub(super) fn incompatibility(
    start: &WarmStart,
    layers: &[Box<dyn Layer>],
    (columns, is_image): (usize, bool),
) -> Option<&'static str> {
    let (parent, own) = (&start.params().replicas[PARAMETERS].spec.parts, named_shapes(layers));
    // The columns determine the inputs of the first layer, and the classes the outputs of the last one.
    let is_free =
        |tensor: usize, axis: usize| (tensor, axis) == (0, 1) || (tensor + 2 >= own.len() && axis == 0);
    let has_same_layers = parent.len() == own.len()
        && parent.iter().zip(&own).enumerate().all(|(tensor, ((_, parent), (_, own)))| {
            parent
                .iter()
                .zip(own)
                .enumerate()
                .all(|(axis, (parent, own))| parent == own || is_free(tensor, axis))
        });
    if is_image && (0..columns).any(|column| start.column(column) != Some(column)) {
        Some("the images have other pixels than the parent's; use the same size and order")
    } else {
        (!has_same_layers)
            .then_some("the layers differ from the parent's; keep its layer sizes, or train from scratch")
    }
}

/// Replaces the initial parameters and the scaling of `columns` columns in `params` with those of the parent.
pub(super) fn inherit(
    start: &WarmStart,
    (columns, is_image): (usize, bool),
    is_regression: bool,
    params: &mut Params,
) {
    let parent_scale = start.params().table::<f32>(INPUT_SCALE);
    let (offsets, factors) = (parent_scale.row(0), parent_scale.row(1));
    // The parent ignored a column that was constant, so it has learned nothing about it.
    let known_column = |column: usize| start.column(column).filter(|column| factors[*column] != 0.0);
    let mut scale = params.table_mut::<f32>(INPUT_SCALE);
    for (column, parent) in (0..columns).filter_map(|column| Some((column, known_column(column)?))) {
        (*scale.at_mut(0, column), *scale.at_mut(1, column)) = (offsets[parent], factors[parent]);
    }
    for (column, shift) in start.shifts().iter().filter(|(column, _)| known_column(*column).is_some()) {
        *scale.at_mut(0, *column) -= *shift as f32;
    }
    let target = start.shape().columns;
    if is_regression && factors[target] > 0.0 {
        *scale.at_mut(0, columns) = (f64::from(offsets[target]) - start.target_shift()) as f32;
        *scale.at_mut(1, columns) = factors[target];
    }

    // The parent predicts with its averaged parameters, if it has them.
    let parent_tables = &start.params().replicas;
    let table = parent_tables.iter().position(|table| table.spec.name == "average").unwrap_or(PARAMETERS);
    let mut inherited = start.params().table::<f32>(table).row(0);
    let tensors = params.replicas[PARAMETERS].spec.parts.clone();
    let mut parameters = params.table_mut::<f32>(PARAMETERS);
    let mut parameters = parameters.row_mut(0);
    for (index, ((_, shape), (_, parent_shape))) in
        tensors.iter().zip(&parent_tables[PARAMETERS].spec.parts).enumerate()
    {
        let [width, parent_width] = [shape, parent_shape].map(|shape| shape[1..].iter().product::<usize>());
        let own = parameters.split_off_mut(..shape[0] * width).unwrap_or_default();
        let parent = inherited.split_off(..parent_shape[0] * parent_width).unwrap_or_default();
        let is_per_class = !is_regression && index + 2 >= tensors.len();
        for (output, values) in own.chunks_exact_mut(width).enumerate() {
            let Some(output) = (if is_per_class { start.class(output) } else { Some(output) }) else {
                continue;
            };
            let parent = &parent[output * parent_width..][..parent_width];
            if index == 0 && !is_image {
                let weight = |column: usize| known_column(column).map_or(0.0, |column| parent[column]);
                values.iter_mut().enumerate().for_each(|(column, value)| *value = weight(column));
            } else {
                values.copy_from_slice(parent);
            }
        }
    }
}
