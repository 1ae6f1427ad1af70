//! Parsing of the JSON object that holds a model's names and its schema, in one pass.
//!
//! `#[serde(flatten)]` would copy all names to an intermediate tree first.

use crate::{Names, Schema};
use serde::de::value::{MapAccessDeserializer, StringDeserializer};
use serde::de::{Deserialize, DeserializeSeed, Deserializer, MapAccess, Visitor};

impl Names {
    /// Parses the output of [`OneHotNames::write_json`](super::OneHotNames::write_json). Older models have no schema, and
    /// get an empty one.
    ///
    /// # Errors
    /// Returns an error if `json` is invalid.
    pub fn parse_with_schema(json: &[u8]) -> serde_json::Result<(Names, Schema)> {
        let mut deserializer = serde_json::Deserializer::from_slice(json);
        let parsed = deserializer.deserialize_map(NamesVisitor)?;
        deserializer.end().map(|()| parsed)
    }
}

struct NamesVisitor;

impl<'de> Visitor<'de> for NamesVisitor {
    type Value = (Names, Schema);

    fn expecting(&self, out: &mut std::fmt::Formatter) -> std::fmt::Result {
        out.write_str("an object with names")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(Names, Schema), A::Error> {
        let mut entries = NameEntries { map, schema: Schema::default() };
        let names = Names::deserialize(MapAccessDeserializer::new(&mut entries))?;
        Ok((names, entries.schema))
    }
}

/// The entries of `map` other than `schema`, which is set aside.
struct NameEntries<A> {
    map: A,
    schema: Schema,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for NameEntries<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        while let Some(key) = self.map.next_key::<String>()? {
            if key != "schema" {
                return seed.deserialize(StringDeserializer::new(key)).map(Some);
            }
            self.schema = self.map.next_value()?;
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}
