//! Going on with an earlier run: what must be the same.

use super::Run;
use serde_json::{Map, Value};

/// True for the same value, however its numbers are written.
fn is_same(left: &Value, right: &Value) -> bool {
    match (left.as_f64(), right.as_f64()) {
        (Some(left), Some(right)) => left == right,
        _ => left == right,
    }
}

impl Run {
    /// The first of model, lanes, seed, transfer, validation and settings that is not what it was in `before`, whose settings are as
    /// they were meant: its name, what it is here, what it was. Data are compared by their fingerprint, elsewhere.
    pub fn first_difference(&self, before: &Run) -> Option<(&'static str, String, String)> {
        let given = |run: &Run| {
            [
                ("the model", run.model.clone()),
                ("--lanes", run.lanes.to_string()),
                ("--seed", run.seed.to_string()),
                ("--transfer", run.transfer.to_string()),
                ("--validation", run.validation.map_or("nothing".into(), |share| share.to_string())),
            ]
        };
        let mut pairs = given(self).into_iter().zip(given(before));
        if let Some(((what, now), (_, then))) = pairs.find(|((_, now), (_, then))| now != then) {
            return Some((what, now, then));
        }
        let differing = |of: &Run, other: &Run| {
            let all = of.settings.as_object().into_iter().flatten();
            let differs = |(name, value): &(&String, &Value)| {
                !other.settings.get(name.as_str()).is_some_and(|other| is_same(value, other))
            };
            let found: Map<String, Value> =
                all.filter(differs).map(|(name, value)| (name.clone(), value.clone())).collect();
            Value::Object(found).to_string()
        };
        let (now, then) = (differing(self, before), differing(before, self));
        (now != "{}" || then != "{}").then_some(("the settings", now, then))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn runs_differ_by_what_their_settings_mean() {
        let run = |settings: Value| Run { settings, ..Run::default() };
        let now = run(json!({"rank": 8, "rate": 1}));
        assert_eq!(now.first_difference(&run(json!({"rate": 1.0, "rank": 8}))), None);
        let (what, now, then) = now.first_difference(&run(json!({"rank": 32, "rate": 1.0}))).unwrap();
        assert_eq!((what, &*now, &*then), ("the settings", "{\"rank\":8}", "{\"rank\":32}"));
        let (_, now, then) = run(json!({})).first_difference(&run(json!({"gone": 1}))).unwrap();
        assert_eq!((&*now, &*then), ("{}", "{\"gone\":1}"));
    }
}
