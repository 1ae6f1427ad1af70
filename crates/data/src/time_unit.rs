//! The units of times that are read as numbers.

use serde::{Deserialize, Deserializer, Serialize, de};
use std::collections::BTreeMap;
use std::fmt;

/// The unit of a column of durations or periods. Saved models store the names of the variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TimeUnit {
    /// Durations in seconds.
    Seconds,
    /// The ordinals of pandas periods, with their frequency.
    Period(String),
}

impl fmt::Display for TimeUnit {
    /// Describes the values of the column, for a message.
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        match self {
            TimeUnit::Seconds => write!(formatter, "durations in seconds"),
            TimeUnit::Period(frequency) => write!(formatter, "periods of frequency {frequency}"),
        }
    }
}

/// Deserializes the units of a [`Schema`](crate::Schema), including the descriptions that earlier models store instead.
pub(crate) fn deserialize_by_column<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, TimeUnit>, D::Error> {
    let convert = |stored: serde_json::Value| match stored.as_str() {
        Some("durations in seconds") => Ok(TimeUnit::Seconds),
        Some(text) if let Some(frequency) = text.strip_prefix("periods of frequency ") => {
            Ok(TimeUnit::Period(frequency.into()))
        }
        _ => TimeUnit::deserialize(&stored).map_err(de::Error::custom),
    };
    let stored = BTreeMap::<String, serde_json::Value>::deserialize(deserializer)?;
    stored.into_iter().map(|(column, unit)| Ok((column, convert(unit)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Schema;
    use serde_json::json;

    #[test]
    fn a_schema_stores_typed_units_and_also_reads_descriptions() {
        let read = |units| serde_json::from_str::<Schema>(&json!({"time_units": units}).to_string());
        let typed = json!({"wait": "seconds", "week": {"period": "W-SUN"}});
        let described = json!({"wait": "durations in seconds", "week": "periods of frequency W-SUN"});
        for stored in [&typed, &described] {
            let schema = read(stored).unwrap();
            assert_eq!(schema.time_units["wait"], TimeUnit::Seconds);
            assert_eq!(schema.time_units["week"], TimeUnit::Period("W-SUN".into()));
            assert_eq!(json!(schema)["time_units"], typed);
        }
        let unknown = json!({"wait": "fortnights"});
        assert!(read(&unknown).unwrap_err().to_string().contains("fortnights"));
    }
}
