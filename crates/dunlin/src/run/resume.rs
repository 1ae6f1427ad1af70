//! The options that must match when a run is resumed.

use super::{PARENT_KEY, Run};
use serde_json::{Map, Value, json};

/// Compares two values, treating numbers as equal regardless of their representation.
fn is_same(left: &Value, right: &Value) -> bool {
    match (left.as_f64(), right.as_f64()) {
        (Some(left), Some(right)) => left == right,
        _ => left == right,
    }
}

impl Run {
    /// Returns the name, current value and earlier value of the first option that differs from `previous`. It
    /// compares the model, lanes, seed, transfer, validation, parent and settings; the settings of `previous` must
    /// already be migrated. Data is compared separately, by fingerprint.
    pub fn first_difference(&self, previous: &Run) -> Option<(&'static str, String, String)> {
        let options = |run: &Run| {
            [
                ("the model", run.model.clone()),
                ("--lanes", run.lanes.to_string()),
                ("--seed", run.seed.to_string()),
                ("--compression", run.transfer.to_string()),
                ("--validation", run.validation.map_or("nothing".into(), |share| share.to_string())),
                // The parent may have moved, so only its checksum counts.
                (
                    "--from",
                    run.parent().map_or("nothing".into(), |parent| format!("the model {}", parent.xxh3)),
                ),
            ]
        };
        let mut pairs = options(self).into_iter().zip(options(previous));
        if let Some(((option, current), (_, earlier))) =
            pairs.find(|((_, current), (_, earlier))| current != earlier)
        {
            return Some((option, current, earlier));
        }
        let (current, earlier) = differences(&self.settings, &previous.settings)?;
        Some(("the settings", current, earlier))
    }

    /// Returns the current and the earlier values of the read options that differ from those of `previous`, as JSON.
    pub(crate) fn read_differences(&self, previous: &Run) -> Option<(String, String)> {
        let [current, earlier] = [self, previous].map(|run| serde_json::to_value(&run.read).ok());
        differences(&current?, &earlier?)
    }
}

/// Returns the entries in which two objects differ, as one object for each, or `None` if there are none. A reference to a
/// parent is ignored.
fn differences(left: &Value, right: &Value) -> Option<(String, String)> {
    let only_in = |object: &Value, other: &Value| -> Map<String, Value> {
        let differs = |(name, value): &(&String, &Value)| {
            *name != PARENT_KEY && !other.get(name.as_str()).is_some_and(|other| is_same(value, other))
        };
        let entries = object.as_object().into_iter().flatten().filter(differs);
        entries.map(|(name, value)| (name.clone(), value.clone())).collect()
    };
    let (left, right) = (only_in(left, right), only_in(right, left));
    (!left.is_empty() || !right.is_empty()).then(|| (json!(left).to_string(), json!(right).to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_compared_by_value() {
        let run = |settings: Value| Run { settings, ..Run::default() };
        let current = run(json!({"rank": 8, "rate": 1}));
        assert_eq!(current.first_difference(&run(json!({"rate": 1.0, "rank": 8}))), None);
        let (option, current, earlier) =
            current.first_difference(&run(json!({"rank": 32, "rate": 1.0}))).unwrap();
        assert_eq!((option, &*current, &*earlier), ("the settings", "{\"rank\":8}", "{\"rank\":32}"));
        let (_, current, earlier) = run(json!({})).first_difference(&run(json!({"removed": 1}))).unwrap();
        assert_eq!((&*current, &*earlier), ("{}", "{\"removed\":1}"));
    }
}
