//! Whether a run goes on while it gets no better, and which of its models is kept.

use super::Run;
use crate::data::HoldOut;
use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::fmt::{Display, Formatter};
use std::str::FromStr;

/// How many evaluations in a row may be no better than the best, until the run ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Patience {
    /// At least 1.
    pub evaluations: usize,
    /// The metric that tells; `None` for the model's own for validation data or, without such, test data.
    pub metric: Option<String>,
}

impl FromStr for Patience {
    type Err = Error;

    /// `N` or `N,METRIC`.
    fn from_str(text: &str) -> Result<Patience> {
        let wrong = || {
            Error::Usage(format!(
                "--patience {text}: write a number of evaluations from 1 on, and after a comma, if you like, the metric: 3 or \
                 3,test_rmse"
            ))
        };
        let (count, metric) = match text.split_once(',') {
            Some((count, metric)) => (count, Some(metric.trim().to_string())),
            None => (text, None),
        };
        let evaluations = count.trim().parse().ok().filter(|count| *count > 0).ok_or_else(wrong)?;
        match &metric {
            Some(metric) if metric.is_empty() => Err(wrong()),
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

/// Which model a run leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Keep {
    /// That of the last evaluation.
    Last,
    /// That of the best.
    Best,
}

impl Keep {
    /// The word for it.
    pub fn word(self) -> &'static str {
        match self {
            Keep::Last => "last",
            Keep::Best => "best",
        }
    }
}

impl FromStr for Keep {
    type Err = Error;

    fn from_str(text: &str) -> Result<Keep> {
        let found = [Keep::Last, Keep::Best].into_iter().find(|keep| keep.word() == text);
        found.ok_or_else(|| Error::Usage(format!("--keep {text}: there is best and last")))
    }
}

impl Run {
    /// True if the model that is left is the one of the best evaluation.
    pub fn keeps_best(&self) -> bool {
        self.keep.map_or(self.patience.is_some(), |keep| keep == Keep::Best)
    }

    /// True if evaluations are compared with each other.
    pub fn compares(&self) -> bool {
        self.patience.is_some() || self.keeps_best()
    }

    /// What is held out of the training data for validation, if anything is.
    pub fn held_out(&self) -> Option<HoldOut> {
        self.validation.map(|share| HoldOut { share, seed: self.seed })
    }

    /// # Errors
    /// [`Error::Usage`] with the shares that are allowed.
    pub fn check_validation(&self) -> Result<()> {
        match self.validation.filter(|share| !(*share > 0.0 && *share < 1.0)) {
            None => Ok(()),
            Some(share) => Err(Error::Usage(format!(
                "--validation {share}: a share of the training data, above 0 and below 1, such as 0.1"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patience_is_read_or_refused() {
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
    fn the_best_is_kept_by_whoever_is_patient_unless_they_say_otherwise() {
        let run = |patience: Option<&str>, keep| {
            let patience = patience.map(|text| text.parse().unwrap());
            Run { patience, keep, ..Run::default() }.keeps_best()
        };
        assert!(run(Some("3"), None) && run(None, Some(Keep::Best)));
        assert!(!run(None, None) && !run(Some("3"), Some(Keep::Last)));
        assert!("worst".parse::<Keep>().unwrap_err().to_string().contains("best and last"));
    }
}
