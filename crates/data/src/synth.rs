//! Synthetic data with a known ground truth: `synth:KIND?key=value&...`.
//!
//! The ground truth (factors, topics, weights or subspace) is determined by the sizes and `seed`, and
//! `part=test` draws different rows from the same ground truth. A source string yields bitwise identical data
//! on every platform.

mod correlated;
mod dml;
mod lasso;
mod lda;
mod mf;
mod softmax;

use super::messages::unknown_name_error;
use super::reader::{check_kind, check_options_apply};
use super::{Data, Kind, Notes, ReadOptions};
use dunlin_error::{Error, Result};
use dunlin_rng::{Stream, stream};

type Generate = fn(&Parameters, &ReadOptions, Option<&Data>) -> Result<(Data, Notes)>;

/// A generator with its name, one-line description, keys and their defaults, and the kind of data that it
/// produces.
struct Generator {
    name: &'static str,
    description: &'static str,
    keys: &'static [(&'static str, &'static str)],
    kind: Kind,
    generate: Generate,
}

const GENERATORS: [&Generator; 6] = [
    &mf::GENERATOR,
    &lda::GENERATOR,
    &softmax::GENERATOR,
    &dml::GENERATOR,
    &lasso::GENERATOR,
    &correlated::GENERATOR,
];

/// The keys that every generator accepts.
const COMMON_KEYS: [(&str, &str); 2] = [("seed", "1"), ("part", "train")];

/// Returns, for each generator, a source string with all keys at their defaults and a one-line description.
pub fn generators() -> Vec<(String, &'static str)> {
    let source = |generator: &&Generator| {
        let keys: Vec<String> =
            generator.keys.iter().chain(&COMMON_KEYS).map(|(key, value)| format!("{key}={value}")).collect();
        (format!("synth:{}?{}", generator.name, keys.join("&")), generator.description)
    };
    GENERATORS.iter().map(source).collect()
}

/// Generates the data described by `spec`, the source without its `synth:` prefix.
///
/// # Errors
/// Returns [`Error::Usage`] for an unknown generator or key, or a value that is out of range.
pub(crate) fn read(spec: &str, options: &ReadOptions, training_data: Option<&Data>) -> Result<(Data, Notes)> {
    let (name, query) = spec.split_once('?').unwrap_or((spec, ""));
    let names = GENERATORS.map(|generator| generator.name);
    let entry = GENERATORS.iter().find(|generator| generator.name == name);
    let generator = entry.ok_or_else(|| unknown_name_error("generator", name, &names))?;
    let source = format!("synth:{spec}");
    check_kind(&source, "synthetic", generator.kind, options, training_data)?;
    if training_data.is_none() {
        check_options_apply(&source, "synthetic", options)?;
    }
    (generator.generate)(&Parameters::parse(source, generator, query)?, options, training_data)
}

/// The parameters from the query string, completed with defaults.
struct Parameters {
    source: String,
    values: Vec<(&'static str, String)>,
}

impl Parameters {
    fn parse(source: String, generator: &Generator, query: &str) -> Result<Parameters> {
        let defaults = generator.keys.iter().chain(&COMMON_KEYS);
        let mut values: Vec<(&str, String)> =
            defaults.map(|(key, value)| (*key, value.to_string())).collect();
        let mut seen_keys: Vec<&str> = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').ok_or_else(|| {
                Error::Usage(format!("{source}: invalid parameter {pair:?}; expected key=value&key=value"))
            })?;
            let names: Vec<&str> = values.iter().map(|(name, _)| *name).collect();
            let index = names.iter().position(|name| *name == key);
            let index = index
                .ok_or_else(|| unknown_name_error(&format!("synth:{} key", generator.name), key, &names))?;
            if seen_keys.contains(&key) {
                return Err(Error::Usage(format!("{source}: {key} is given twice")));
            }
            seen_keys.push(key);
            values[index].1 = value.to_string();
        }
        Ok(Parameters { source, values })
    }

    fn text(&self, key: &str) -> &str {
        self.values.iter().find(|(name, _)| *name == key).map_or("", |(_, value)| value)
    }

    fn usage_error(&self, message: impl std::fmt::Display) -> Error {
        Error::Usage(format!("{}: {message}", self.source))
    }

    /// Parses an integer from `min` to `max`. Scientific notation such as `1e6` is accepted.
    fn integer(&self, key: &str, min: usize, max: usize) -> Result<usize> {
        let text = self.text(key);
        let from_scientific =
            || text.parse::<f64>().ok().filter(|v| v.fract() == 0.0 && (0.0..9e15).contains(v));
        let value = text.parse::<usize>().ok().or_else(|| from_scientific().map(|value| value as usize));
        value
            .filter(|value| (min..=max).contains(value))
            .ok_or_else(|| self.usage_error(format!("{key}={text}; expected an integer from {min} to {max}")))
    }

    /// Parses a number from 0 to one million.
    fn float(&self, key: &str) -> Result<f64> {
        let text = self.text(key);
        let value = text.parse::<f64>().ok().filter(|value| (0.0..=1e6).contains(value));
        value.ok_or_else(|| self.usage_error(format!("{key}={text}; expected a number from 0 to 1e6")))
    }

    fn seed(&self) -> Result<u64> {
        Ok(self.integer("seed", 0, 9_000_000_000_000_000)? as u64)
    }

    /// Returns the random stream for the rows, which differs between the training and test parts.
    fn row_stream(&self, purpose: &str) -> Result<Stream> {
        let part = match self.text("part") {
            "train" => 0,
            "test" => 1,
            other => return Err(self.usage_error(format!("part={other}; expected train or test"))),
        };
        Ok(stream(self.seed()?, purpose, &[part]))
    }

    /// Rejects sizes whose product exceeds `max`.
    fn check_product(&self, expression: &str, sizes: &[usize], max: u64) -> Result<()> {
        let product = sizes.iter().try_fold(1u64, |all, size| all.checked_mul(*size as u64));
        match product.filter(|product| *product <= max) {
            Some(_) => Ok(()),
            None => Err(self.usage_error(format!(
                "{expression} = {sizes:?} would generate too many numbers; the maximum is {max}"
            ))),
        }
    }
}

/// Rounds `value` to four decimals, so that written files are compact and read back identically.
fn rounded(value: f64) -> f32 {
    ((value * 1e4).round() / 1e4) as f32
}
