//! Writes records that are JSON objects as the rows of a CSV file.
//!
//! The header comes first, so an export reads the records twice: once to collect the columns, and
//! once to write the rows.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserializer;
use serde::de::{MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::failure::CliError;
use crate::text;
use ratoon_api::types::Record;

/// The column for the keys, if the fields do not contain them.
const KEY_COLUMN: &str = "_key";

/// The fields of all records.
#[derive(Clone, Default)]
pub struct Columns {
    /// By name: the position, which is the order of first appearance.
    positions: BTreeMap<String, usize>,
    has_key_column: bool,
}

impl Columns {
    pub fn add(&mut self, record: &Record) -> Result<(), CliError> {
        let fields = fields_of(record)?;

        // The key of an imported row is one of its fields, or several of them joined by slashes.
        let is_field = |part: &[u8]| fields.iter().any(|(_, cell)| cell.as_bytes() == part);
        if !is_field(&record.key) && !record.key.split(|byte| *byte == b'/').all(is_field) {
            self.has_key_column = true;
        }

        for (name, _) in fields {
            let next = self.positions.len();
            self.positions.entry(name).or_insert(next);
        }
        Ok(())
    }

    /// The first line; empty if no record was added.
    pub fn header(&self) -> Vec<u8> {
        let mut names = vec![""; self.positions.len()];
        for (name, position) in &self.positions {
            names[*position] = name;
        }
        self.line(KEY_COLUMN, names)
    }

    pub fn row(&self, record: &Record) -> Result<Vec<u8>, CliError> {
        let fields = fields_of(record)?;
        let mut cells = vec![""; self.positions.len()];
        for (name, cell) in &fields {
            let position = self.positions.get(name).ok_or_else(|| {
                let key = text::escape(&record.key);
                let message = format!("the record {key} got the field {name} during the export");
                CliError::refused("input_changed", message, "export again, or export a tag")
            })?;
            cells[*position] = cell;
        }
        Ok(self.line(&text::escape(&record.key), cells))
    }

    fn line<'a>(&self, key: &'a str, mut cells: Vec<&'a str>) -> Vec<u8> {
        if self.has_key_column {
            cells.insert(0, key);
        }
        if cells.is_empty() {
            return Vec::new();
        }

        let mut writer = csv::Writer::from_writer(Vec::new());
        writer.write_record(cells).expect("a vector grows");
        writer.into_inner().expect("a vector grows")
    }
}

/// The names and cells of a record's fields, in their order.
fn fields_of(record: &Record) -> Result<Vec<(String, String)>, CliError> {
    let mut document = serde_json::Deserializer::from_slice(&record.value);
    let fields = document.deserialize_map(Fields).and_then(|all| document.end().map(|()| all));
    fields.map_err(|_| {
        let key = text::escape(&record.key);
        let message = format!("the record {key} is not a JSON object, so it cannot be a row");
        CliError::refused("not_a_line", message, "--format jsonl supports any value")
    })
}

/// Reads an object. Unlike `serde_json::Value`, it keeps the order of fields and the digits of numbers.
struct Fields;

impl<'de> Visitor<'de> for Fields {
    type Value = Vec<(String, String)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut fields = Vec::new();
        while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
            // A string loses its quotes, null is empty, and everything else stays JSON.
            let cell = match serde_json::from_str::<Option<String>>(value.get()) {
                Ok(text) => text.unwrap_or_default(),
                Err(_) => value.get().to_owned(),
            };
            fields.push((name, cell));
        }
        Ok(fields)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn record(key: &'static str, value: &'static str) -> Record {
        Record { key: key.into(), value: value.into(), ..Record::default() }
    }

    fn csv(records: &[Record]) -> String {
        let mut columns = Columns::default();
        records.iter().for_each(|record| columns.add(record).unwrap());
        let rows = records.iter().flat_map(|record| columns.row(record).unwrap());
        String::from_utf8(columns.header().into_iter().chain(rows).collect()).unwrap()
    }

    #[test]
    fn the_columns_are_all_fields_in_their_order_and_cells_keep_their_text() {
        let records = [
            record("1", r#"{"id":1,"price":1.50,"note":"a,\"b\""}"#),
            record("2", r#"{"tags":[1,2],"id":"2","note":null}"#),
        ];
        let expected = "id,price,note,tags\n1,1.50,\"a,\"\"b\"\"\",\n2,,,\"[1,2]\"\n";
        assert_eq!(csv(&records), expected);
        assert_eq!(csv(&[]), "");
    }

    #[test]
    fn keys_get_a_column_unless_the_fields_contain_them() {
        assert_eq!(csv(&[record("alice", r#"{"age":7}"#)]), "_key,age\nalice,7\n");
        assert_eq!(csv(&[record("7/x", r#"{"a":7,"b":"x"}"#)]), "a,b\n7,x\n");
    }

    #[test]
    fn no_value_or_field_is_dropped_silently() {
        for value in ["text", "[1]", "{} {}"] {
            assert!(Columns::default().add(&record("k", value)).is_err(), "{value}");
        }
        assert!(Columns::default().row(&record("k", r#"{"new":1}"#)).is_err());
    }
}
