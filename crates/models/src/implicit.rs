//! Recommending from what users did, by weighted alternating least squares (Hu, Koren and Volinsky 2008).
//!
//! A user u who took item i c times wants it (1), with the weight 1 + α c; all other pairs are 0, with the weight 1. Counts of a
//! pair add up, so that a return of −1 takes back a purchase; where the sum is 0 or less there is none. Factors p_u and q_i make
//!
//! ```text
//! Σ_{u,i} (1 + α c_ui) ([c_ui > 0] − p_u · q_i)² + λ (Σ |p_u|² + Σ |q_i|²)
//! ```
//!
//! small: first all users with the items held fixed, then the items. Each row solves a linear system of which the part of
//! all pairs, G = Σ q qᵀ, is the same for all rows; what is left are the pairs with a count. So an epoch costs
//! O(counts · rank + (users + items) · rank²): some steps of conjugate gradients find the row.
//!
//! A lane has the counts of its users, all in one block. Its users it solves alone. The system of an item has a part in
//! every lane: an epoch has a clock for the users and what the items start from, and one for each step. In each, lanes add
//! up what their users make of an item's direction, and [`Algorithm::end_clock`] takes the step.

mod details;
mod rows;
mod settings;
mod solve;
#[cfg(test)]
mod tests;

use crate::ranking::{self, Factors};
use dunlin::algorithm::metadata::ModelInfo;
use dunlin::algorithm::{Build, LaneBlocks, Measured, Plan, TrainingContext};
use dunlin::data::{Contents, Kind, Names, Ratings};
use dunlin::table::Type;
use dunlin::{Algorithm, Axis, Block, Error, Init, Params, Result, Shape, Sums, TableSpec, Unit};
use dunlin_math::{isa, simd};
use rows::{Lists, Rows};
use serde::{Deserialize, Serialize};
pub use settings::Config;
use settings::Density;
pub(crate) use settings::Options;
use solve::{Part, Parts, STEPS, Solve, Turn, Weigh};

/// The entry in [`crate::MODELS`].
pub(crate) const MODEL: dunlin::model::Model = dunlin::model::model_with::<Implicit, Options>();

const USERS: usize = 0;
const ITEMS: usize = 1;
/// What lanes add up of every item.
const ITEM_SUMS: usize = 2;
/// Of every item, what is left of its system.
const ITEM_REST: usize = 3;
/// The direction of its next step.
const ITEM_ALONG: usize = 4;
/// Σ p pᵀ over all users.
const USER_GRAM: usize = 5;
/// The number of distinct pairs, if λ depends on it. It is saved because new users are solved with the same λ.
const PAIRS: usize = 6;

/// Clocks an epoch.
const CLOCKS: usize = 1 + STEPS;

/// Weighted alternating least squares; see the module.
#[derive(Clone, Debug)]
pub struct Implicit {
    config: Config,
    users: usize,
    items: usize,
    shape: Shape,
    /// Whether the table [`PAIRS`] exists.
    counts_pairs: bool,
}

/// The counts of a block, by user (from the block's first one on) and by item. They are made again where they are wanted.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Sides {
    #[serde(skip)]
    by_user: Lists,
    #[serde(skip)]
    by_item: Lists,
}

impl Implicit {
    fn plan(&self) -> Plan {
        let rank = self.config.rank;
        let start = Init::Uniform { scale: 0.1 / (rank as f64).sqrt() };
        let mut tables = vec![
            TableSpec::new("users", self.users, rank).axis(Axis::Example).init(start),
            TableSpec::new("items", self.items, rank).init(start),
            TableSpec::new("item_sums", self.items, rank).working(),
            TableSpec::new("item_rest", self.items, rank).working(),
            TableSpec::new("item_along", self.items, rank).working(),
            TableSpec::new("user_gram", rank, rank).axis(Axis::Whole).working(),
        ];
        if self.counts_pairs {
            tables.push(TableSpec::new("pairs", 1, 1).axis(Axis::Whole).element(Type::F64));
        }
        Plan { in_parts: true, ..Plan::new(tables) }
    }

    /// Returns λ.
    pub(crate) fn penalty(&self, params: &Params) -> f32 {
        let pairs = if self.counts_pairs {
            params.table::<f64>(PAIRS).row(0)[0] as usize
        } else {
            self.shape.entries
        };
        self.config.penalty(&self.shape, pairs)
    }

    fn sides(&self, block: &Block, ratings: &Ratings) -> Sides {
        let (first, alpha) = (block.first_row as u32, self.config.alpha as f32);
        let counts = ratings.users.iter().zip(&ratings.items).zip(&ratings.ratings);
        let by_user = counts.clone().map(|((user, item), count)| (*user - first, *item, *count));
        let by_item = counts.map(|((user, item), count)| (*item, *user - first, *count));
        Sides {
            by_user: Lists::new(block.rows(), by_user, alpha),
            by_item: Lists::new(self.items, by_item, alpha),
        }
    }

    /// Adds `part` of every item, of which `own` is looked at, to the lanes' sums.
    fn add_items(&self, part: Part, lists: &Lists, own: &Rows, users: &Rows, params: &mut Params) {
        let mut sums = params.table_mut::<f32>(ITEM_SUMS);
        let out = |item: usize, found: &[f32]| {
            sums.row_mut(item).iter_mut().zip(found).for_each(|(sum, found)| *sum += found);
        };
        simd::run(isa::level(), Parts { lists, own, other: users, part, out });
    }
}

fn ratings(block: &Block) -> Option<&Ratings> {
    match &block.contents {
        Contents::Ratings(ratings) => Some(ratings),
        _ => None,
    }
}

impl Build<Implicit> for Options {
    fn build(&self, &TrainingContext { shape, .. }: &TrainingContext) -> Result<(Implicit, Plan)> {
        self.config.check()?;
        if shape.kind != Kind::Ratings {
            return Err(Error::Usage(format!(
                "implicit takes pairs of users and items, not {:?} data",
                shape.kind
            )));
        }
        let model = Implicit {
            config: self.config.clone(),
            users: shape.rows,
            items: shape.columns,
            shape: shape.clone(),
            counts_pairs: self.density == Density::Pairs && self.config.regularisation == 0.0,
        };
        let plan = model.plan();
        Ok((model, plan))
    }
}

impl Algorithm for Implicit {
    const ABOUT: &'static ModelInfo = &details::ABOUT;
    type Config = Config;
    type Local = Sides;

    fn new(config: &Config, at: &TrainingContext) -> Result<(Implicit, Plan)> {
        Options { config: config.clone(), ..Options::default() }.build(at)
    }

    /// A clock for the users, and one for every step of the items.
    fn survey(&self, _: usize, _: u64, _: &mut LaneBlocks) -> Result<usize> {
        Ok(CLOCKS)
    }

    fn begin(&self, unit: &Unit, params: &mut Params, _: Option<Sides>) -> Result<Sides> {
        let Some(ratings) = ratings(unit.block) else {
            return Err(Error::Data(format!("implicit: block {} holds no pairs", unit.block.id)));
        };
        let rows = unit.block.first_row..unit.block.end_row.min(self.users);
        let is_known = ratings.users.iter().all(|user| rows.contains(&(*user as usize)))
            && ratings.items.iter().all(|item| (*item as usize) < self.items);
        if !is_known || [ratings.users.len(), ratings.items.len()] != [ratings.ratings.len(); 2] {
            return Err(Error::Data(format!(
                "implicit: block {}: a user or item is missing or beyond the data's {} users and {} items",
                unit.block.id, self.users, self.items
            )));
        }
        let sides = self.sides(unit.block, ratings);
        if self.counts_pairs {
            params.table_mut::<f64>(PAIRS).row_mut(0)[0] += sides.by_user.pairs() as f64;
        }
        Ok(sides)
    }

    /// Adds `residual` in the first clock of an epoch, and `product` in the others.
    fn step(&self, unit: &Unit, params: &mut Params, local: &mut Sides, sums: &mut Sums) -> Result<()> {
        let Some(ratings) = ratings(unit.block) else { return Ok(()) };
        if unit.visits != CLOCKS {
            return Err(Error::Usage(format!(
                "implicit: all pairs of a lane are worked on in each of {CLOCKS} clocks an epoch; leave --blocks and \
                 --clocks-per-epoch out"
            )));
        }
        if local.by_user.is_empty() {
            *local = self.sides(unit.block, ratings); // after a resume, or a move to another worker
        }
        let (rank, range) = (self.config.rank, unit.block.first_row..unit.block.end_row);
        let mut users = Rows::of(params.table(USERS), range.clone(), rank);
        if unit.is_last_visit() {
            sums.add("last", 1.0);
        }
        if unit.visit > 0 {
            let along = Rows::of(params.table(ITEM_ALONG), 0..self.items, rank);
            self.add_items(Part::Product, &local.by_item, &along, &users, params);
            sums.add("product", 1.0);
            return Ok(());
        }
        let items = Rows::of(params.table(ITEMS), 0..self.items, rank);
        let (lists, gram, penalty) = (&local.by_user, &items.gram(), self.penalty(params));
        simd::run(isa::level(), Solve { lists, own: &mut users, other: &items, gram, penalty });
        users.copy_to(params.table_mut(USERS), range.start);
        let (gram, mut table) = (users.gram(), params.table_mut::<f32>(USER_GRAM));
        for row in 0..rank {
            let own = gram.row(row).as_flattened();
            table.row_mut(row).iter_mut().zip(own).for_each(|(sum, own)| *sum += own);
        }
        self.add_items(Part::Residual, &local.by_item, &items, &users, params);
        sums.add("residual", 1.0);
        Ok(())
    }

    /// Takes the items a step further along the sums of all lanes.
    fn end_clock(&self, sums: &Sums, params: &mut Params) -> Result<()> {
        let is_start = sums.get("residual") > 0.0;
        if !is_start && sums.get("product") == 0.0 {
            return Ok(()); // nothing but the begin
        }
        let rank = self.config.rank;
        let read = |table: usize| Rows::of(params.table(table), 0..self.items, rank);
        let [mut x, mut parts, mut rest, mut along] = [ITEMS, ITEM_SUMS, ITEM_REST, ITEM_ALONG].map(read);
        let gram = Rows::of(params.table(USER_GRAM), 0..rank, rank);
        let penalty = self.penalty(params);
        simd::run(
            isa::level(),
            Turn {
                is_start,
                gram: &gram,
                penalty,
                x: &mut x,
                rest: &mut rest,
                along: &mut along,
                sums: &mut parts,
            },
        );
        if !x.is_finite() {
            return Err(Error::Diverged("implicit: a factor is no finite number".into()));
        }
        x.copy_to(params.table_mut(ITEMS), 0);
        rest.copy_to(params.table_mut(ITEM_REST), 0);
        along.copy_to(params.table_mut(ITEM_ALONG), 0);
        params.table_mut::<f32>(ITEM_SUMS).flat_mut().fill(0.0);
        if sums.get("last") > 0.0 {
            params.table_mut::<f32>(USER_GRAM).flat_mut().fill(0.0);
        }
        Ok(())
    }

    /// On training data, what the objective is without the items' penalty; on test data, how good lists are.
    fn measure(&self, unit: &Unit, params: &Params, local: Option<&Sides>, sums: &mut Sums) {
        let Some(ratings) = ratings(unit.block) else { return };
        let (rank, users) = (self.config.rank, params.table::<f32>(USERS));
        let Some(local) = local else {
            let values =
                (0..self.items).flat_map(|item| params.table::<f32>(ITEMS).row(item)).copied().collect();
            let items = Factors { width: rank, values };
            let row = |user: u32| users.row(user as usize);
            return ranking::measure((ratings, unit.beside), row, &items, self.config.k, sums);
        };
        let made = local.by_user.is_empty().then(|| self.sides(unit.block, ratings));
        let lists = &made.as_ref().unwrap_or(local).by_user;
        let users = Rows::of(users, unit.block.first_row..unit.block.end_row, rank);
        let items = Rows::of(params.table(ITEMS), 0..self.items, rank);
        let gram = items.gram();
        sums.add(
            "objective",
            simd::run(isa::level(), Weigh { lists, users: &users, items: &items, gram: &gram }),
        );
        sums.add("squares", users.square());
        if unit.counts_rows {
            sums.add("squares", items.square());
        }
    }

    fn metrics(&self, train: &Sums, test: Option<&Sums>, params: &Params) -> Measured {
        let objective = train.get("objective") + f64::from(self.penalty(params)) * train.get("squares");
        let mut metrics = vec![("train_objective", objective / self.users.max(1) as f64)];
        let names = ["test_precision", "test_recall", "test_ndcg", "test_map"];
        metrics
            .extend(test.and_then(ranking::means).into_iter().flat_map(|means| names.into_iter().zip(means)));
        metrics.into()
    }

    /// The score of each (user, item); 0 where either was not there in training.
    fn predict(&self, block: &Block, params: &Params, out: &mut dyn FnMut(usize, &[f32])) -> Result<()> {
        let Some(ratings) = ratings(block) else {
            return Err(Error::Usage("implicit predicts scores of pairs; the file holds other data".into()));
        };
        let (users, items) = (params.table::<f32>(USERS), params.table::<f32>(ITEMS));
        for (at, (user, item)) in ratings.users.iter().zip(&ratings.items).enumerate() {
            let is_known = (*user as usize) < self.users && (*item as usize) < self.items;
            let score = match is_known {
                true => {
                    users.row(*user as usize).iter().zip(items.row(*item as usize)).map(|(p, q)| p * q).sum()
                }
                false => 0.0,
            };
            out(at, &[score]);
        }
        Ok(())
    }

    /// `users.tsv` and `items.tsv`: original id, factors.
    fn readable(&self, _: &Shape, names: &Names, params: &Params, out: &mut dyn FnMut(&str, String)) {
        let factors: String = (0..self.config.rank).map(|factor| format!("\tfactor_{factor}")).collect();
        for (side, file) in [(USERS, "users.tsv"), (ITEMS, "items.tsv")] {
            let (table, mut text) = (params.table::<f32>(side), format!("id{factors}\n"));
            for row in table.range() {
                text += &if side == USERS { names.row(row) } else { names.column(row) };
                table.row(row).iter().for_each(|factor| text += &format!("\t{factor}"));
                text.push('\n');
            }
            out(file, text);
        }
    }
}
