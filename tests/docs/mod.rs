//! Checks the documentation: its links, its examples and its generated pages.

mod examples;
mod first_cluster;
mod pages;
mod reference;
mod tutorial;

/// If it is set, tests write what they generate to the pages, instead of comparing it.
const WRITE_VARIABLE: &str = "WRITE_PAGES";
