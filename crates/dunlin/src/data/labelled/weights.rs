//! What rows of each class count: a factor that is multiplied into the weights of the rows, so that models know of these alone.

use crate::util::humanize::did_you_mean;
use crate::{Error, Result};
use serde::{Deserialize, Serialize};

/// What rows of each class count, beside weights of their own.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum ClassWeights {
    /// `none`: all alike.
    #[default]
    None,
    /// `balanced`: every class counts as much as the next, Σ w / (classes · Σ w of the class).
    Balanced,
    /// `a=2,b=1`: names of classes with what their rows count; those of others count 1.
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
                let wanted = "none, balanced, or classes with numbers above 0 up to 1e9, such as a=2,b=1";
                pairs.ok_or_else(|| format!("{text:?}; allowed: {wanted}"))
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
    /// Multiplies what the rows' classes count into `weights`, which are empty if all rows count alike. `names` are those of the classes.
    ///
    /// # Errors
    /// [`Error::Usage`] for a class that there is not.
    pub(in crate::data) fn weigh(
        &self,
        weights: &mut Vec<f32>,
        classes: &[u32],
        names: &[String],
    ) -> Result<()> {
        let factors = match self {
            ClassWeights::None => return Ok(()),
            ClassWeights::Balanced => balanced(weights, classes, names.len()),
            ClassWeights::Named(pairs) => named(pairs, names)?,
        };
        weights.resize(classes.len(), 1.0);
        for (weight, class) in weights.iter_mut().zip(classes) {
            let factor = factors.get(*class as usize).copied().unwrap_or(1.0);
            *weight = (f64::from(*weight) * factor) as f32;
        }
        Ok(())
    }
}

/// For each of `count` classes the mean weight of a class by its own.
fn balanced(weights: &[f32], classes: &[u32], count: usize) -> Vec<f64> {
    let mut totals = vec![0.0; count];
    for (row, class) in classes.iter().enumerate() {
        if let Some(total) = totals.get_mut(*class as usize) {
            *total += weights.get(row).copied().map_or(1.0, f64::from);
        }
    }
    let mean = totals.iter().sum::<f64>() / count.max(1) as f64;
    totals.into_iter().map(|total| mean / total).collect()
}

fn named(pairs: &[(String, f64)], names: &[String]) -> Result<Vec<f64>> {
    let mut factors = vec![1.0; names.len()];
    for (name, weight) in pairs {
        let Some(class) = names.iter().position(|known| known == name) else {
            let near = did_you_mean(name, names);
            let known = names.iter().take(100).cloned().collect::<Vec<_>>().join(", ");
            return Err(Error::Usage(format!(
                "class_weight: there is no class {name}{near} (there is {known})"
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
    fn words_mean_what_they_say_and_come_back() {
        for text in ["none", "balanced", "a=2,b=0.5", "a=b=2"] {
            assert_eq!(String::from(weights(text).unwrap()), text);
        }
        assert_eq!(weights("x = 3").unwrap(), ClassWeights::Named(vec![("x".into(), 3.0)]));
        for text in ["", "balance", "a=0", "a=-1", "a=x", "a=1,", "a=inf", "a=nan"] {
            assert!(weights(text).unwrap_err().contains("such as a=2,b=1"), "{text}");
        }
    }

    #[test]
    fn classes_are_weighed_with_their_rows() {
        let names = ["knot", "owl"].map(String::from);
        let weigh = |text: &str, mut own: Vec<f32>| {
            weights(text).unwrap().weigh(&mut own, &[0, 0, 0, 1], &names).map(|()| own)
        };
        // 4 / (2 · 3) and 4 / (2 · 1); then 6 / (2 · 5) and 6 / (2 · 1).
        assert_eq!(weigh("balanced", vec![]).unwrap(), [2.0 / 3.0, 2.0 / 3.0, 2.0 / 3.0, 2.0]);
        assert_eq!(weigh("balanced", vec![3.0, 1.0, 1.0, 1.0]).unwrap(), [1.8, 0.6, 0.6, 3.0]);
        assert_eq!(weigh("owl=4", vec![3.0, 1.0, 1.0, 0.5]).unwrap(), [3.0, 1.0, 1.0, 2.0]);
        assert!(weigh("none", vec![]).unwrap().is_empty());
        let error = weigh("own=4", vec![]).unwrap_err().to_string();
        assert!(error.contains("no class own") && error.contains("did you mean owl"), "{error}");
    }
}
