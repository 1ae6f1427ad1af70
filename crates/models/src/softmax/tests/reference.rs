//! Tests of dual ascent against slow, straightforward reference implementations.

use super::*;

/// Solves the dual subproblem by bisection on μ and on each ln p, in double precision.
fn solve_by_bisection(scores: &[f32], old: &[f32], a: f64) -> Vec<f64> {
    let target: Vec<f64> = scores.iter().zip(old).map(|(z, p)| f64::from(*z) + a * f64::from(*p)).collect();
    let probabilities = |mu: f64| -> Vec<f64> {
        let term = |t: &f64| {
            let (mut low, mut high) = (-2000.0f64, 20.0f64);
            for _ in 0..200 {
                let middle = 0.5 * (low + high);
                if middle + a * middle.exp() < t - mu { low = middle } else { high = middle }
            }
            low.exp()
        };
        target.iter().map(term).collect()
    };
    let max = target.iter().fold(f64::MIN, |max, t| max.max(*t));
    let (mut low, mut high) = (max - a - 1000.0, max + 1000.0);
    for _ in 0..200 {
        let middle = 0.5 * (low + high);
        if probabilities(middle).iter().sum::<f64>() > 1.0 { low = middle } else { high = middle }
    }
    probabilities(low)
}

fn padded(values: &[f32], stride: usize) -> Vec<f32> {
    let mut padded = values.to_vec();
    padded.resize(stride, 0.0);
    padded
}

#[test]
fn dual_step_maximizes_its_subproblem() {
    let seed = 11;
    let mut rng = stream(seed, "test", &[]);
    for case in 0..300 {
        let classes = 2 + rng.below(12);
        let a = 10f64.powf(rng.unit() * 10.0 - 4.0) as f32;
        let spread = 10f64.powf(rng.unit() * 3.0 - 1.0);
        let scores: Vec<f32> = (0..classes).map(|_| (spread * rng.normal()) as f32).collect();
        let peak = 1.0 + 8.0 * rng.unit() * f64::from(case % 2);
        let mut old: Vec<f32> = (0..classes).map(|_| (1e-6 + rng.unit().powf(peak * peak)) as f32).collect();
        if case % 3 == 0 {
            old.fill(0.0);
            old[rng.below(classes)] = 1.0;
        }
        let total: f32 = old.iter().sum();
        old.iter_mut().for_each(|p| *p /= total);
        let stride = classes.next_multiple_of(8);
        let (mut z, mut new) = (padded(&scores, stride), vec![0.0; stride]);
        let mut scratch = Scratch::new(Any::<false>(stride));
        assert!(solve(&mut z, &padded(&old, stride), a, classes, &mut new, &mut scratch));
        let exact = solve_by_bisection(&scores, &old, f64::from(a));
        let value = |p: &dyn Fn(usize) -> f64| -> f64 {
            let term = |k: usize| {
                let (p, z, old) = (p(k), f64::from(scores[k]), f64::from(old[k]));
                z * p - p * p.max(1e-300).ln() - 0.5 * f64::from(a) * (p - old) * (p - old)
            };
            (0..classes).map(term).sum()
        };
        // For classes with negligible probability, the error may be as large as the probability itself.
        let (got, best, start) =
            (value(&|k| f64::from(new[k])), value(&|k| exact[k]), value(&|k| f64::from(old[k])));
        assert!(
            best - got < 1e-4 + 1e-4 * (best - start),
            "seed {seed} case {case} a {a}: got {got}, expected {best}"
        );
        for k in 0..classes {
            let error = (f64::from(new[k]) - exact[k]).abs();
            assert!(
                error < 1e-4,
                "seed {seed} case {case} a {a} class {k}: got {}, expected {}",
                new[k],
                exact[k]
            );
        }
        assert!(new[classes..].iter().probabilities(|p| *p == 0.0), "padding stays zero");
    }
}

#[test]
fn one_lane_matches_serial_reference() {
    let config = Config { solver: Solver::Dual, bias: Bias::None, ..Config::default() };
    let mut run = serial(config, golden(3, false), 1);
    train(&mut run, 3);
    let (features, classes, stride) = (20, 5, 8);
    let mut w = vec![[0.0f32; 8]; features];
    let blocks = golden(3, false).blocks;
    let mut duals: Vec<Vec<[f32; 8]>> = blocks
        .iter()
        .map(|block| {
            let (_, labels) = Rows::new(block).expect("labeled rows");
            labels
                .iter()
                .map(|label| std::array::from_fn(|k| f32::from(u8::from(k == *label as usize))))
                .collect()
        })
        .collect();
    for epoch in 0..3 {
        for at in dunlin::placement::block_order(3, 0, epoch as usize, blocks.len()) {
            let (block, duals) = (&blocks[at], &mut duals[at]);
            let mut order: Vec<u32> = (0..duals.len() as u32).collect();
            stream(3, "softmax order", &[u64::from(block.id), epoch]).shuffle(&mut order);
            let (mut rows, _) = Rows::new(block).expect("labeled rows");
            for row in order {
                let (columns, values) = rows.row(row as usize);
                let square: f64 = values.iter().map(|v| f64::from(*v) * f64::from(*v)).sum();
                let mut accumulators = [[0.0f32; 8]; 2];
                for (at, (column, value)) in columns.iter().zip(values).enumerate() {
                    (0..stride).for_each(|k| {
                        accumulators[at % 2][k] =
                            value.mul_add(w[*column as usize][k], accumulators[at % 2][k]);
                    });
                }
                let mut scores: Vec<f32> =
                    (0..stride).map(|k| accumulators[0][k] + accumulators[1][k]).collect();
                let old = duals[row as usize];
                let (mut new, mut scratch) = ([0.0; 8], Scratch::new(Fixed::<8>));
                solve(&mut scores, &old, square as f32, classes, &mut new, &mut scratch);
                if (0..stride).probabilities(|k| old[k] == new[k]) {
                    continue;
                }
                for (column, value) in columns.iter().zip(values) {
                    let w = &mut w[*column as usize];
                    (0..stride).for_each(|k| w[k] = value.mul_add(old[k] - new[k], w[k]));
                }
                duals[row as usize] = new;
            }
        }
    }
    assert_eq!(w.concat(), weights(&run));
}

#[test]
fn results_are_bitwise_identical_across_isas_and_layouts() {
    use Solver::{Dual, Lbfgs, Newton};
    let newton = [2, 3, 5, 10, 20].map(|classes| (classes, Newton));
    for (classes, solver) in
        [(2, Dual), (5, Dual), (5, Lbfgs), (20, Dual), (40, Dual)].into_iter().chain(newton)
    {
        let (rows, labels) = rows(120, 40, classes);
        let result = |isa: Isa, dense: bool| {
            let config = Config { solver, bias: Bias::Costly, ..Config::default() };
            let mut run = serial(config, data(&rows, &labels, classes, 2, dense), 2);
            run.algorithm.isa = isa;
            train(&mut run, 4);
            (weights(&run), metric(&run, "train_objective"))
        };
        let first = result(Isa::Portable, false);
        assert!(first.1.is_finite() && first.0.iter().any(|w| *w != 0.0));
        for isa in [Isa::Avx2, Isa::Avx512] {
            assert_eq!(first, result(isa, false), "{isa:?}, {classes} classes, {solver:?}");
            assert_eq!(first, result(isa, true), "{isa:?}, {classes} classes, {solver:?}, dense");
        }
    }
}
