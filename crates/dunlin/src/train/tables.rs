//! Allocation, initialization and update tracking of a rank's tables.

use crate::algorithm::StrategyKind;
use crate::model::DynAlgorithm;
use crate::run::Run;
use crate::table::{Axis, Init, Params, Replica, TableSpec};
use crate::{Result, Sums};
use dunlin_os::memory::prefer_huge_pages;
use std::ops::Range;

/// Returns whether the rotating tables are partitioned, meaning that no worker holds them in full.
pub(super) fn is_partitioned(run: &Run, algorithm: &dyn DynAlgorithm) -> bool {
    run.rotates() && algorithm.model().spreads
}

/// Returns whether every lane has its own replica of all tables.
pub(super) fn has_replicas(run: &Run, algorithm: &dyn DynAlgorithm) -> bool {
    let kinds = [StrategyKind::AllReduce, StrategyKind::Replicas];
    run.lanes > 1 && algorithm.plan().replicas.is_some() && kinds.contains(&run.strategy.kind())
}

/// Returns the tables that stay identical on all workers although their updates are not tracked.
fn untracked_tables(run: &Run, algorithm: &dyn DynAlgorithm) -> &'static [usize] {
    if run.strategy.kind() == StrategyKind::AllReduce { algorithm.end_clock_tables() } else { &[] }
}

/// Runs the model's `end_clock`, whose results are the base for the updates of the next clock.
pub(super) fn end_clock(
    run: &Run,
    algorithm: &dyn DynAlgorithm,
    sums: &Sums,
    params: &mut Params,
) -> Result<()> {
    let untracked = untracked_tables(run, algorithm);
    for Replica { spec, touched, .. } in untracked.iter().map(|table| &params.replicas[*table]) {
        assert!(
            !touched.contains(&1),
            "a lane wrote to table {}, which is among the end_clock_tables",
            spec.name
        );
    }
    algorithm.end_clock(sums, params)?;
    untracked.iter().for_each(|table| params.replicas[*table].touched.fill(0));
    params.commit();
    Ok(())
}

/// Creates and initializes all tables. Tables with one row per training example are initialized only in
/// `rows`, and partitioned tables are left empty.
pub(super) fn make_tables(algorithm: &dyn DynAlgorithm, run: &Run, rows: Range<usize>) -> Params {
    let replicas = algorithm.plan().tables.iter().cloned().enumerate().map(|(table, spec)| {
        let is_per_example = spec.axis == Axis::Example;
        let rotates = run.strategy.rotates() && spec.axis.rotates();
        let is_private = is_per_example || has_replicas(run, algorithm) || algorithm.sharded().is_some();
        let is_shared =
            run.lanes > 1 && !is_private && !rotates && !untracked_tables(run, algorithm).contains(&table);
        if rotates && is_partitioned(run, algorithm) {
            // Even untouched memory for the whole table would count toward `ulimit -d` and `ulimit -v`.
            let empty = Replica::new(TableSpec { rows: 0, ..spec.clone() }, false);
            return Replica { touched: vec![0; spec.rows], spec, ..empty };
        }
        let mut replica = Replica::new(spec, is_shared);
        let rows = if is_per_example { rows.clone() } else { 0..replica.spec.rows };
        let initializer = algorithm.row_initializer(table);
        let is_written = replica.spec.init != Init::Zero || initializer.is_some();
        if is_written {
            let row_bytes = replica.spec.bytes_per_row();
            prefer_huge_pages(&mut replica.values.bytes_mut()[rows.start * row_bytes..rows.end * row_bytes]);
        }
        if replica.tracked {
            replica.prefault();
        }
        match initializer {
            Some(initializer) => {
                initializer.initialize(&replica.spec, run.seed, rows, 0, &mut replica.values)
            }
            None => replica.initialize(table, run.seed, rows),
        }
        if is_written {
            replica.rebase();
        }
        replica
    });
    Params { replicas: replicas.collect(), lanes: run.lanes }
}
