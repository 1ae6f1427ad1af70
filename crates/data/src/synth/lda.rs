//! Documents sampled from the latent Dirichlet allocation model. Topics are drawn from Dirichlet(beta) over
//! the words. Each document has a topic mixture drawn from Dirichlet(alpha), and between 0.5 and 1.5 times
//! `length` tokens.

use super::{Generator, Parameters};
use crate::docword::DocumentsBuilder;
use crate::{Data, Kind, Notes, ReadOptions};
use dunlin_error::{Error, Result};
use dunlin_rng::{Stream, stream};

pub(super) const GENERATOR: Generator = Generator {
    name: "lda",
    description: "documents: words drawn from a mixture of topics",
    keys: &[
        ("docs", "1000"),
        ("words", "1000"),
        ("topics", "10"),
        ("length", "100"),
        ("alpha", "0.1"),
        ("beta", "0.05"),
    ],
    kind: Kind::Documents,
    generate,
};

fn generate(
    parameters: &Parameters,
    options: &ReadOptions,
    training_data: Option<&Data>,
) -> Result<(Data, Notes)> {
    let (documents, words) =
        (parameters.integer("docs", 1, 1 << 30)?, parameters.integer("words", 1, 1 << 30)?);
    let (topics, length) =
        (parameters.integer("topics", 1, 1 << 20)?, parameters.integer("length", 1, 1 << 20)?);
    parameters.check_product("words x topics", &[words, topics], 1 << 28)?;
    parameters.check_product("docs x length", &[documents, length], 1 << 33)?;
    let (alpha, beta, seed) = (parameters.float("alpha")?, parameters.float("beta")?, parameters.seed()?);
    let mut rng = stream(seed, "synth lda topics", &[]);
    let topic_words: Vec<Vec<f32>> = (0..topics).map(|_| dirichlet_cdf(&mut rng, beta, words)).collect();
    let mut rng = parameters.row_stream("synth lda rows")?;
    let columns = training_data.map_or(words, |data| data.shape.columns);
    let (mut builder, mut notes) = (DocumentsBuilder::new(options), Notes::default());
    let mut tokens: Vec<u32> = Vec::new();
    for _ in 0..documents {
        let mixture = dirichlet_cdf(&mut rng, alpha, topics);
        tokens.clear();
        for _ in 0..length / 2 + rng.below(length + 1) {
            let topic = sample_index(&mut rng, &mixture);
            tokens.push(sample_index(&mut rng, &topic_words[topic]) as u32);
        }
        tokens.sort_unstable();
        for run in tokens.chunk_by(|left, right| left == right) {
            if (run[0] as usize) < columns {
                builder.add_word(run[0], run.len() as u32);
            } else {
                notes.dropped_entries += 1;
            }
        }
        builder
            .end_document()
            .map_err(|word| Error::Data(format!("word {word} occurs twice in one document")))?;
    }
    Ok((builder.finish(&parameters.source, words, Vec::new(), options, training_data)?, notes))
}

/// Samples from the symmetric Dirichlet distribution and returns the cumulative sums, which end at 1.
fn dirichlet_cdf(rng: &mut Stream, concentration: f64, length: usize) -> Vec<f32> {
    let weights: Vec<f64> = (0..length).map(|_| gamma(rng, concentration)).collect();
    let total: f64 = weights.iter().sum();
    if total <= 0.0 {
        // All weights underflowed, which happens for a very small concentration. Put all mass on one element.
        let index = rng.below(length);
        return (0..length).map(|position| if position < index { 0.0 } else { 1.0 }).collect();
    }
    let mut sum = 0.0;
    let add = |weight: f64| {
        sum += weight;
        (sum / total) as f32
    };
    weights.into_iter().map(add).collect()
}

fn sample_index(rng: &mut Stream, dirichlet_cdf: &[f32]) -> usize {
    let unit = rng.unit_f32();
    dirichlet_cdf.partition_point(|sum| *sum <= unit).min(dirichlet_cdf.len() - 1)
}

/// Samples from Gamma(shape, 1) by the method of Marsaglia and Tsang (2000); see their section 6 for shapes
/// below 1.
fn gamma(rng: &mut Stream, shape: f64) -> f64 {
    if shape < 1.0 {
        let boost = (1.0 - rng.unit()).powf(1.0 / shape);
        return gamma(rng, shape + 1.0) * boost;
    }
    let d = shape - 1.0 / 3.0;
    let c = 1.0 / (9.0 * d).sqrt();
    loop {
        let normal = rng.normal();
        let v = (1.0 + c * normal).powi(3);
        if v > 0.0 && (1.0 - rng.unit()).ln() < 0.5 * normal * normal + d - d * v + d * v.ln() {
            return d * v;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gamma_samples_have_the_expected_mean_and_variance() {
        for shape in [0.1, 0.7, 1.0, 4.5] {
            let mut rng = stream(3, "gamma", &[]);
            let draws: Vec<f64> = (0..200_000).map(|_| gamma(&mut rng, shape)).collect();
            let mean = draws.iter().sum::<f64>() / draws.len() as f64;
            let variance = draws.iter().map(|sample_index| (sample_index - mean).powi(2)).sum::<f64>()
                / draws.len() as f64;
            assert!((mean / shape - 1.0).abs() < 0.03, "shape {shape}: mean {mean}");
            assert!((variance / shape - 1.0).abs() < 0.06, "shape {shape}: variance {variance}");
        }
    }
}
