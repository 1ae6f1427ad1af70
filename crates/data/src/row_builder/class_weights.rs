//! Class weights. They are multiplied into the row weights while reading, so models see only row weights.

use dunlin_error::{Error, Result};
use dunlin_text::humanize::did_you_mean;
use serde::{Deserialize, Serialize};

/// The weight of each class, applied in addition to any row weights.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum ClassWeights {
    /// `none`: every class has weight 1.
    #[default]
    None,
    /// `balanced`: all classes get the same total weight. The factor of a class is the mean total weight of
    /// all classes divided by its own total weight.
    Balanced,
    /// `a=2,b=1`: weights by class name. Other classes have weight 1.
    Named(Vec<(String, f64)>),
}

impl TryFrom<String> for ClassWeights {
    type Error = String;

    fn try_from(text: String) -> std::result::Result<ClassWeights, String> {
        let pair = |part: &str| {
            let (name, weight) = part.rsplit_once('=')?;
            let weight = weight.trim().parse().ok().filter(|weight| *weight > 0.0 && *weight <= 1e9)?;
            Some((name.trim().to_string(), weight))
        };
        match text.as_str() {
            "none" => Ok(ClassWeights::None),
            "balanced" => Ok(ClassWeights::Balanced),
            _ => {
                let pairs = text.split(',').map(pair).collect::<Option<_>>().map(ClassWeights::Named);
                let expected = "none, balanced, or class weights above 0 and up to 1e9, such as a=2,b=1";
                pairs.ok_or_else(|| format!("{text:?}; expected {expected}"))
            }
        }
    }
}

impl From<ClassWeights> for String {
    fn from(weights: ClassWeights) -> String {
        match weights {
            ClassWeights::None => "none".into(),
            ClassWeights::Balanced => "balanced".into(),
            ClassWeights::Named(pairs) => {
                pairs.iter().map(|(name, weight)| format!("{name}={weight}")).collect::<Vec<_>>().join(",")
            }
        }
    }
}

impl ClassWeights {
    /// Multiplies the weight of each row's class into `weights`, which is empty if the rows are unweighted.
    /// `names` are the class names.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if a weight is given for an unknown class.
    pub(crate) fn apply(&self, weights: &mut Vec<f32>, classes: &[u32], names: &[String]) -> Result<()> {
        if *self != ClassWeights::None {
            let mut totals = vec![0.0; names.len()];
            ClassWeights::add_totals(&mut totals, weights, classes);
            ClassWeights::multiply(weights, classes, &self.factors(totals, names)?);
        }
        Ok(())
    }

    /// Adds the weight of each row to the total of its class.
    pub(super) fn add_totals(totals: &mut [f64], weights: &[f32], classes: &[u32]) {
        for (row, class) in classes.iter().enumerate() {
            if let Some(total) = totals.get_mut(*class as usize) {
                *total += weights.get(row).copied().map_or(1.0, f64::from);
            }
        }
    }

    /// Returns the factor of each class, given its total row weight and its name.
    pub(super) fn factors(&self, totals: Vec<f64>, names: &[String]) -> Result<Vec<f64>> {
        let mean = totals.iter().sum::<f64>() / totals.len().max(1) as f64;
        match self {
            ClassWeights::None => Ok(Vec::new()),
            ClassWeights::Balanced => Ok(totals.into_iter().map(|total| mean / total).collect()),
            ClassWeights::Named(pairs) => named_factors(pairs, names),
        }
    }

    pub(super) fn multiply(weights: &mut Vec<f32>, classes: &[u32], factors: &[f64]) {
        weights.resize(classes.len(), 1.0);
        for (weight, class) in weights.iter_mut().zip(classes) {
            let factor = factors.get(*class as usize).copied().unwrap_or(1.0);
            *weight = (f64::from(*weight) * factor) as f32;
        }
    }
}

fn named_factors(pairs: &[(String, f64)], names: &[String]) -> Result<Vec<f64>> {
    let mut factors = vec![1.0; names.len()];
    for (name, weight) in pairs {
        let Some(class) = names.iter().position(|class_names| class_names == name) else {
            let suggestion = did_you_mean(name, names);
            let class_names = names.iter().take(100).cloned().collect::<Vec<_>>().join(", ");
            return Err(Error::Usage(format!(
                "class_weight: there is no class {name}{suggestion} (classes: {class_names})"
            )));
        };
        factors[class] = *weight;
    }
    Ok(factors)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn weights(text: &str) -> std::result::Result<ClassWeights, String> {
        ClassWeights::try_from(text.to_string())
    }

    #[test]
    fn class_weights_parse_and_round_trip() {
        for text in ["none", "balanced", "a=2,b=0.5", "a=b=2"] {
            assert_eq!(String::from(weights(text).unwrap()), text);
        }
        assert_eq!(weights("x = 3").unwrap(), ClassWeights::Named(vec![("x".into(), 3.0)]));
        for text in ["", "balance", "a=0", "a=-1", "a=x", "a=1,", "a=inf", "a=nan"] {
            assert!(weights(text).unwrap_err().contains("such as a=2,b=1"), "{text}");
        }
    }

    #[test]
    fn class_weights_multiply_row_weights() {
        let names = ["knot", "owl"].map(String::from);
        let apply = |text: &str, mut row_weights: Vec<f32>| {
            weights(text).unwrap().apply(&mut row_weights, &[0, 0, 0, 1], &names).map(|()| row_weights)
        };
        // 4 / (2 · 3) and 4 / (2 · 1); then 6 / (2 · 5) and 6 / (2 · 1).
        assert_eq!(apply("balanced", vec![]).unwrap(), [2.0 / 3.0, 2.0 / 3.0, 2.0 / 3.0, 2.0]);
        assert_eq!(apply("balanced", vec![3.0, 1.0, 1.0, 1.0]).unwrap(), [1.8, 0.6, 0.6, 3.0]);
        assert_eq!(apply("owl=4", vec![3.0, 1.0, 1.0, 0.5]).unwrap(), [3.0, 1.0, 1.0, 2.0]);
        assert!(apply("none", vec![]).unwrap().is_empty());
        let error = apply("own=4", vec![]).unwrap_err().to_string();
        assert!(error.contains("no class own") && error.contains("did you mean owl"), "{error}");
    }
}
