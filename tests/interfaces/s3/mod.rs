//! The S3 endpoint as a client sees it: signed HTTP requests to a cluster of one node in this process.

mod access;
mod checksums;
mod downloads;
mod listings;
mod multipart;
mod objects;
mod prefixes;
mod revisions;
mod server;
