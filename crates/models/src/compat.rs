//! Hidden aliases that keep the method names of earlier releases compiling. The aliases of other items are
//! in the modules that define them.

mod settings;

use crate::dml::{Dml, Pairs};
use crate::mf::Mf;
use crate::ranking::{Factors, ScoredItem};
use crate::recommend::Recommender;
use dunlin::{Block, Params};
use dunlin_math::isa::Isa;

#[doc(hidden)]
impl Dml {
    pub fn at_level(self, isa: Isa) -> Dml {
        self.with_isa(isa)
    }

    pub fn map(&self, params: &Params) -> Vec<f64> {
        self.transform(params)
    }
}

#[doc(hidden)]
impl Pairs {
    pub fn trained(&self) -> usize {
        self.train_count()
    }
}

#[doc(hidden)]
impl Recommender {
    pub fn rows(&self, users: &[u32]) -> Factors {
        self.user_factors(users)
    }

    pub fn row_of(&self, ratings: &[(u32, f32)]) -> Vec<f32> {
        self.fold_in(ratings)
    }

    pub fn best<'a>(
        &self,
        rows: &Factors,
        n: usize,
        seen: impl Fn(usize) -> &'a [u32],
        visit: impl FnMut(usize, Vec<ScoredItem>),
    ) {
        self.recommend(rows, n, seen, visit);
    }

    pub fn similar(&self, item: u32, n: usize) -> Vec<ScoredItem> {
        self.similar_items(item, n)
    }
}

#[doc(hidden)]
impl Mf {
    pub fn at_level(self, isa: Isa) -> Mf {
        self.with_isa(isa)
    }

    pub fn hottest_updates_per_epoch<'a>(&self, blocks: impl IntoIterator<Item = &'a Block>) -> usize {
        self.max_item_updates(blocks)
    }
}
