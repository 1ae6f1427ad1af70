//! Synthetic ratings of the form 3.5 + p·q + noise, where p is the user's factor and q the item's. The
//! factors are normally distributed and scaled so that p·q has variance 1. Users are sampled uniformly and
//! items by a power law. The best achievable test RMSE is `noise`.

use super::{Generator, Parameters, rounded};
use crate::ratings::RatingsBuilder;
use crate::{Data, Kind, Notes, ReadOptions};
use dunlin_error::Result;
use dunlin_rng::stream;

pub(super) const GENERATOR: Generator = Generator {
    name: "mf",
    description: "ratings: 3.5 + user factor · item factor + noise; the best test RMSE is the noise",
    keys: &[("users", "1000"), ("items", "500"), ("n", "50000"), ("rank", "4"), ("noise", "0.3")],
    kind: Kind::Ratings,
    generate,
};

fn generate(
    parameters: &Parameters,
    options: &ReadOptions,
    training_data: Option<&Data>,
) -> Result<(Data, Notes)> {
    let (users, items) = (parameters.integer("users", 1, 1 << 30)?, parameters.integer("items", 1, 1 << 30)?);
    let (count, rank) = (parameters.integer("n", 1, 1 << 32)?, parameters.integer("rank", 1, 1024)?);
    parameters.check_product("(users + items) x rank", &[users + items, rank], 1 << 31)?;
    let (noise, seed) = (parameters.float("noise")?, parameters.seed()?);
    let user_factors = factors(seed, "synth mf users", users, rank);
    let item_factors = factors(seed, "synth mf items", items, rank);
    let mut rng = parameters.row_stream("synth mf rows")?;
    let mut builder = RatingsBuilder::new(options);
    for _ in 0..count {
        let user = rng.below(users);
        // For a uniform u, x = u^2.5 has a density proportional to x^-0.6, so a few items are much more
        // popular than the rest.
        let unit = rng.unit();
        let item = ((unit * unit * unit.sqrt() * items as f64) as usize).min(items - 1);
        let (p, q) = (&user_factors[user * rank..][..rank], &item_factors[item * rank..][..rank]);
        let product: f64 = p.iter().zip(q).map(|(p, q)| f64::from(p * q)).sum();
        let rating = rounded(3.5 + product + noise * rng.normal());
        let (user, item) = ((user + 1).to_string(), (item + 1).to_string());
        builder
            .add(user.as_bytes(), item.as_bytes(), rating)
            .map_err(|message| parameters.usage_error(message))?;
    }
    builder.finish(&parameters.source, options, training_data)
}

/// Returns a (count, rank) matrix of normal numbers with variance 1/√rank.
fn factors(seed: u64, purpose: &str, count: usize, rank: usize) -> Vec<f32> {
    let mut rng = stream(seed, purpose, &[]);
    let scale = (rank as f64).powf(-0.25);
    (0..count * rank).map(|_| (scale * rng.normal()) as f32).collect()
}
