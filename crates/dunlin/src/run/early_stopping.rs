//! The early-stopping options `--patience`, `--keep` and `--validation`.

use super::Run;
use crate::data::HoldOut;
use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::fmt::{Display, Formatter};
use std::str::FromStr;

/// The early-stopping criterion: a number of consecutive evaluations without improvement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Patience {
    /// The number of evaluations; at least 1.
    pub evaluations: usize,
    /// The monitored metric. `None` selects the model's preferred validation metric, or its test metric
    /// without validation data.
    pub metric: Option<String>,
}

impl FromStr for Patience {
    type Err = Error;

    /// Parses `N` or `N,METRIC`.
    fn from_str(text: &str) -> Result<Patience> {
        let invalid = || {
            Error::Usage(format!(
                "--patience {text}: expected a number of evaluations of at least 1, optionally followed \
                 by a metric, such as 3 or 3,test_rmse"
            ))
        };
        let (count, metric) = match text.split_once(',') {
            Some((count, metric)) => (count, Some(metric.trim().to_string())),
            None => (text, None),
        };
        let evaluations = count.trim().parse().ok().filter(|count| *count > 0).ok_or_else(invalid)?;
        match &metric {
            Some(metric) if metric.is_empty() => Err(invalid()),
            _ => Ok(Patience { evaluations, metric }),
        }
    }
}

impl Display for Patience {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.evaluations)?;
        self.metric.iter().try_for_each(|metric| write!(f, ",{metric}"))
    }
}

impl TryFrom<String> for Patience {
    type Error = Error;
    fn try_from(text: String) -> Result<Patience> {
        text.parse()
    }
}

impl From<Patience> for String {
    fn from(patience: Patience) -> String {
        patience.to_string()
    }
}

/// The choice of the model that a run saves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Keep {
    /// The model of the last evaluation.
    Last,
    /// The model of the best evaluation.
    Best,
}

impl Keep {
    /// Returns the option value.
    pub fn name(self) -> &'static str {
        match self {
            Keep::Last => "last",
            Keep::Best => "best",
        }
    }
}

impl FromStr for Keep {
    type Err = Error;

    fn from_str(text: &str) -> Result<Keep> {
        let found = [Keep::Last, Keep::Best].into_iter().find(|keep| keep.name() == text);
        found.ok_or_else(|| Error::Usage(format!("--keep {text}: expected best or last")))
    }
}

impl Run {
    /// Returns whether the run saves the model of its best evaluation.
    pub fn keeps_best(&self) -> bool {
        self.keep.map_or(self.patience.is_some(), |keep| keep == Keep::Best)
    }

    /// Returns whether the run tracks its best evaluation.
    pub fn tracks_best(&self) -> bool {
        self.patience.is_some() || self.keeps_best()
    }

    /// Returns the validation split, if there is one.
    pub fn held_out(&self) -> Option<HoldOut> {
        self.validation.map(|fraction| HoldOut { share: fraction, seed: self.seed })
    }

    /// Checks the validation fraction.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] unless it is strictly between 0 and 1.
    pub fn check_validation(&self) -> Result<()> {
        match self.validation.filter(|fraction| !(*fraction > 0.0 && *fraction < 1.0)) {
            None => Ok(()),
            Some(fraction) => Err(Error::Usage(format!(
                "--validation {fraction}: expected a fraction of the training data above 0 and below 1, \
                 such as 0.1"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patience_is_parsed_or_rejected() {
        let patience =
            |evaluations, metric: Option<&str>| Patience { evaluations, metric: metric.map(String::from) };
        assert_eq!("3".parse::<Patience>().unwrap(), patience(3, None));
        let named: Patience = "5, test_rmse".parse().unwrap();
        assert_eq!((&named, &*named.to_string()), (&patience(5, Some("test_rmse")), "5,test_rmse"));
        for text in ["", "0", "-1", "3,", "test_rmse", "test_rmse,3", "2.5"] {
            let error = text.parse::<Patience>().unwrap_err().to_string();
            assert!(
                error.starts_with(&format!("--patience {text}: ")) && error.contains("3,test_rmse"),
                "{error}"
            );
        }
    }

    #[test]
    fn patience_implies_keep_best_by_default() {
        let run = |patience: Option<&str>, keep| {
            let patience = patience.map(|text| text.parse().unwrap());
            Run { patience, keep, ..Run::default() }.keeps_best()
        };
        assert!(run(Some("3"), None) && run(None, Some(Keep::Best)));
        assert!(!run(None, None) && !run(Some("3"), Some(Keep::Last)));
        assert!("worst".parse::<Keep>().unwrap_err().to_string().contains("best or last"));
    }
}
