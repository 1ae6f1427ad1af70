//! Training on [sharded features](dunlin::sharding), for wide sparse data.
//!
//! The owner of a feature receives its row of XᵀW from the other lanes, and updates its row of Hᵀ. Unused features stay 0.

use super::{
    COMPONENT_GRAM, COMPONENTS, Nmf, RESEED, RESEED_ERROR, RESEED_ROW, STATE, WEIGHT_DATA_PRODUCTS,
    WEIGHT_GRAM, Weights, add_data_sums, clear_products,
};
use crate::lane_tables::{BlockState, LaneTables, lane_bytes};
use dunlin::sharding::{ShardGroup, Sharded};
use dunlin::{Algorithm, Block, Params, Result, Sums};

/// The tables that are identical on all lanes.
const REPLICATED: &[usize] = &[COMPONENT_GRAM, STATE];

#[derive(Clone, Debug)]
pub(super) struct ShardedNmf(pub(super) Nmf);

impl Sharded for ShardedNmf {
    type State = BlockState<Weights>;
    type Weight = f32;

    fn begin(&self, _: &Block) -> Self::State {
        BlockState::default()
    }

    fn initialize(
        &self,
        group: &mut ShardGroup,
        states: Vec<Vec<&mut Self::State>>,
        _: &mut Params,
    ) -> Result<()> {
        if states[0][0].is_initialized() {
            return Ok(());
        }
        let mut lanes = LaneTables::open(group, states, |features| self.0.tables(features))?;
        self.run_init_rounds(&mut lanes)?;
        lanes.close(REPLICATED);
        Ok(())
    }

    fn pass(&self, group: &mut ShardGroup, states: Vec<Vec<&mut Self::State>>, _: &mut Params) -> Result<()> {
        let mut lanes = LaneTables::open(group, states, |features| self.0.tables(features))?;
        let weight_sum = self.update_weights(&mut lanes)?;
        self.update_components(&mut lanes, weight_sum)?;
        lanes.close(REPLICATED);
        Ok(())
    }

    /// Adds nothing, because the training metrics are in the state table.
    fn measure(&self, _: &Block, _: &Self::State, _: bool, _: &mut Sums) {}

    fn feature_bytes(&self, used: usize, owned: usize) -> usize {
        lane_bytes(&self.0.tables(used), owned)
    }

    fn publish(&self, _: &mut ShardGroup, first: &mut [&mut Self::State], params: &mut Params) -> Result<()> {
        first[0].write_replicated(params);
        Ok(())
    }

    fn weights(&self, first: &Self::State, owned: &mut [f32]) {
        first.write_weights(owned);
    }
}

impl ShardedNmf {
    /// Runs the model's two rounds of initialization. Every feature gets the same noise as in a complete table.
    fn run_init_rounds(&self, lanes: &mut LaneTables<Weights>) -> Result<()> {
        let (model, seed) = (&self.0, lanes.group.seed());
        lanes.for_each_unit(0, |_, unit, params, _| {
            add_data_sums(unit.block, params);
            Ok(())
        })?;
        lanes.sum_table(STATE)?;
        for (lane, params) in lanes.tables.iter_mut().enumerate() {
            let owned =
                lanes.group.features(lane)[..lanes.group.owned(lane)].iter().map(|feature| *feature as usize);
            params.replicas[COMPONENTS].initialize_as(COMPONENTS, seed, owned.clone());
            model.initialize(owned, params);
        }
        self.update_gram(lanes)?;
        lanes.distribute_weights()?;
        lanes.for_each_unit(1, |_, unit, params, weights| {
            *weights = model.begin(unit, params, Some(Weights::default()))?;
            Ok(())
        })
    }

    /// Updates W, sums its products over the lanes, and returns Σ W.
    fn update_weights(&self, lanes: &mut LaneTables<Weights>) -> Result<f64> {
        let mut sums = vec![Sums::default(); lanes.tables.len()];
        lanes.for_each_unit(0, |lane, unit, params, weights| {
            self.0.step(unit, params, weights, &mut sums[lane])
        })?;
        lanes.reduce_table(WEIGHT_DATA_PRODUCTS)?;
        lanes.sum_table(WEIGHT_GRAM)?;
        Ok(lanes.group.sum_each(|lane, _| [sums[lane].get("weights")])?[0])
    }

    /// Does the work of the model's `end_clock`.
    fn update_components(&self, lanes: &mut LaneTables<Weights>, weight_sum: f64) -> Result<()> {
        let parts = lanes.map_owned(|owned, params| {
            self.0.update_components(owned, params);
            Nmf::component_sums(owned, params)
        });
        let sums = lanes.group.sum_each(|lane, _| parts[lane])?;
        self.update_gram(lanes)?;
        if self.0.wants_reseed(&lanes.tables[0]) {
            share_reseed_row(lanes)?;
        }
        for params in &mut lanes.tables {
            self.0.update_objective(weight_sum, sums, params)?;
        }
        let increases = lanes.map_owned(|owned, params| self.0.reseed(owned, params));
        lanes.tables.iter_mut().for_each(clear_products);
        if let Some(increases) = increases.into_iter().collect::<Option<Vec<f64>>>() {
            let [increase] = lanes.group.sum_each(|lane, _| [increases[lane]])?;
            lanes.tables.iter_mut().for_each(|params| self.0.add_reseed_penalty(increase, params));
            self.update_gram(lanes)?;
        }
        lanes.distribute_weights()
    }

    fn update_gram(&self, lanes: &mut LaneTables<Weights>) -> Result<()> {
        lanes.map_owned(|owned, params| self.0.update_gram(owned, params));
        lanes.sum_table(COMPONENT_GRAM)
    }
}

/// Copies the row that lane 0 has chosen to replace a component, if any, to the other lanes.
fn share_reseed_row(lanes: &mut LaneTables<Weights>) -> Result<()> {
    let [error] = lanes.group.sum_each(|lane, _| [RESEED.error(&lanes.tables[lane])])?;
    for params in lanes.tables.iter_mut().filter(|params| RESEED.error(params) == 0.0) {
        params.table_mut::<f32>(RESEED_ROW).flat_mut().fill(0.0);
        params.table_mut::<f64>(STATE).row_mut(0)[RESEED_ERROR] = error;
    }
    lanes.broadcast_nonzeros(RESEED_ROW, 0..1)
}
