//! A durable Raft log in SQLite: numbered entries, and a few named values such as the vote.

use std::io;
use std::ops::Range;
use std::path::Path;

use rusqlite::{Connection, Params};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::rpc::{decode, encode};

pub struct LogFile(Connection);

impl LogFile {
    /// The end of a range that includes the last entry. SQLite has no larger integer.
    pub const END: u64 = i64::MAX as u64;

    pub fn open(path: &Path) -> rusqlite::Result<LogFile> {
        let connection = Connection::open(path)?;
        connection.execute_batch(
            "PRAGMA journal_mode = WAL;
             PRAGMA synchronous = FULL;
             CREATE TABLE IF NOT EXISTS entries (log_index INTEGER PRIMARY KEY, entry BLOB);
             CREATE TABLE IF NOT EXISTS named (name TEXT PRIMARY KEY, value BLOB);",
        )?;
        Ok(LogFile(connection))
    }

    /// Makes all changes durable, or none.
    pub fn atomically(&self, change: impl FnOnce(&LogFile) -> io::Result<()>) -> io::Result<()> {
        let transaction = self.0.unchecked_transaction().map_err(io::Error::other)?;
        change(self)?;
        transaction.commit().map_err(io::Error::other)
    }

    pub fn get<T: DeserializeOwned>(&self, name: &str) -> io::Result<Option<T>> {
        Ok(self.query("SELECT value FROM named WHERE name = ?", [name])?.pop())
    }

    pub fn set(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        self.execute("REPLACE INTO named VALUES (?, ?)", (name, encode(value)?))
    }

    pub fn entries<T: DeserializeOwned>(&self, range: Range<u64>) -> io::Result<Vec<T>> {
        let query =
            "SELECT entry FROM entries WHERE log_index >= ? AND log_index < ? ORDER BY log_index";
        self.query(query, [range.start as i64, range.end as i64])
    }

    pub fn last_entry<T: DeserializeOwned>(&self) -> io::Result<Option<T>> {
        Ok(self.query("SELECT entry FROM entries ORDER BY log_index DESC LIMIT 1", [])?.pop())
    }

    pub fn insert(&self, index: u64, entry: &impl Serialize) -> io::Result<()> {
        self.execute("REPLACE INTO entries VALUES (?, ?)", (index as i64, encode(entry)?))
    }

    pub fn remove(&self, range: Range<u64>) -> io::Result<()> {
        let statement = "DELETE FROM entries WHERE log_index >= ? AND log_index < ?";
        self.execute(statement, [range.start as i64, range.end as i64])
    }

    fn execute(&self, statement: &str, values: impl Params) -> io::Result<()> {
        self.0.execute(statement, values).map(drop).map_err(io::Error::other)
    }

    fn query<T: DeserializeOwned>(&self, query: &str, values: impl Params) -> io::Result<Vec<T>> {
        let mut query = self.0.prepare(query).map_err(io::Error::other)?;
        let rows = query.query_map(values, |row| row.get::<_, Vec<u8>>(0));
        let rows = rows.map_err(io::Error::other)?;
        rows.map(|row| decode(&row.map_err(io::Error::other)?)).collect()
    }
}
