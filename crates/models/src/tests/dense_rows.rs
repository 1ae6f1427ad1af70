//! Checks that the kernels for dense rows give the same models as those for sparse rows.

use crate::find;
use dunlin::comm::Cluster;
use dunlin::data::{Layout, read};
use dunlin::train::Source;

/// The preconditioner's dense block covers all of 150 columns, but only some of 530.
#[test]
fn plbfgs_is_bitwise_identical_in_both_layouts() {
    for (model, classes, columns) in [("logistic", 2, 150), ("logistic", 2, 530), ("softmax", 5, 150)] {
        let source =
            format!("synth:softmax?n=600&classes={classes}&columns={columns}&nonzeros={}", columns - 10);
        let [dense, sparse] = [Layout::Dense, Layout::Sparse].map(|layout| {
            let mut run = crate::run(model, &source).unwrap();
            (run.read.layout, run.read.blocks, run.stop.epochs) = (layout, 2, 4);
            run.settings["solver"] = "plbfgs".into();
            let mut data = read(&source, &run.read, None).unwrap();
            let (rows, _) = crate::kernel::Rows::new(&data.blocks[0]).unwrap();
            assert_eq!(rows.starts_mostly_nonzero(16), layout == Layout::Dense);
            // The solver is sized by the number of stored values.
            data.shape.entries = 600 * columns;
            let fitted =
                find(model).unwrap().fit(&Cluster::Threads(1), &run, &Source::new(data, None), &mut |_| {});
            let (outcome, saved) = fitted.unwrap();
            (outcome.metrics, saved.params.table::<f32>(0).flat().to_vec())
        });
        assert!(dense == sparse, "{model} on {columns} columns");
    }
}
