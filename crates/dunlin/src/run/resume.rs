//! The options that must match when a run is resumed.

use super::{PARENT_KEY, Run};
use serde_json::{Map, Value};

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
        let differing_settings = |run: &Run, other: &Run| {
            let settings = run.settings.as_object().into_iter().flatten();
            let differs = |(name, value): &(&String, &Value)| {
                *name != PARENT_KEY
                    && !other.settings.get(name.as_str()).is_some_and(|other| is_same(value, other))
            };
            let found: Map<String, Value> =
                settings.filter(differs).map(|(name, value)| (name.clone(), value.clone())).collect();
            Value::Object(found).to_string()
        };
        let (current, earlier) = (differing_settings(self, previous), differing_settings(previous, self));
        (current != "{}" || earlier != "{}").then_some(("the settings", current, earlier))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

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
