//! The versions of one record, for `log`.

use std::pin::pin;

use futures::TryStreamExt;
use serde_json::{Value, json};

use super::address::Address;
use super::context::Context;
use super::failure::CliError;
use super::{record_json, text};
use ratoon_api::types::{HistoryOptions, KeyVersion};

/// Prints the versions of a record, newest first. Fails if it has none.
pub async fn print(
    context: &Context,
    target: &Address,
    options: HistoryOptions,
) -> Result<(), CliError> {
    let missing = CliError::record_not_found(&target.collection, &options.key);
    let with_value = !options.keys_only;
    let client = context.client(target)?;
    let mut versions = pin!(client.history(&target.collection, options));

    let mut is_empty = true;
    while let Some(version) = versions.try_next().await? {
        is_empty = false;
        if context.output.json {
            context.output.line(&document(&version, with_value).to_string())?;
        } else {
            context.output.line(&line(&version, with_value))?;
        }
    }
    if is_empty { Err(missing) } else { Ok(()) }
}

fn document(version: &KeyVersion, with_value: bool) -> Value {
    let mut document = match &version.record {
        Some(record) => record_json::encode(record, with_value),
        None => json!({}),
    };
    document["version"] = version.version.into();
    document["unix_ms"] = version.unix_ms.into();
    document["deleted"] = version.record.is_none().into();
    document
}

fn line(version: &KeyVersion, with_value: bool) -> String {
    let time = version.unix_ms.map_or_else(|| "-".to_owned(), text::time);
    let what = match &version.record {
        None => "deleted".to_owned(),
        Some(_) if !with_value => "written".to_owned(),
        Some(record) => {
            format!("{}\t{}", record.content_bytes(), text::value(record, text::printable))
        }
    };
    format!("{}\t{time}\t{what}", version.version)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ratoon_api::types::Record;

    #[test]
    fn a_version_is_one_line_in_every_format() {
        let record =
            Record { key: "k".into(), value: "a\n".into(), version: 7, ..Record::default() };
        let written = KeyVersion { version: 7, unix_ms: Some(0), record: Some(record) };
        let deleted = KeyVersion { version: 9, unix_ms: None, record: None };
        assert_eq!(line(&written, true), "7\t1970-01-01T00:00:00Z\t2\ta\\x0a");
        assert_eq!(line(&written, false), "7\t1970-01-01T00:00:00Z\twritten");
        assert_eq!(line(&deleted, true), "9\t-\tdeleted");
        assert_eq!(document(&written, true)["value"], "a\n");
        assert_eq!(document(&written, false).get("value"), None);
        let gone = json!({"version": 9, "unix_ms": null, "deleted": true});
        assert_eq!(document(&deleted, true), gone);
    }
}
