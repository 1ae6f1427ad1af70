use super::*;
use crate::rng::stream;
use crate::table::TableSpec;

/// Returns two lanes' copies of a table of counts.
fn copies() -> [Params; 2] {
    [0, 1].map(|_| {
        let spec = TableSpec::new("counts", 300, 100).element(Type::I32);
        Params { replicas: vec![Replica::new(spec, true)], lanes: 2 }
    })
}

fn flat(params: &Params) -> &[i32] {
    params.table::<i32>(0).flat()
}

/// After the sum is applied, every copy equals the start of the clock plus both updates, whether those are
/// dense, sparse or cancel out. No update that was left in place remains.
#[test]
fn copies_are_equal_once_the_sum_is_added() {
    for seed in 0..40 {
        let mut rng = stream(seed, "update-test", &[]);
        let mut copies = copies();
        let geometry = copies[0].geometry();
        let mut expected = flat(&copies[0]).to_vec();
        for _ in 0..4 {
            let (rows, cancel) = ([1, 5, 300][rng.below(3)], rng.below(2) == 0);
            let writes: Vec<(usize, i32)> = (0..rows)
                .flat_map(|_| {
                    (0..100)
                        .map(|_| (rng.below(300) * 112 + rng.below(100), rng.below(7) as i32 - 3))
                        .collect::<Vec<_>>()
                })
                .collect();
            let mut parts = Vec::new();
            for (lane, params) in copies.iter_mut().enumerate() {
                let mut table = params.table_mut::<i32>(0);
                for (index, number) in &writes {
                    let number = if lane == 1 && cancel { -number } else { *number };
                    table.padded_mut(index / 112)[index % 112] += number;
                    expected[*index] += number;
                }
                let after_extraction =
                    if rng.below(2) == 0 { AfterExtraction::Leave } else { AfterExtraction::Restore };
                let part =
                    params.take_updates(&geometry, 1, after_extraction, &mut Vec::new()).pop().unwrap();
                parts.push((Node::leaf(lane), part));
            }
            for params in &mut copies {
                params.add(&parts, &geometry);
                assert_eq!(flat(params), expected, "seed {seed}");
                assert_eq!(
                    i32::slot(&params.replicas[0].base).unwrap().as_slice(),
                    expected,
                    "seed {seed}: base"
                );
                assert!(!params.replicas[0].left.contains(&true), "seed {seed}: all chunks were overwritten");
            }
        }
    }
}

/// An averaged table keeps only the share of the update that was sent.
#[test]
fn averaged_table_keeps_only_the_share_that_was_sent() {
    let spec = TableSpec::new("map", 3, 20).merge(Merge::Mean);
    let mut params = Params { replicas: vec![Replica::new(spec, true)], lanes: 4 };
    params.table_mut::<f32>(0).row_mut(1).fill(8.0);
    let geometry = params.geometry();
    let part = params.take_updates(&geometry, 1, AfterExtraction::Keep, &mut Vec::new()).pop().unwrap();
    assert_eq!(part.entries.len(), 1);
    assert_eq!(params.table::<f32>(0).row(1), [2.0; 20]);
    assert_eq!(params.table::<f32>(0).row(0), [0.0; 20]);
}

/// Over many dense and sparse clocks, the received values plus the residuals equal the sum of the updates.
/// The values have few enough digits for f32 to add them exactly.
#[test]
fn error_feedback_conserves_the_sum_of_updates() {
    use crate::codec::quantization::{Format, Transfer};
    for (seed, format) in [(1, Format::Bf16), (2, Format::F16), (3, Format::Bf16), (4, Format::F16)] {
        let mut rng = stream(seed, "carry-test", &[]);
        let specs = [TableSpec::new("floats", 300, 20), TableSpec::new("counts", 30, 1).element(Type::I32)];
        let replicas = specs.iter().map(|spec| Replica::new(spec.clone(), true)).collect();
        let mut params = Params { replicas, lanes: 2 };
        let geometry = params.geometry();
        let transfer = Transfer { format, ..Transfer::default() };
        let mut feedback = ErrorFeedback::new(&transfer, specs.iter());
        let mut receiver = Params {
            replicas: specs.iter().map(|spec| Replica::new(spec.clone(), false)).collect(),
            lanes: 2,
        };
        let (mut written, mut count, mut has_residual) = (vec![0.0f32; 300 * 24], 0, false);
        for clock in 0..50 {
            let rows = [3, 300][rng.below(2)];
            let mut table = params.table_mut::<f32>(0);
            for _ in 0..20 * rows {
                let (row, index) = (rng.below(rows), rng.below(20));
                let number = (rng.below(1 << 11) as f32 - 1024.0) / 4096.0;
                table.row_mut(row)[index] += number;
                written[row * 24 + index] += number;
            }
            params.table_mut::<i32>(1).row_mut(rng.below(30))[0] += 70_000;
            count += 70_000;
            let parts = params.take_quantized_updates(
                &geometry,
                1,
                AfterExtraction::Keep,
                &mut feedback,
                &mut Vec::new(),
            );
            let packed = parts[0].clone().packed(&[format, Format::F32], &geometry);
            let mut message = dunlin_comm::Message::shared(&(), packed.body);
            let received = Part::received(&mut message, packed.entries, &geometry).unwrap();
            receiver.add_part(&received, |_| true, &geometry);
            let (sums, residual) = (receiver.table::<f32>(0), feedback.residuals_mut(0).unwrap().1);
            assert_eq!(params.table::<f32>(0).flat(), sums.flat(), "the lane sees what it has sent");
            for (index, written) in written.iter().enumerate() {
                let (sum, residual) = (sums.flat()[index], residual[index]);
                assert_eq!(
                    sum + residual,
                    *written,
                    "{format:?}, seed {seed}, clock {clock}, number {index}"
                );
                has_residual |= residual != 0.0;
            }
            assert_eq!(receiver.table::<i32>(1).flat().iter().sum::<i32>(), count, "counts are exact");
        }
        assert!(has_residual, "some values were quantized");
        let saved: Vec<(u16, Vec<u8>)> =
            feedback.bytes().map(|(table, bytes)| (table, bytes.to_vec())).collect();
        let mut other = ErrorFeedback::new(&transfer, specs.iter());
        assert!(
            saved.len() == 1 && other.set(0, &saved[0].1) && !other.set(1, &saved[0].1) && !other.set(0, &[])
        );
        assert_eq!(
            other.residuals_mut(0).unwrap().1,
            feedback.residuals_mut(0).unwrap().1,
            "saved and restored"
        );
    }
}
