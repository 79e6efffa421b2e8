//! Formats of `import` and `export`.

use clap::ValueEnum;

/// Format of an import's input or an export's output.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Format {
    /// A directory: the key is the relative path, the value the file's content.
    Tree,
    /// One value per line, unchanged; an import takes the key from the JSON field --key.
    Lines,
    /// One record per line, with key, value and content type; supports any bytes.
    Jsonl,
    /// A header, and one row per JSON object; an import takes the key from the column --key.
    Csv,
}
