//! Flags for the settings of a collection, shared by `collection create`, `collection set` and
//! `clone`.

use std::time::Duration;

use clap::Args;

use super::parse;
use ratoon_api::types::SettingsChange;

#[derive(Clone, PartialEq, Eq, Debug, Default, Args)]
#[command(next_help_heading = "Settings")]
pub struct SettingsFlags {
    /// History retention: keep superseded versions this long, for example 7d; 0s keeps none
    /// [default of `collection create`: 1h].
    #[arg(long, value_name = "DURATION", value_parser = parse::duration_or_none)]
    history: Option<Duration>,
    /// Keep the content from before a merge, a restore or an import with --replace this long [default
    /// of `collection create`: 30d].
    #[arg(long, value_name = "DURATION", value_parser = parse::duration_or_none)]
    undo: Option<Duration>,
    /// Maximum size of a value; at most 4MiB [default of `collection create`: 4MiB].
    #[arg(long, value_name = "SIZE", value_parser = parse::byte_count)]
    value_bytes_max: Option<u64>,
    /// Name of the schema of the values. ratoon stores it for readers and does not check it.
    #[arg(long, value_name = "TEXT")]
    schema_label: Option<String>,
    /// Default MIME type, for records written without one.
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
}

impl SettingsFlags {
    pub fn change(&self) -> SettingsChange {
        let SettingsFlags { history, undo, value_bytes_max, schema_label, content_type } =
            self.clone();
        let [history_ms, undo_ms] = [history, undo].map(|time| time.map(parse::milliseconds));
        SettingsChange { history_ms, undo_ms, value_bytes_max, schema_label, content_type }
    }

    /// Whether a collection with these settings needs no change.
    pub fn are_met_by(&self, settings: &SettingsChange) -> bool {
        let wanted = self.change();
        (wanted.history_ms.is_none() || wanted.history_ms == settings.history_ms)
            && (wanted.undo_ms.is_none() || wanted.undo_ms == settings.undo_ms)
            && (wanted.value_bytes_max.is_none()
                || wanted.value_bytes_max == settings.value_bytes_max)
            && (wanted.schema_label.is_none() || wanted.schema_label == settings.schema_label)
            && (wanted.content_type.is_none() || wanted.content_type == settings.content_type)
    }
}
