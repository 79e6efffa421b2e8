//! `cluster ca rotate`.

use std::time::Duration;

use clap::Subcommand;

use super::context::Context;
use super::failure::CliError;
use super::parse;
use ratoon_api::v1;

const ROTATE_HELP: &str = "\
Run this after you remove a node whose disk others may have access to. If the disk was stolen, first
run `ratoon backup forget` for each backup destination, because the disk contains the backup keys.

The cluster keeps running, and nodes that are down get the new authority when they catch up. Unused
join tokens are revoked. So are all S3 keys, because every disk contains them; for a planned
rotation, --grace keeps the S3 keys.

Clients keep their keys and their open connections. The CLI and the Rust library renew their
certificates automatically. Other clients must renew theirs before they open a new connection;
--grace gives them time for that.

Examples:
  ratoon cluster ca rotate
  ratoon cluster ca rotate --grace 7d";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Replace the certificate authority and the cluster secret.
    #[command(after_help = ROTATE_HELP)]
    Rotate {
        /// Grace period, at most 30d, in which the current certificates of registered clients stay
        /// valid. Also keeps the S3 keys.
        #[arg(long, value_name = "DURATION", value_parser = parse::duration_or_none, default_value = "0s")]
        grace: Duration,
    },
}

pub async fn run(context: &Context, verb: &Verb) -> Result<(), CliError> {
    let Verb::Rotate { grace } = verb;
    let client = context.default_client()?;
    let rotated =
        client.call(v1::RotateAuthorityRequest { grace_ms: parse::milliseconds(*grace) }).await?;
    if let Err(failure) = client.renew_certificate().await {
        context.output.note(&format!("this profile still trusts the old authority: {failure}"));
    }
    if grace.is_zero() && client.list_backups().await.is_ok_and(|backups| !backups.is_empty()) {
        context.output.note("backups will store the new authority under their old keys, which every disk has: after a \
             theft, run `ratoon backup forget` for each, and rotate again");
    }
    let index = rotated.index;
    let fingerprint = &rotated.ca_fingerprint;
    let mut text =
        format!("rotated the certificate authority at index {index}\n  fingerprint  {fingerprint}");
    for (clients, state) in
        [(&rotated.revoked_s3_keys, "are revoked"), (&rotated.kept_s3_keys, "still work")]
    {
        if !clients.is_empty() {
            let clients = clients.join(", ");
            text += &format!("\nthe S3 keys of these clients {state}: {clients}");
            text += "\n  `ratoon client s3-key NAME` replaces one";
        }
    }
    context.output.response(&rotated, &text)
}
