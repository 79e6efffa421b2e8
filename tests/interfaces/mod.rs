//! The command line and the S3 API.

mod command_line;
pub mod command_line_rules;
mod names;
mod playbooks;
mod s3;
mod settings;
mod undo;
